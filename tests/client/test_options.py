"""`task.using(...)`: options of a run beside the task's own arguments, for every way of submitting."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from structlog.testing import capture_logs

from flowfabric import App, Client, Misuse, connect_sync
from flowfabric.client.run import Run
from flowfabric.client.submitting import _warn_of_option
from flowfabric.contract.execution import ExecutionReadContext
from flowfabric.worker import Context
from tests.client.conftest import Served

app = App("options")
TRACE = "00-" + "ab" * 16 + "-" + "cd" * 8 + "-01"


@app.task(lane="own", priority=3)
async def order(ctx: Context, name: str, priority: int = 0) -> str:
    """Has an argument that is named like an option."""
    return f"{name} {priority}"


async def seen(run: Run[Any]) -> tuple[Any, ...]:
    found = await run.describe()
    return found.lane, found.priority, found.tags, found.idempotency_key, found.traceparent


async def test_options_go_beside_arguments_of_the_same_name(client: Client) -> None:
    """Options of `using` reach the run; arguments keep their names; the task itself stays as it was."""
    urgent = order.using(priority=50, tags={"a.b": "c"}, idempotency_key="k", traceparent=TRACE)
    run = await client.submit(urgent, arguments={"name": "Ada", "priority": 7})
    assert await seen(run) == ("own", 50, {"a.b": "c"}, "k", TRACE)
    assert (await client.submit(urgent, "Ada", arguments={"priority": 7})).duplicate
    plain = await client.submit(order, name="Ada")
    assert (await seen(plain))[:4] == ("own", 3, {}, None)


async def test_an_option_that_takes_the_keyword_of_an_argument_gets_one_warning(client: Client) -> None:
    _warn_of_option.cache_clear()

    @App().task
    async def remind(delay: int = 0, priority: int = 0) -> None: ...

    with capture_logs() as lines:
        for _ in range(2):
            await client.submit(remind, priority=5, tags={"a.b": "c"})
        await client.submit(remind, delay=1, arguments={"delay": 2})
    assert [line["hint"][:9] for line in lines if line["event"] == "argument_taken_as_option"] == [
        "priority="
    ]


async def test_with_using_every_keyword_of_the_task_is_its_own(client: Client) -> None:
    """Once the task has its options, keywords named like its arguments are those, also None."""

    @App().task
    async def move(lane: str, priority: int | None = 7, arguments: int = 0) -> None: ...

    run = await client.submit(
        move.using(priority=50), lane="left", priority=None, arguments=2, tags={"a.b": "c"}
    )
    assert (await seen(run))[:3] == ("default", 50, {"a.b": "c"})
    context = await client.stores.execution.read_context(ExecutionReadContext(execution_id=run.id))
    assert context.input.data == b'{"lane":"left","priority":null,"arguments":2}'


async def test_what_is_said_last_wins(client: Client) -> None:
    """`using` again changes what it names, and an option of `submit` wins over both."""
    task = order.using(priority=50, lane="first").using(lane="second", namespace="theirs")
    run = await client.submit(task, name="Ada")
    assert (await seen(run))[:2] == ("second", 50)
    assert (await run.describe()).namespace == "theirs"
    assert (await seen(await client.submit(task, name="Ada", lane="third")))[:2] == ("third", 50)


async def test_many_runs_share_options_and_no_key(client: Client) -> None:
    """Every item of a batch has the options; an id or key for one run only is refused, and nothing is submitted."""
    runs = await client.submit_many(order.using(priority=50, traceparent=TRACE), [{"name": "a"}], lane="l")
    assert await seen(runs[0]) == ("l", 50, {}, None, TRACE)
    with pytest.raises(Misuse, match="keys="):
        await client.submit_many(order.using(idempotency_key="k"), [{"name": "a"}, {"name": "b"}])
    assert len([info async for info in client.list()]) == 1


async def test_the_blocking_client_takes_them(served: Served) -> None:
    """The blocking client submits with the same options, and arguments by place."""

    def work() -> tuple[int, str]:
        with connect_sync(served.url) as ff:
            run = ff.submit(order.using(priority=50), "Ada", 7)
            (many,) = ff.submit_many(order.using(lane="l"), [{"name": "a"}])
            return run.describe().priority, many.describe().lane

    assert await asyncio.to_thread(work) == (50, "l")


async def test_arguments_by_place_are_named(client: Client) -> None:
    """Too many, given twice, or to a task that is known by name only, they are the caller's error."""
    with pytest.raises(Misuse, match="it takes name, priority"):
        await client.submit(order, "Ada", 7, 8)
    with pytest.raises(Misuse, match=r"given twice.*name"):
        await client.submit(order, "Ada", name="Ada")
    with pytest.raises(Misuse, match="give them by name"):
        await client.submit("order", "Ada")


async def test_fairness_is_an_option_of_every_way_to_submit(client: Client) -> None:
    """A key and weight reach the run by `using` and for many; a task's own arguments of these names stay its own."""

    async def turns(run: Run[Any]) -> tuple[Any, ...]:
        found = await run.describe()
        return found.fairness_key, found.weight

    assert await turns(await client.submit(order.using(fairness_key="acme", weight=2), name="Ada")) == (
        "acme",
        2,
    )
    many = await client.submit_many(order, [{"name": "a"}], fairness_key="acme")
    assert await turns(many[0]) == ("acme", 1)
    by_name = await client.submit("weigh", weight=3)
    context = await client.stores.execution.read_context(ExecutionReadContext(execution_id=by_name.id))
    assert (context.input.data, await turns(by_name)) == (b'{"weight":3}', (None, None))


async def test_an_argument_named_arguments_gets_the_warning_too(client: Client) -> None:
    _warn_of_option.cache_clear()

    @App().task
    async def use_tool(limit: int = 0, arguments: dict[str, int] | None = None) -> None: ...

    with capture_logs() as lines:
        await client.submit(use_tool, arguments={"limit": 5})
    assert lines[0]["hint"].endswith('arguments={"arguments": ...}')


async def test_a_set_has_one_order_also_for_a_task_by_name(client: Client) -> None:
    letters = [*"abcdefghijklmnop"]
    await client.submit("count", letters=letters, idempotency_key="k")
    assert (await client.submit("count", letters=set(letters), idempotency_key="k")).duplicate
