"""A test may replace what undoes a step, as it does the step itself."""

from __future__ import annotations

import pytest

from flowfabric import App, Context
from flowfabric.testing import Lab

app = App("travel")
happened: list[str] = []


async def book(key: str) -> str:
    happened.append("book")
    return "flight 7"


async def release(booking: str) -> None:
    happened.append(f"release {booking}")


@app.task
async def travel(ctx: Context) -> None:
    booking = await ctx.step("flight", book, ctx.idempotency_key)
    await ctx.undo("flight", release, booking)
    await ctx.wait_for_signal("confirmed")


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    return app


@pytest.mark.parametrize(
    ("replaced", "wanted"),
    [
        ((), ["book", "release flight 7"]),
        (("flight",), ["flight"]),
        (("flight", "undo flight"), ["flight", "undo flight"]),
        (("undo *",), ["book", "undo *"]),
    ],
)
def test_what_undoes_a_step(ff: Lab, replaced: tuple[str, ...], wanted: list[str]) -> None:
    """It is not called for a step that is replaced, and the step's stand-in is not called to undo it."""
    for name in replaced:
        ff.replace(name, lambda _, name=name: happened.append(name) or "none")
    ff.submit(travel).cancel()
    assert happened == wanted


@pytest.mark.parametrize("before", [False, True])
def test_a_crash_while_a_step_is_undone(ff: Lab, before: bool) -> None:
    ff.crash_at("undo flight", before=before)
    ff.submit(travel).cancel()
    assert happened == ["book", *["release flight 7"] * (1 if before else 2)]


@app.task
async def by_lambda(ctx: Context) -> None:
    await ctx.step("flight", lambda: book("key"))


def test_a_crash_comes_after_the_work_of_a_lambda(ff: Lab) -> None:
    ff.crash_at("flight")
    ff.submit(by_lambda).result()
    assert happened == ["book", "book"]
