"""Tasks as tools of an MCP server: with the protocol's extension for tasks, and for clients that do not know it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Annotated, Any, TypedDict

import msgspec
import pytest
from mcp import Client, MCPError
from mcp.client.extension import ClaimContext, ClientExtension, ResultClaim
from mcp.server.auth.middleware.auth_context import auth_context_var
from mcp.server.auth.middleware.bearer_auth import AuthenticatedUser
from mcp.server.auth.provider import AccessToken
from mcp.server.mcpserver import MCPServer
from mcp_types import MISSING_REQUIRED_CLIENT_CAPABILITY, CallToolResult, ElicitResult
from pydantic import BaseModel, Field, field_validator

from flowfabric import App, Context, File, PermanentError, TaskCancelled, TaskFailed
from flowfabric.mcp import Runs
from flowfabric.mcp.runs import CANCEL, GET, IDENTIFIER, UPDATE, Answers, Handle, Task, TaskParams
from flowfabric.testing import Embedded, embedded
from flowfabric.worker import Worker

app = App("shop")


@app.task
async def refund(ctx: Context, cents: int, currency: str = "EUR") -> str:
    """Pay money back once somebody has approved it."""
    verdict = await ctx.wait_for_signal("review", about={"cents": cents})
    return f"{cents} {currency} refunded" if verdict.approved else "refused"


@app.task
def add(numbers: list[int]) -> dict[str, int]:
    """Add numbers."""
    if not numbers:
        raise PermanentError("there are no numbers")
    return {"sum": sum(numbers)}


@app.task
async def complain(ctx: Context, cents: list[int]) -> list[str]:
    """Take a complaint, and pay back."""
    return [await ctx.call(refund, cents=cents[0]), *await ctx.map(refund, cents[1:])]


@app.task
async def escalate(ctx: Context) -> bool:
    """Ask one person after the other; the first is not waited for."""
    await ctx.first(
        "in time", answer=ctx.wait_for_signal("clerk", about=0), at_once=ctx.step("now", ctx.progress, 1)
    )
    await ctx.wait_for_signal("lead", about=1)
    return (await ctx.wait_for_signal("board", about=2)).approved


class Tasks(ClientExtension):
    """A client that knows tasks: it asks until the end, and its user says yes, or whatever `action` is."""

    identifier = IDENTIFIER
    action = "accept"

    def __init__(self) -> None:
        self.asked: list[str] = []

    def claims(self) -> Sequence[ResultClaim[Any]]:
        return (ResultClaim(result_type="task", model=Handle, resolve=self.resolve),)

    async def resolve(self, handle: Handle, ctx: ClaimContext) -> CallToolResult:
        while True:
            task = await ctx.session.request(GET, TaskParams(task_id=handle.task_id))
            if task.input_requests:
                self.asked += [each["params"]["message"] for each in task.input_requests.values()]
                answers = {key: {"action": self.action} for key in task.input_requests}
                await ctx.session.request(UPDATE, Answers(task_id=handle.task_id, input_responses=answers))
            if task.result is not None:
                return CallToolResult.model_validate(task.result)
            await asyncio.sleep(0.01)  # sleeps: a worker runs it


@pytest.fixture
async def ff() -> AsyncIterator[Embedded]:
    async with embedded() as found, Worker(found.backend, app):
        yield found


async def elicit(*_: object) -> ElicitResult:
    """Stand for the client's ability to ask; `Tasks` answers."""
    raise AssertionError


def connected(ff: Embedded, *extensions: ClientExtension, can_ask: bool = True) -> Client:
    """Connect a client to a server that is made for it."""
    server = MCPServer("shop", extensions=[Runs(ff.client, app)])
    return Client(server, extensions=extensions, elicitation_callback=elicit if can_ask else None)


async def begin(client: Client, tool: str, **arguments: Any) -> TaskParams:
    """Call a tool, and return what names the task that it has become."""
    return TaskParams(task_id=(await client.session.call_tool(tool, arguments, allow_claimed=True)).task_id)


async def until(client: Client, task: TaskParams, text: str) -> Task:
    """Return a task's state once it says this."""
    while True:
        found = await client.session.request(GET, task)
        if text in found.model_dump_json():
            return found
        await asyncio.sleep(0.01)  # sleeps: a worker runs it


async def test_a_call_is_a_run_that_asks_the_user(ff: Embedded) -> None:
    """The client asks its user what the run asks people, and any server finds the run by the task's id."""
    tasks = Tasks()
    async with connected(ff, tasks) as client:
        result = await client.call_tool("refund", {"cents": 500})
        assert (result.content[0].text, tasks.asked) == (
            "500 EUR refunded",
            ["Approve 'review'? {\"cents\":500}"],
        )
        handle = await client.session.call_tool("refund", {"cents": 700}, allow_claimed=True)
    async with connected(ff, tasks) as client:
        context = ClaimContext(session=client.session, tool_name="refund", read_timeout_seconds=None)
        assert (await tasks.resolve(handle, context)).content[0].text == "700 EUR refunded"


