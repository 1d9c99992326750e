"""Programs that use features of Pythons after 3.11. `make newest` runs them.

This file has no `from __future__ import annotations`: since Python 3.14 annotations are evaluated late without it.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import pytest

from flowfabric import App, Client, Context, Misuse
from flowfabric.contract.states import PublicState
from flowfabric.worker import Worker
from flowfabric.worker.loading_flows import _decode_arguments
from tests.worker.rig import Rig, opened

if TYPE_CHECKING:
    from decimal import Decimal


def since(minor: int) -> pytest.MarkDecorator:
    return pytest.mark.skipif(sys.version_info < (3, minor), reason=f"it is new in Python 3.{minor}")


@pytest.fixture
def flowfabric_app() -> App:
    return App("newer")


@since(12)
async def test_an_eager_factory_starts_only_the_programs_own_tasks() -> None:
    """The engine's tasks and a handler's branches begin as on any other worker."""
    app, order = App("eager"), []

    async def note(name: str) -> None:
        order.append(name)

    @app.task(retries=0)
    async def branches(ctx: Context) -> None:
        branch = asyncio.create_task(note("branch"))
        order.append("handler")
        await asyncio.gather(branch, ctx.step("pay", note, "pay"))

    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with opened() as (_, backend), Worker(backend, app):
        assert asyncio.create_task(note("program")).done()
        await (await Client(backend).submit(branches)).result(timeout=20)
    assert order == ["program", "handler", "branch", "pay"]


@since(14)
@pytest.mark.parametrize("pause", ["sleep", "delay"])
async def test_a_branch_that_is_started_eagerly_waits_like_others(rig: Rig, pause: str) -> None:
    app, paid = App("eager"), []

    @app.task(retries=0)
    async def order(ctx: Context) -> None:
        async def part(name: str) -> None:
            await ctx.step(f"book {name}", paid.append, f"book {name}")
            if pause == "sleep":
                await ctx.sleep(f"nap {name}", "50ms")
            elif not ctx.is_resumed:
                await ctx.delay("1ms")
            await ctx.step(f"pay {name}", paid.append, f"pay {name}")

        async def both() -> None:
            await asyncio.wait([asyncio.create_task(part(name), eager_start=True) for name in "ab"])

        await asyncio.wait([asyncio.create_task(both(), eager_start=True)])

    async with Worker(rig.stores, app):
        await (await Client(rig.stores).submit(order)).result(timeout=20)
    assert sorted(paid) == ["book a", "book b", "pay a", "pay b"]


@since(15)
async def test_the_choice_of_a_group_that_cancels_itself_stays(rig: Rig) -> None:
    app, begun, winners = App("group"), [], []

    @app.task(retries=0)
    async def race(ctx: Context) -> None:
        async def work(name: str) -> None:
            begun.append(name)
            await (asyncio.Event().wait() if name == "slow" else asyncio.sleep(0))

        async def run(name: str) -> None:
            await ctx.step(name, work, name)
            winners.append(name)
            group.cancel()

        async with asyncio.TaskGroup() as group:
            for name in ("slow", "quick"):
                group.create_task(run(name))
        if not ctx.is_resumed:
            await ctx.delay("0s")

    async with Worker(rig.stores, app):
        await (await Client(rig.stores).submit(race)).result(timeout=20)
    assert (begun, winners) == (["slow", "quick"], ["quick", "quick"])


@since(15)
async def test_a_frozendict_is_a_value(rig: Rig) -> None:
    app, frozen = App("frozen"), eval("frozendict")

    @app.task(retries=0)
    async def total(ctx: Context, prices: dict[str, int]) -> int:
        return sum((await ctx.step("copy", frozen, prices)).values())

    async with Worker(rig.stores, app):
        assert await (await Client(rig.stores).submit(total, frozen(a=1, b=2))).result(timeout=20) == 3


@since(14)
async def test_steps_with_names_for_type_checkers(rig: Rig) -> None:
    app, undone = App("late"), []

    def pay(cents: int, rate: Decimal | None = None) -> int:
        return cents

    def refund(cents: int, rate: Decimal | None = None) -> None:
        undone.append(cents)

    @app.task(retries=0)
    async def order(ctx: Context) -> None:
        await ctx.undo("pay", refund, await ctx.step("pay", pay, 5, formerly="charge"))
        raise OSError

    async with Worker(rig.stores, app):
        ended = await rig.run(order)
        assert ended.message == "OSError"
        await rig.undoer(ended.execution_id, PublicState.COMPLETED)
    assert undone == [5]


@since(14)
def test_such_a_name_is_the_cause_where_its_type_is_needed() -> None:
    async def task(rate: Decimal) -> None: ...

    async def resource() -> AsyncIterator[Decimal]:
        yield

    for use in (
        lambda: App("late").task(task).signature,
        lambda: App("late").resource(resource),
        lambda: _decode_arguments(task, "workflow", b'{"rate": 1}'),
    ):
        with pytest.raises(Misuse, match="Decimal"):
            use()


if sys.version_info >= (3, 14):

    async def test_a_test_with_such_a_name(ff: Decimal) -> None:
        assert await ff.client.now_ms()


STARTS_A_WORKER = """
import asyncio, flowfabric
from flowfabric.worker import Worker

app = flowfabric.App()
app.task(name="nothing")(lambda: None)

async def main():
    async with flowfabric.connect("sqlite:///:memory:") as ff, Worker(ff.stores, app):
        pass

asyncio.run(main())
"""


@since(14)
@pytest.mark.parametrize("inherits", [0, 1])
def test_a_worker_warns_if_threads_inherit_the_context(inherits: int) -> None:
    """Free-threaded Pythons do by default."""
    variables = os.environ | {"PYTHON_THREAD_INHERIT_CONTEXT": str(inherits)}
    done = subprocess.run(
        [sys.executable, "-c", STARTS_A_WORKER], env=variables, capture_output=True, text=True, check=True
    )
    assert ("set PYTHON_THREAD_INHERIT_CONTEXT=0" in done.stdout + done.stderr) == bool(inherits)
