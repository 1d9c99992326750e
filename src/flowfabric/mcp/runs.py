"""Tasks as tools of an MCP server of your own: each call is a run, which outlives the server and may wait for people.

A client that knows the protocol's extension for tasks gets a handle at once, with the run's id: it asks how far the run
is, and answers what it asks. For any other client the call takes as long as the run, and ends it if the client gives it
up. Only the client that has called may ask for a run, where the server knows its clients.
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from typing import Any, ClassVar, Final, Literal

from anyio import CancelScope, get_cancelled_exc_class, move_on_after
from mcp import MCPError, Method
from mcp.server.auth.middleware.auth_context import get_access_token
from mcp.server.auth.provider import principal_components
from mcp.server.context import CallNext, HandlerResult, ServerRequestContext
from mcp.server.extension import Extension, MethodBinding, ToolBinding
from mcp_types import (
    INTERNAL_ERROR,
    INVALID_PARAMS,
    MISSING_REQUIRED_CLIENT_CAPABILITY,
    CallToolRequestParams,
    CallToolResult,
    ClientCapabilities,
    MissingRequiredClientCapabilityErrorData,
    RequestParams,
    Result,
    TextContent,
)
from pydantic import ConfigDict, Field, TypeAdapter
from pydantic.alias_generators import to_camel

from flowfabric.client.errors import RunEnded
from flowfabric.client.facade import Client
from flowfabric.client.run import Run, result_as_seen
from flowfabric.client.values import encode_json
from flowfabric.contract.errors import (
    ExecutionNotActive,
    ExecutionNotTerminal,
    FlowFabricError,
    Forbidden,
    OutcomeUnknown,
    Refused,
)
from flowfabric.contract.execution import ExecutionSnapshot
from flowfabric.contract.states import PublicState
from flowfabric.contract.transient import is_unanswered
from flowfabric.mcp.questions import Questions
from flowfabric.mcp.schemas import annotate_for_pydantic, find_violation
from flowfabric.worker import App
from flowfabric.worker.task import AnyTask

IDENTIFIER: Final = "io.modelcontextprotocol/tasks"
POLL_INTERVAL_MS: Final = 1_000
CLIENT: Final = "mcp.client"
"""The tag of a run with the client that has called it, in a form that does not name it."""
GIVEN_UP_WITHIN_S: Final = 10
"""So long is tried to cancel the run of a call that was given up."""

Status = Literal["working", "input_required", "completed", "cancelled"]
"""The protocol's `failed` is for calls that never were: a run that fails completes with an error."""
Context = ServerRequestContext[Any, Any]


class TaskParams(RequestParams):
    """Which task."""

    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)

    task_id: str


class Answers(TaskParams):
    """The user's answers, by question."""

    input_responses: dict[str, Any] = Field(default_factory=dict)


class _State(Result):
    """The fields of every reply about a task."""

    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)

    task_id: str
    status: Status
    created_at: str
    last_updated_at: str
    ttl_ms: int | None
    status_message: str | None = None
    poll_interval_ms: int = POLL_INTERVAL_MS


class Handle(_State):
    """The answer to a tool's call that has become a task."""

    result_type: Literal["task"] = "task"


class Task(_State):
    """How far a task is, and its result or what it asks."""

    result_type: Literal["complete"] = "complete"
    input_requests: dict[str, Any] | None = None
    result: dict[str, Any] | None = None


class Acknowledgement(Result):
    """The empty reply to an update or a cancel."""

    result_type: Literal["complete"] = "complete"


GET: Final = Method("tasks/get", TaskParams, Task, name_param="taskId")
UPDATE: Final = Method("tasks/update", Answers, Acknowledgement, name_param="taskId")
CANCEL: Final = Method("tasks/cancel", TaskParams, Acknowledgement, name_param="taskId")