async def test_a_handle_outlives_the_renaming_of_its_task(ff: Embedded) -> None:
    async with connected(ff, Tasks()) as client:
        task = await begin(client, "refund", cents=1)
    renamed = App("shop")
    renamed.task(name="pay_back", formerly="refund")(refund.function)
    async with Client(
        MCPServer("shop", extensions=[Runs(ff.client, renamed)]), extensions=[Tasks()]
    ) as client:
        await client.session.request(CANCEL, task)
        assert (await client.session.request(GET, task)).status == "cancelled"


async def test_a_shortened_question_says_so(ff: Embedded, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flowfabric.mcp.questions.ABOUT_MAX", 10)
    tasks = Tasks()
    async with connected(ff, tasks) as client:
        await client.call_tool("refund", {"cents": 500})
    assert tasks.asked[0].endswith('about 13 characters, and see only the first 10: {"cents":5')


async def test_a_client_without_tasks_waits_for_the_result(ff: Embedded) -> None:
    """Tools have the arguments of their tasks, results are JSON, and failures are errors of the tool."""
    async with connected(ff) as client:
        tools = {tool.name: tool for tool in (await client.list_tools()).tools}
        assert tools["refund"].description == "Pay money back once somebody has approved it."
        assert tools["refund"].input_schema["required"] == ["cents"]
        assert set(tools["refund"].input_schema["properties"]) == {"cents", "currency"}
        assert (await client.call_tool("add", {"numbers": [1, 2]})).content[0].text == '{"sum":3}'
        failed = await client.call_tool("add", {"numbers": []})
        assert (failed.is_error, failed.content[0].text) == (True, "there are no numbers")


async def test_a_task_can_be_cancelled_and_only_tasks_are_shown(ff: Embedded) -> None:
    """A failure is the result of a completed task; other work of the store is none of the client's business."""
    async with connected(ff, Tasks()) as client:

        async def state(params: TaskParams) -> Task:
            return await client.session.request(GET, params)

        waiting = await begin(client, "refund", cents=1)
        await client.session.request(CANCEL, waiting)
        assert (await state(waiting)).status == "cancelled"
        failing = await begin(client, "add", numbers=[])
        with pytest.raises(TaskFailed):
            await ff.client.run(failing.task_id).result(timeout="20s")
        found = await state(failing)
        assert found.status == "completed" and found.result["isError"]
        other = await ff.client.submit("something_else")
        for task_id in (other.id, "nonsense"):
            with pytest.raises(MCPError):
                await state(TaskParams(task_id=task_id))


async def test_a_call_that_is_given_up_ends_its_run(ff: Embedded) -> None:
    """A client without tasks would call again, and both runs would go on."""
    async with connected(ff) as client:
        calling = asyncio.ensure_future(client.call_tool("refund", {"cents": 5}))
        runs: list[Any] = []
        while not runs:
            await asyncio.sleep(0.01)  # sleeps: a worker runs it
            runs = [run async for run in ff.client.list(state="suspended")]
        calling.cancel()
        with pytest.raises(TaskCancelled, match="given up"):
            await ff.client.run(runs[0].execution_id).result(timeout="20s")


async def test_the_user_is_asked_what_called_tasks_ask(ff: Embedded) -> None:
    """At any depth, and each question once."""
    tasks = Tasks()
    async with connected(ff, tasks) as client:
        result = await client.call_tool("complain", {"cents": [1, 2, 3]})
    assert result.content[0].text == '["1 EUR refunded","2 EUR refunded","3 EUR refunded"]'
    assert sorted(tasks.asked) == [f"Approve 'review'? {{\"cents\":{cents}}}" for cents in (1, 2, 3)]


async def test_only_the_awaited_question_is_asked(ff: Embedded) -> None:
    """Neither one that is answered nor one that the task has given up comes again; `approve` needs no key either."""
    async with connected(ff, Tasks()) as client:
        task = await begin(client, "escalate")
        for key, about in (("lead", 1), ("board", 2)):
            asked = (await until(client, task, f"Approve '{key}'")).input_requests
            assert [each["params"]["message"] for each in asked.values()] == [f"Approve '{key}'? {about}"]
            assert await ff.client.run(task.task_id).approve(by="anna")
        await until(client, task, "completed")


async def test_a_dismissed_question_is_not_asked_again(ff: Embedded) -> None:
    """Not by another server either: the run waits until somebody else decides."""
    tasks = Tasks()
    tasks.action = "cancel"
    async with connected(ff, tasks) as client:
        task = await begin(client, "refund", cents=1)
        (key,) = (await until(client, task, "input_required")).input_requests
        dismissed = Answers(task_id=task.task_id, input_responses={key: {"action": "cancel"}})
        await client.session.request(UPDATE, dismissed)
        assert (await client.session.request(GET, task)).status == "working"
    async with connected(ff, tasks) as client:
        assert (await client.session.request(GET, task)).status == "working"
        await ff.client.run(task.task_id).approve(by="anna")
        await until(client, task, "1 EUR refunded")


async def test_no_question_goes_to_a_client_that_cannot_ask(ff: Embedded) -> None:
    """It sees that the run waits, and for what."""
    async with connected(ff, Tasks(), can_ask=False) as client:
        found = await until(client, await begin(client, "refund", cents=1), "approval")
        assert (found.status, found.input_requests) == ("working", None)


async def test_a_task_is_its_clients_own(ff: Embedded) -> None:
    """Others learn nothing of it, and cannot decide or cancel; one that does not know tasks is told so."""

    def log_in(name: str) -> None:
        auth_context_var.set(
            AuthenticatedUser(AccessToken(token="t", client_id="app", scopes=[], subject=name))
        )

    log_in("anna")
    async with connected(ff, Tasks()) as client:
        task = await begin(client, "refund", cents=1)
        assert (await until(client, task, "input_required")).input_requests
    log_in("bert")
    async with connected(ff, Tasks()) as client:
        for method, params in ((GET, task), (CANCEL, task), (UPDATE, Answers(task_id=task.task_id))):
            with pytest.raises(MCPError, match="no such task"):
                await client.session.request(method, params)
    async with connected(ff) as client:
        with pytest.raises(MCPError) as refused:
            await client.session.request(GET, task)
        assert refused.value.error.code == MISSING_REQUIRED_CLIENT_CAPABILITY


class Item(msgspec.Struct):
    count: int


class Order(TypedDict):
    items: list[Item]


class Tree(msgspec.Struct):
    below: list[Tree]


typed = App("typed")


@typed.task
def pack(order: Order, tree: Tree | None = None, label: File | None = None, **extras: int) -> list[object]:
    return [order["items"][0].count, tree and len(tree.below), label, extras]


@pytest.mark.parametrize("extensions", [[], [Tasks()]], ids=["waiting", "with tasks"])
async def test_every_argument_arrives_or_is_refused(ff: Embedded, extensions) -> None:
    """Also of types that pydantic does not know."""
    server = MCPServer("shop", extensions=[Runs(ff.client, typed)])
    async with Worker(ff.backend, typed), Client(server, extensions=extensions) as client:
        order = (await client.list_tools()).tools[0].input_schema["properties"]["order"]
        assert order["properties"]["items"]["items"]["required"] == ["count"]
        arguments = {"order": {"items": [{"count": 2}]}, "tree": {"below": [{"below": []}]}}
        assert (await client.call_tool("pack", arguments)).content[0].text == "[2,1,null,{}]"
        assert (await client.call_tool("pack", arguments | {"a": 1})).content[0].text == '[2,1,null,{"a":1}]'
        assert (await client.call_tool("pack", {"order": {"items": [{}]}})).is_error
    async with connected(ff, *extensions) as client:
        result = await client.call_tool("refund", {"cents": 5, "currancy": "USD"})
        assert result.is_error and "no argument currancy" in result.content[0].text


class Patch(BaseModel):
    name: str | None = None
    mail: str | None = None

    @field_validator("name")
    @classmethod
    def address(cls, name):
        return f"Dr {name}"


updates = App("updates")


@updates.task
def update(patches: list[Patch], other: Patch | None = None) -> list[object]:
    return [each.model_dump(exclude_unset=True) for each in patches]


@pytest.mark.parametrize("extensions", [[], [Tasks()]], ids=["waiting", "with tasks"])
async def test_a_model_arrives_as_the_client_sent_it(ff: Embedded, extensions) -> None:
    server = MCPServer("shop", extensions=[Runs(ff.client, updates)])
    async with Worker(ff.backend, updates), Client(server, extensions=extensions) as client:
        schema = (await client.list_tools()).tools[0].input_schema
        assert "mail" in schema["$defs"]["Patch"]["properties"] and schema["required"] == ["patches"]
        result = await client.call_tool("update", {"patches": [{"name": "Ada"}]})
        assert result.content[0].text == '[{"name":"Dr Ada"}]'
        assert (await client.call_tool("update", {"patches": [{"mail": 1}]})).is_error


bounded = App("bounded")


@bounded.task
def pay(cents: Annotated[int, Field(le=100)], **extras: int) -> int:
    return cents


@pytest.mark.parametrize("extensions", [[], [Tasks()]], ids=["waiting", "with tasks"])
async def test_the_bounds_that_a_tool_shows_hold(ff: Embedded, extensions) -> None:
    server = MCPServer("shop", extensions=[Runs(ff.client, bounded)])
    async with Worker(ff.backend, bounded), Client(server, extensions=extensions) as client:
        assert (await client.list_tools()).tools[0].input_schema["properties"]["cents"]["maximum"] == 100
        assert (await client.call_tool("pay", {"cents": 100})).content[0].text == "100"
        for extras in ({}, {"tip": 1}):
            result = await client.call_tool("pay", {"cents": 101, **extras})
            assert result.is_error and "less than or equal to 100" in result.content[0].text


async def test_a_declined_question_is_a_rejection(ff: Embedded) -> None:
    tasks = Tasks()
    tasks.action = "decline"
    async with connected(ff, tasks) as client:
        assert (await client.call_tool("escalate", {})).content[0].text == "false"
