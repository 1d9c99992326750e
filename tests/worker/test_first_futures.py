"""Branches of `ctx.first` that asyncio has begun already: a `gather`, a task, a shielded task."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flowfabric import App, Context
from flowfabric.testing import Lab

app = App("futures")
paid: list[str] = []
chosen: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    chosen.clear()
    return app


async def pay(name: str, seconds: float) -> None:
    paid.append(name)
    await asyncio.sleep(seconds)  # sleeps: by virtual time


@app.task
async def called(name: str, seconds: float) -> None:
    await pay(name, seconds)


@app.task
async def chooses(ctx: Context, form: str, kind: str, limit: float) -> None:
    def work(name: str, seconds: float) -> Any:
        if kind == "call":
            return ctx.call(called.using(name=name), name, seconds)
        return ctx.step(name, pay, name, seconds) if kind == "step" else ctx.sleep(name, seconds)

    async def chain() -> None:
        await work("a", 10)
        await work("b", 10)
        await ctx.step("c", pay, "c", 0)

    branch = asyncio.gather(chain(), work("d", 7)) if form == "gather" else asyncio.create_task(chain())
    chosen.append(
        (await ctx.first("race", work=asyncio.shield(branch) if form == "shield" else branch, late=limit))[0]
    )
    for number in range(2):
        await ctx.sleep(f"a new start {number}", "1m")


@pytest.mark.parametrize(("limit", "begun"), [(5, "a"), (15, "ab"), (25, "abc")])
@pytest.mark.parametrize("kind", ["step", "call", "sleep"])
@pytest.mark.parametrize("form", ["gather", "task", "shield"])
def test_the_choice_stays(ff: Lab, form: str, kind: str, limit: int, begun: str, caplog: Any) -> None:
    run = ff.submit(chooses, form, kind, limit)
    ff.advance(minutes=5)
    run.result()
    assert set(chosen) == {"work" if limit > 20 else "late"}
    begun = "abc" if form == "shield" else begun + "d" * (form == "gather")
    assert sorted(paid) == [name for name in begun if kind != "sleep" or name == "c"]
    assert caplog.messages == []