class Runs(Extension):
    """Serve an app's tasks as tools: `MCPServer("shop", extensions=[Runs(ff, app)])`."""

    identifier: ClassVar[str] = IDENTIFIER  # pyright: ignore[reportIncompatibleVariableOverride] -- never assigned to

    def __init__(self, ff: Client, app: App) -> None:
        """Take the client that submits, and the tasks that become tools."""
        self._ff: Client = ff
        self._tasks: Mapping[str, AnyTask] = app.tasks
        self._find_task: Callable[[str], AnyTask | None] = app.find
        self._questions: Questions = Questions(ff)
        self._adapters: Mapping[str, Mapping[str, TypeAdapter[Any]]] = {
            name: {argument: TypeAdapter(hint) for argument, hint in _hints_of(task).items()}
            for name, task in self._tasks.items()
        }
        """By task and argument, for the calls that the server does not check."""

    def tools(self) -> Sequence[ToolBinding]:
        """Return a tool for each task, with its arguments and docstring."""
        return [
            ToolBinding(self._tool(task), kwargs={"name": name, "structured_output": False})
            for name, task in self._tasks.items()
        ]

    def methods(self) -> Sequence[MethodBinding]:
        """Return what clients ask of tasks."""
        return (
            GET.server_binding(self._get),
            UPDATE.server_binding(self._update),
            CANCEL.server_binding(self._cancel),
        )

    async def intercept_tool_call(
        self, params: CallToolRequestParams, ctx: Context, call_next: CallNext
    ) -> HandlerResult:
        """Answer with a handle if the client can use it."""
        called, arguments = self._tasks.get(params.name), dict(params.arguments or {})
        if called is None:
            return await call_next(ctx)
        # The server would drop arguments that the tool does not name; the submit takes or refuses them.
        if not _knows_tasks(ctx) and arguments.keys() <= set(called.signature.names):
            return await call_next(ctx)
        if violation := find_violation(self._adapters[params.name], arguments):
            return _error_result(violation)
        if not _knows_tasks(ctx):
            return await self._call(called, arguments)
        try:
            async with self._run_for_call(called, arguments) as run:
                task = await self._state(run, ctx)
        except FlowFabricError as error:
            return _error_result(error.message)
        handle = Handle(**task.model_dump(exclude={"result_type", "input_requests", "result"}))
        # The protocol has the field also where it is null, and models of a result are sent without.
        return {**handle.model_dump(by_alias=True, exclude_none=True), "ttlMs": handle.ttl_ms}

    @asynccontextmanager
    async def _run_for_call(self, task: AnyTask, arguments: dict[str, Any]) -> AsyncGenerator[Run[Any]]:
        """Submit a run for a call, and cancel it if the client gives up the call: it would call again."""
        with CancelScope(shield=True) as scope:  # else nobody knows whether it exists
            run = await self._ff.submit(task, arguments=arguments, tags={CLIENT: _client()})
            scope.shield = False
            try:
                yield run
            except get_cancelled_exc_class():
                with move_on_after(GIVEN_UP_WITHIN_S, shield=True), suppress(ExecutionNotActive):
                    await run.cancel("the client has given up the call")
                raise
            except FlowFabricError as error:
                if is_unanswered(error):  # its own message may say to try again
                    raise OutcomeUnknown(
                        f"run {run.id} was started, but cannot be read now ({error.code}): another call would "
                        "start a second one"
                    ) from error
                raise

    async def _call(self, task: AnyTask, arguments: dict[str, Any]) -> CallToolResult:
        try:
            async with self._run_for_call(task, arguments) as run:
                return _result(await run.result())
        except FlowFabricError as error:
            return _error_result(error.message)

    def _tool(self, task: AnyTask) -> Callable[..., Any]:
        async def call(**arguments: Any) -> CallToolResult:
            return await self._call(task, arguments)

        hints = _hints_of(task)
        parameters = inspect.signature(task.function).parameters.values()
        own = [each.replace(annotation=hints[each.name]) for each in parameters if each.name in hints]
        setattr(call, "__signature__", inspect.Signature(own))  # noqa: B010 -- functions have none in their type
        call.__annotations__ = dict(hints)
        call.__name__, call.__doc__ = task.name, task.function.__doc__
        return call

    # What clients ask ----------------------------------------------------------------------------------------------

    async def _get(self, ctx: Context, params: TaskParams) -> Task:
        return await self._state(self._run(ctx, params), ctx)

    async def _update(self, ctx: Context, params: Answers) -> Acknowledgement:
        seen = await self._read_snapshot(self._run(ctx, params))
        asked = (
            await self._questions.of(seen.execution_id, seen.tags, only_awaited=False)
            if params.input_responses
            else ()
        )
        for question in asked:  # what is not among them was answered before
            answer = params.input_responses.get(question.waitpoint.waitpoint_id)
            if answer is not None:
                try:
                    await self._questions.answer(question, answer.get("action"))
                except Forbidden as error:
                    raise MCPError(code=INTERNAL_ERROR, message=error.message) from error
        return Acknowledgement()

    async def _cancel(self, ctx: Context, params: TaskParams) -> Acknowledgement:
        run = self._run(ctx, params)
        await self._read_snapshot(run)
        with suppress(ExecutionNotActive):  # it has ended
            await run.cancel("the client cancelled it")
        return Acknowledgement()

    def _run(self, ctx: Context, params: TaskParams) -> Run[Any]:
        """Return the run that a client names. Raises `MCPError` for one that does not know tasks."""
        if not _knows_tasks(ctx):
            needed = ClientCapabilities(extensions={IDENTIFIER: {}})
            data = MissingRequiredClientCapabilityErrorData(required_capabilities=needed)
            raise MCPError(
                code=MISSING_REQUIRED_CLIENT_CAPABILITY,
                message=f"the client has not declared {IDENTIFIER}",
                data=data.model_dump(by_alias=True, exclude_none=True),
            )
        try:
            return self._ff.run(params.task_id)
        except Refused as error:
            raise _unknown_run() from error

    async def _read_snapshot(self, run: Run[Any]) -> ExecutionSnapshot:
        """Read a run. Raises `MCPError` for one that is no task of this server, or was called by another client."""
        try:
            seen = await run.describe()
        except Refused as error:
            if is_unanswered(error):
                raise
            raise _unknown_run() from error
        if self._find_task(seen.kind) is None or seen.tags.get(CLIENT, "") != _client():
            raise _unknown_run()
        return seen

    async def _state(self, run: Run[Any], ctx: Context) -> Task:
        """Say how far a run is."""
        seen = await self._read_snapshot(run)
        said = seen.progress.message if seen.progress is not None else None
        task = Task(
            task_id=run.id,
            status="working",
            created_at=_at(seen.created_at_ms),
            last_updated_at=_at(seen.last_mutation_at_ms),
            ttl_ms=None,
            status_message=said or (seen.waiting.message if seen.waiting is not None else None),
        )
        match seen.public_state:
            case PublicState.COMPLETED | PublicState.FAILED | PublicState.EXPIRED | PublicState.SKIPPED:
                try:
                    task.status, task.result = "completed", _dump(_result(await result_as_seen(run, seen)))
                except RunEnded as error:
                    task.status, task.result = "completed", _dump(_error_result(error.message))
                except ExecutionNotTerminal:  # the client asks again
                    pass
            case PublicState.CANCELLED:
                task.status = "cancelled"
            case PublicState.SUSPENDED if _can_ask(ctx):
                asked = await self._questions.of(seen.execution_id, seen.tags, only_awaited=True)
                if asked:
                    task.status = "input_required"
                    task.input_requests = {
                        each.waitpoint.waitpoint_id: await self._questions.ask(each) for each in asked
                    }
            case _:
                pass
        return task


