"""What handlers get back is of the type that they expect, or the message says why not."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import pytest

from flowfabric import App, Context, SyncContext
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import Payload
from flowfabric.worker import Worker
from flowfabric.worker.returned import decode_step
from tests.worker.rig import Rig

app = App("returned")


@dataclass
class Size:
    width: int

    @classmethod
    def load(cls) -> Self: ...

    def doubled(self) -> Self: ...


def awaitable() -> Awaitable[Size]: ...
def coroutine() -> Coroutine[Any, Any, Size]: ...
def future() -> asyncio.Future[Size | None]: ...
def either() -> Awaitable[Size] | Size: ...
def nothing() -> Awaitable[None] | None: ...
def anything() -> Awaitable | Size: ...


@pytest.mark.parametrize("function", [awaitable, coroutine, future, either, Size.load, Size(1).doubled])
def test_annotations_that_stand_for_another_type(function) -> None:
    assert decode_step("size", function, Payload(b'{"width": 3}')) == Size(3)


def test_awaitables_of_no_type() -> None:
    assert decode_step("size", nothing, Payload(b"null")) is None
    assert decode_step("size", anything, Payload(b"[1]")) == [1]


@app.task
async def ask(ctx: Context) -> str:
    size = await ctx.wait_for_signal("size", type=Size)
    with pytest.raises(Misuse, match="takes no `type`"):
        await ctx.wait_for_signal("size", about=1, type=Size)  # type: ignore[call-overload]
    return repr(size)


@app.task
def ask_plainly(ctx: SyncContext) -> str:
    return repr(ctx.wait_for_signal("size", type=Size))


async def test_a_signal_has_a_type(rig: Rig) -> None:
    """What is not of it fails the run, and the field is named."""
    async with Worker(rig.stores, app):
        for task in (ask, ask_plainly):
            run = await rig.submit(task)
            await rig.answer(run, "size", b'{"width": 3}')
            assert (await rig.result(run)).result.data == b'"Size(width=3)"'
        run = await rig.submit(ask)
        await rig.answer(run, "size", b'{"width": "x"}')
        failed = await rig.result(run)
    assert failed.category == "signal_decode_error"
    assert "no Size: Expected `int`, got `str` - at `$.width`" in failed.message


@app.task
async def ask_for_a_lock(ctx: Context) -> None:
    await ctx.wait_for_signal("lock", type=asyncio.Lock)


async def test_a_type_that_no_signal_can_have_is_refused_before_the_wait(rig: Rig) -> None:
    async with Worker(rig.stores, app):
        failed = await rig.run(ask_for_a_lock)
    assert "the type of 'lock': Lock cannot be decoded from JSON" in failed.message


MODELS = """
class Price:
    pass


Cents = int
"""
STEPS = """
from __future__ import annotations

import typing

if typing.TYPE_CHECKING:
    import decimal as money
    from {package}.prices import Cents, Price

    from . import nowhere


async def cents(price: Price) -> dict[str, Cents]: ...
async def exact() -> money.Decimal: ...
async def lost() -> nowhere.Thing: ...
"""


def test_types_that_are_imported_for_checking(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are imported when a step returns one; without them it returns plain values."""
    package = tmp_path / "checked_only"
    package.mkdir()
    for name, text in (("__init__", ""), ("prices", MODELS), ("steps", STEPS.format(package=package.name))):
        (package / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    import checked_only.steps as steps  # type: ignore[import-not-found]

    def decoded(name: str, data: bytes) -> Any:
        return decode_step(name, getattr(steps, name), Payload(data))

    assert decoded("cents", b'{"a": 250}') == {"a": 250}
    assert "checked_only.prices" in sys.modules
    assert repr(decoded("exact", b'"2.50"')) == "Decimal('2.50')"
    assert decoded("lost", b"[1]") == [1]
