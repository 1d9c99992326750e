"""`flowfabric mcp`, used by the official client of the protocol, as an assistant's program starts it."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from mcp import Client
from mcp.client.stdio import StdioServerParameters

from flowfabric import App, Context
from flowfabric.contract.manifest import Scope
from flowfabric.contract.operations import OPERATIONS
from flowfabric.mcp.tools import ANSWER_MAX, FIELDS, tools
from flowfabric.server.run import listening
from flowfabric.server.settings import ServerSettings
from flowfabric.worker import Worker
from tests.cli.running import environment
from tests.worker.rig import Rig, opened

app = App("shop")
SECRET = "s" * 32


@app.task
async def refund(ctx: Context, cents: int) -> str:
    """Pay money back once somebody has approved it."""
    await ctx.step("a long text", str, '"x' * ANSWER_MAX)
    verdict = await ctx.wait_for_signal("review", about={"cents": cents})
    return "refunded" if verdict.approved else f"refused: {verdict.reason}"


@asynccontextmanager
async def assistant(scopes: str, **more: str) -> AsyncIterator[tuple[Client, Rig]]:
    """Connect an assistant whose token has these scopes, to a server with a worker."""
    async with opened() as (rig, backend), Worker(backend, app):
        settings = ServerSettings.load({"FF_API_TOKEN": f"robot:{scopes}:{SECRET}"}, listen="127.0.0.1:0")
        async with listening(backend, settings) as (server, _):
            variables = environment({"FLOWFABRIC_URL": server.url, "FLOWFABRIC_TOKEN": SECRET, **more})
            program = StdioServerParameters(
                command=sys.executable, args=["-m", "flowfabric", "mcp"], env=variables
            )
            async with Client(program) as client:
                yield client, rig


async def call(client: Client, tool: str, **arguments: Any) -> Any:
    """Call a tool and read its answer; that of a refusal has an `error`."""
    result = await client.call_tool(tool, arguments)
    assert len(result.content[0].text) <= ANSWER_MAX
    found = json.loads(result.content[0].text)
    assert result.is_error == ("error" in found)
    return found


async def test_an_assistant_starts_explains_and_approves_a_run() -> None:
    """It finds the task, submits it, sees what it waits for, and decides in its own name."""
    async with assistant("read+submit+approve") as (client, rig):
        names = {tool.name for tool in (await client.list_tools()).tools}
        assert "signal_decide" in names and "execution_cancel" not in names
        assert "refund" in str(await call(client, "worker_list"))
        assert "cents" in str(await call(client, "worker_read_task", kind="refund"))
        run = await call(
            client, "execution_create", kind="refund", input={"cents": 500}, idempotency_key="r1"
        )
        run_id = run["execution_id"]
        await rig.until_state(run_id, "suspended")
        (waiting,) = (await call(client, "suspension_list"))["suspensions"]
        (point,) = waiting["waitpoints"]
        asked = await call(
            client, "suspension_read_waitpoint", execution_id=run_id, waitpoint_id=point["waitpoint_id"]
        )
        assert asked["about"] == {"cents": 500}
        described = await call(client, "execution_describe", execution_id=run_id)
        assert "approval" in described["waiting"]["message"], described["waiting"]
        decision = {"execution_id": run_id, "name": "approved", "digest": point["digest"]}
        wrong = await call(client, "signal_decide", **decision, waitpoint_id="nothing")
        assert wrong["error"]["code"] == "waitpoint_not_found"
        await call(client, "signal_decide", **decision, waitpoint_id=point["waitpoint_id"])
        ended = await call(client, "execution_read_result", execution_id=run_id, wait_ms=20_000)
        assert ended["result"] == "refunded"
        for states, count in ((["failed", "completed"], 1), (["failed"], 0), ([], 1)):
            assert len((await call(client, "execution_list", states=states))["executions"]) == count
        assert len((await call(client, "execution_list", kind=None))["executions"]) == 1
        long = await call(client, "step_list", execution_id=run_id)
        assert long["characters"] > ANSWER_MAX > len(long["cut_off"]) > ANSWER_MAX / 3
        unknown = await call(client, "execution_count", colour="red")
        assert "has no colour" in unknown["error"]["message"]


def test_tools_take_little_context_and_only_what_a_token_allows() -> None:
    """All of them together take less than 10 kB, and each is an operation with fields that it has."""
    shown = [
        tool.model_dump(mode="json", by_alias=True, exclude_none=True) for tool in tools(frozenset(Scope))
    ]
    assert len(json.dumps(shown)) < 10_000
    assert [tool.name for tool in tools({Scope.APPROVE})] == ["signal_decide"]
    assert not any(tool.annotations.idempotent_hint for tool in tools({Scope.SUBMIT}))
    for name, fields in FIELDS.items():
        assert set(fields) <= set(OPERATIONS[name].command.__struct_fields__)


async def test_a_token_without_a_use_here_gets_no_tools(tmp_path) -> None:
    """Whatever it asks for is refused by the server as well."""
    async with assistant("work", FLOWFABRIC_PAYLOADS=str(tmp_path)) as (client, _):
        assert not (await client.list_tools()).tools
        assert (await call(client, "execution_count"))["error"]["code"] == "forbidden"