def _hints_of(task: AnyTask) -> dict[str, Any]:
    return {name: annotate_for_pydantic(each) for name, each in task.signature.annotations.items()}


def _knows_tasks(ctx: Context) -> bool:
    capabilities = ctx.session.client_capabilities
    return capabilities is not None and IDENTIFIER in (capabilities.extensions or {})


def _can_ask(ctx: Context) -> bool:
    """Say whether the client can show its user a form; one that names no mode means forms."""
    capabilities = ctx.session.client_capabilities
    asks = capabilities.elicitation if capabilities is not None else None
    return asks is not None and (asks.form is not None or asks.url is None)


def _client() -> str:
    """Return a digest of who calls, which is empty where the server asks nobody who they are."""
    token = get_access_token()
    if token is None:
        return ""
    return hashlib.sha256(encode_json(principal_components(token))).hexdigest()[:32]


def _unknown_run() -> MCPError:
    return MCPError(code=INVALID_PARAMS, message="there is no such task")


def _at(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1_000, UTC).isoformat()


def _result(value: object) -> CallToolResult:
    text = value if isinstance(value, str) else encode_json(value).decode()
    return CallToolResult(content=[TextContent(type="text", text=text)])


def _error_result(message: str) -> CallToolResult:
    return CallToolResult(content=[TextContent(type="text", text=message)], is_error=True)


def _dump(result: CallToolResult) -> dict[str, Any]:
    return result.model_dump(mode="json", by_alias=True, exclude_none=True)
