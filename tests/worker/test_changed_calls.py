"""A called task gets a new name under runs that are under way: no call is made twice, and none is taken for another."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from flowfabric import App, Context
from flowfabric.contract.errors import ExecutionNotTerminal
from flowfabric.contract.execution import ExecutionReplay, ResultCompleted
from flowfabric.contract.policies import ExecutionPolicy, FixedBackoff, RetryPolicy
from flowfabric.contract.states import PublicState
from flowfabric.payloads.keys import new_key
from flowfabric.payloads.settings import with_codec
from flowfabric.worker import Worker
from tests.payloads.conftest import write_keys
from tests.worker.rig import Rig, until
from tests.worker.test_changed_steps import log_of

done: Counter[str] = Counter()
ONE_RETRY = ExecutionPolicy(retry_policy=RetryPolicy(max_retries=1, backoff=FixedBackoff(delay_ms=1)))


@pytest.fixture(autouse=True)
def clean() -> None:
    done.clear()


async def in_turn(*calls: Any) -> list[Any]:
    try:
        return [await each for each in calls]
    finally:
        for each in calls:
            each.close()


CALLS: dict[str, Callable[[Context, Any, int], Any]] = {
    "twice": lambda ctx, part, n: in_turn(ctx.call(part, n), ctx.call(part, 2)),
    "together": lambda ctx, part, n: asyncio.gather(ctx.call(part, n), ctx.call(part, 2)),
    "named": lambda ctx, part, n: ctx.call(part.using(name="mine"), n),
    "map": lambda ctx, part, n: ctx.map(part, [n, 2]),
    "race": lambda ctx, part, n: ctx.race([part], n),
    "workflow": lambda ctx, part, n: ctx.call(App("shop").workflow("flow").map(part, [n, 2])),
    "submit": lambda ctx, part, n: ctx.submit(part, n),
}


def version(whole: Any, name: str, *, waiting: list[Any] | None = None, **options: Any) -> App:
    """Make an app in which `whole(ctx, part)` is a task. With `waiting`, the part for 1 waits after its work."""
    app = App("shop")

    @app.task(name=name, **options)
    async def part(ctx: Context, n: int) -> int:
        await ctx.step("work", done.update, [f"part {n}"])
        done[f"stored {n}"] = 1
        if waiting is not None and n == 1:
            waiting.append(ctx.execution_id)
            await ctx.wait_for_signal("go")
        return n

    @app.task(name="whole")
    async def run(ctx: Context) -> Any:
        return await whole(ctx, part)

    return app


@pytest.mark.parametrize("way", CALLS)
@pytest.mark.parametrize("caller", ["waits", "is_stopped", "is_retried"])
@pytest.mark.parametrize("has_ended", [True, False])
async def test_no_call_of_a_renamed_task_is_made_again(
    rig: Rig, way: str, caller: str, *, has_ended: bool
) -> None:
    """Whether the called task has ended or not, and whether the caller has stored anything about it or not."""
    waiting, failing = None if has_ended else [], asyncio.Event()

    async def fail() -> None:
        await failing.wait()
        raise ConnectionError

    async def whole(ctx: Context, part: Any) -> None:
        if ctx.retry_count:
            await ctx.wait_for_signal("review")
            await CALLS[way](ctx, part, 1)
        elif caller == "waits" or part.formerly:
            await asyncio.gather(CALLS[way](ctx, part, 1), ctx.wait_for_signal("review"))
        else:
            await asyncio.gather(CALLS[way](ctx, part, 1), ctx.step("busy", fail))

    async with Worker(rig.stores, version(whole, "old", waiting=waiting)) as worker:
        run = await rig.submit("whole", policy=ONE_RETRY)
        await until(lambda: done["stored 1"] == 1 and waiting != [])
        if caller == "is_stopped":
            await worker.stop(drain_timeout=0)
        else:
            failing.set()
            await rig.until_state(run, PublicState.SUSPENDED)
    async with Worker(rig.stores, version(whole, "new", waiting=waiting, formerly="old")):
        await rig.answer(run, "review")
        if waiting:
            await rig.answer(waiting[0], "go")
        assert isinstance(await rig.result(run), ResultCompleted)
    assert done["part 1"] == 1
    assert "was called before" not in await log_of(rig, run)


@pytest.mark.parametrize("way", [way for way in CALLS if way != "submit"])
@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_a_failed_call_goes_on_under_the_new_name(
    rig: Rig, way: str, tmp_path: Path, monkeypatch, *, is_encrypted: bool
) -> None:
    """Its finished steps and members are kept. An encrypted input contains the name of its task."""
    if is_encrypted:
        write_keys(tmp_path / "keys", new_key("one"), monkeypatch)
        rig = Rig(with_codec(rig.stores))

    def failing(name: str, **options: Any) -> App:
        app = App("shop")

        @app.task(name=name, retries=0, **options)
        async def part(ctx: Context, n: int) -> int:
            await ctx.step("work", done.update, [f"part {n}"])
            if n == 1 and name == "old":
                raise ConnectionError
            return n

        @app.task(name="whole")
        async def whole(ctx: Context) -> None:
            await CALLS[way](ctx, part, 1)

        return app

    async with Worker(rig.stores, failing("old")):
        run = await rig.submit("whole", policy=ExecutionPolicy(retry_policy=RetryPolicy(max_retries=0)))
        await rig.until_state(run, PublicState.FAILED)
    await rig.stores.execution.replay(ExecutionReplay(execution_id=run))
    async with Worker(rig.stores, failing("new", formerly="old")):
        assert isinstance(await rig.result(run), ResultCompleted)
    assert done["part 1"] == 1


@pytest.mark.parametrize("way", ["map", "race", "workflow"])
@pytest.mark.parametrize("second", [1, 3])
async def test_a_call_after_one_that_was_cut_off(rig: Rig, way: str, second: int) -> None:
    """With the same arguments it waits for the first one's run. With others it stays apart, and is made once."""
    waiting = []

    async def whole(ctx: Context, part: Any) -> Any:
        await ctx.first("in time", answer=CALLS[way](ctx, part, 1), late=ctx.wait_for_signal("late"))
        await ctx.step("note", done.update, ["cut off"])
        found, _ = await asyncio.gather(CALLS[way](ctx, part, second), ctx.wait_for_signal("review"))
        return found

    async with Worker(rig.stores, version(whole, "old", waiting=waiting)):
        run = await rig.submit("whole")
        await until(lambda: bool(waiting))
        await rig.answer(run, "late")
        await until(lambda: done["cut off"] == done[f"part {second}"] == 1)
        await rig.until_state(run, PublicState.SUSPENDED)
    async with Worker(rig.stores, version(whole, "new", waiting=waiting, formerly="old")):
        await rig.answer(run, "review")
        await rig.answer(waiting[0], "go")
        found = (await rig.result(run)).result.data
    assert found == (b"%d" if way == "race" else b"[%d,2]") % second
    assert (done["part 1"], done[f"part {second}"]) == (1, 1)
    assert await log_of(rig, run) == ""


