"""Runs that change, and stores that fail, between the requests of one call to an MCP server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from mcp import Client
from mcp.server.mcpserver import MCPServer

from flowfabric import App, Context, PermanentError, Unavailable
from flowfabric.mcp import Runs
from flowfabric.mcp.runs import GET, UPDATE, Answers
from flowfabric.testing import Embedded, embedded
from flowfabric.worker import Worker
from tests.mcp.test_runs import Tasks, begin, elicit

app = App("shop")
prices: list[int] = []


@app.task
def charge() -> int:
    if not (cents := prices.pop(0)):
        raise PermanentError("no price")
    return cents


@app.task
async def pay(ctx: Context) -> str:
    cents = await ctx.step("price", lambda: prices.pop(0))
    verdict = await ctx.wait_for_signal("review", about=cents)
    return f"{cents} paid" if verdict.approved else "refused"


@app.task
async def ask_both(ctx: Context) -> None:
    await asyncio.gather(ctx.wait_for_signal("legal", about=1), ctx.wait_for_signal("sales", about=2))


@pytest.fixture
async def ff() -> AsyncIterator[Embedded]:
    async with embedded() as found, Worker(found.backend, app):
        yield found


def connected(ff: Embedded, *, knows_tasks: bool = True) -> Client:
    server = MCPServer("shop", extensions=[Runs(ff.client, app)])
    return Client(server, extensions=[Tasks()] if knows_tasks else [], elicitation_callback=elicit)


def after(patch: pytest.MonkeyPatch, store: Any, verb: str, act: Callable[[], Awaitable[object]]) -> None:
    """Act once, when the next call of an operation has its reply."""
    operation = getattr(store, verb)

    async def wrapped(command: Any) -> Any:
        patch.setattr(store, verb, operation)
        reply = await operation(command)
        await act()
        return reply

    patch.setattr(store, verb, wrapped)


async def test_an_answer_counts_only_for_its_question(ff: Embedded, monkeypatch) -> None:
    """A rerun asks about another price under the same name."""
    prices[:] = [5, 5_000]
    async with connected(ff) as client:
        task = await begin(client, "pay")
        await ff.advance(seconds=1)
        (key,) = (await client.session.request(GET, task)).input_requests
        run = ff.client.run(task.task_id)

        async def ask_anew() -> None:
            await run.cancel()
            await run.rerun(from_step="price")
            await ff.advance(seconds=1)

        after(monkeypatch, ff.client.stores.suspension, "list_waitpoints", ask_anew)
        answers = Answers(task_id=run.id, input_responses={key: {"action": "accept"}})
        await client.session.request(UPDATE, answers)
        await ff.advance(seconds=1)
        found = await client.session.request(GET, task)
    assert found.result is None
    assert [each["params"]["message"] for each in found.input_requests.values()] == ["Approve 'review'? 5000"]


async def test_questions_that_are_dismissed_together_stay_so(ff: Embedded) -> None:
    async with connected(ff) as client:
        task = await begin(client, "ask_both")
        await ff.advance(seconds=1)
        asked = (await client.session.request(GET, task)).input_requests
        assert len(asked) == 2
        dismissed = {key: {"action": "cancel"} for key in asked}
        await client.session.request(UPDATE, Answers(task_id=task.task_id, input_responses=dismissed))
        assert (await client.session.request(GET, task)).input_requests is None


@pytest.mark.parametrize(("first", "second", "text"), [(0, 7, "7"), (7, 0, "no price")])
async def test_a_task_that_ends_again_has_its_result(ff: Embedded, monkeypatch, first, second, text) -> None:
    prices[:] = [first, second]
    async with connected(ff) as client:
        task = await begin(client, "charge")
        await ff.advance(seconds=1)

        async def end_again() -> None:
            await ff.client.run(task.task_id).rerun()
            await ff.advance(seconds=1)

        after(monkeypatch, ff.client.stores.execution, "describe", end_again)
        assert (await client.session.request(GET, task)).status == "working"
        found = await client.session.request(GET, task)
    assert (found.status, found.result["content"][0]["text"]) == ("completed", text)


async def test_a_task_that_is_rerun_is_not_waited_for(ff: Embedded, monkeypatch) -> None:
    prices[:] = [5, 6]
    async with connected(ff) as client:
        task = await begin(client, "pay")
        run = ff.client.run(task.task_id)
        await ff.advance(seconds=1)
        await run.approve()
        await ff.advance(seconds=1)
        after(monkeypatch, ff.client.stores.execution, "describe", run.rerun)
        async with asyncio.timeout(10):
            found = await client.session.request(GET, task)
    assert (found.status, found.result) == ("working", None)


@pytest.mark.parametrize(("knows_tasks", "verb"), [(True, "describe"), (False, "read_result")])
async def test_a_call_whose_run_cannot_be_read_names_it(ff: Embedded, monkeypatch, knows_tasks, verb) -> None:
    """After "try again" an assistant would start a second run."""

    async def fail(_: object) -> None:
        raise Unavailable("not answered: try again")

    prices[:] = [5]
    monkeypatch.setattr(ff.client.stores.execution, verb, fail)
    async with connected(ff, knows_tasks=knows_tasks) as client:
        result = await client.call_tool("pay", {})
    (run,) = [each async for each in ff.client.list()]
    assert "try again" not in result.content[0].text
    assert result.is_error and run.execution_id in result.content[0].text