async def test_a_later_call_does_not_take_over_the_first(rig: Rig) -> None:
    """The first one still waits under its former name when the second one is made."""
    waiting = []

    async def whole(ctx: Context, part: Any) -> list[int]:
        async def later() -> int:
            await ctx.wait_for_signal("review")
            return await ctx.call(part, 2)

        return await asyncio.gather(ctx.call(part, 1), later())

    async with Worker(rig.stores, version(whole, "old", waiting=waiting)):
        run = await rig.submit("whole")
        await until(lambda: bool(waiting))
    async with Worker(rig.stores, version(whole, "new", waiting=waiting, formerly="old")):
        await rig.answer(run, "review")
        await until(lambda: done["part 2"] == 1)
        await rig.answer(waiting[0], "go")
        assert (await rig.result(run)).result.data == b"[1,2]"


@pytest.mark.parametrize(
    ("way", "n", "formerly", "change"),
    [
        ("named", 3, "old", "another `n`:"),
        ("twice", 3, "old", "another `n`:"),
        ("race", 3, "old", "another `n` in old[0:old]"),
        ("workflow", 3, "old", "another `n` in old[old]"),
        ("named", 1, None, "other work: new instead of old"),
    ],
)
async def test_a_new_name_hides_no_other_change(
    rig: Rig, way: str, n: int, formerly: Any, change: str
) -> None:
    waiting = []

    async def whole(ctx: Context, part: Any) -> None:
        await CALLS[way](ctx, part, 1 if part.name == "old" else n)

    old = version(whole, "old", waiting=waiting)
    async with Worker(rig.stores, old):
        run = await rig.submit("whole")
        await until(lambda: bool(waiting))
        await rig.until_state(run, PublicState.SUSPENDED)
    new = version(whole, "new", waiting=waiting, formerly=formerly)
    async with Worker(rig.stores, new if formerly else [*new, old.tasks["old"]]):
        await rig.answer(waiting[0], "go")
        assert isinstance(await rig.result(run), ResultCompleted)
    assert f"and now gets {change}" in await log_of(rig, run)


async def test_a_member_whose_dependency_is_rerun_is_no_new_work(rig: Rig, monkeypatch) -> None:
    """Its input cannot be read until that rerun has ended."""
    waiting = []

    async def whole(ctx: Context, part: Any) -> None:
        await CALLS["workflow"](ctx, part, 1 if part.name == "old" else 3)

    async def refuse(_: object) -> None:
        raise ExecutionNotTerminal

    async with Worker(rig.stores, version(whole, "old", waiting=waiting)):
        run = await rig.submit("whole")
        await until(lambda: bool(waiting))
        await rig.until_state(run, PublicState.SUSPENDED)
    monkeypatch.setattr(rig.stores.execution, "read_context", refuse)
    async with Worker(rig.stores, version(whole, "new", waiting=waiting, formerly="old")):
        await rig.answer(waiting[0], "go")
        assert isinstance(await rig.result(run), ResultCompleted)
    assert not await log_of(rig, run)


@pytest.mark.parametrize("later", [[1, 2, 3], [3, 1, 2]])
async def test_stored_calls_in_another_order_get_a_warning(rig: Rig, later: list[int]) -> None:
    order = [1, 2, 3]

    async def whole(ctx: Context, part: Any) -> None:
        for n in order:
            await ctx.call(part, n)
        done["called"] = 1
        await ctx.wait_for_signal("review")

    async with Worker(rig.stores, version(whole, "part")):
        run = await rig.submit("whole")
        await until(lambda: done["called"] == 1)
        await rig.until_state(run, PublicState.SUSPENDED)
        order = later
        await rig.answer(run, "review")
        await rig.result(run)
    assert ("need a fixed order" in await log_of(rig, run)) is (later != [1, 2, 3])
