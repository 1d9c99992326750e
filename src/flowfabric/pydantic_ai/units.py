"""An agent's work as steps: requests to models, calls of tools, and the records of its capabilities.

Steps are named by what they are for, so that an agent that does things at the same time finds its own after a restart.
The names are kept with runs: those under way do again what has another one.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache
from typing import Any, Final, TypeVar, cast

from pydantic import TypeAdapter
from pydantic_ai.durable_exec import (
    BoundDurableOperation,
    CapabilityOperationId,
    DurableOperation,
    DurableOperationId,
    EventStreamHandlerId,
    JournalCallableOperationBackend,
    ModelCompactMessagesId,
    ModelCountTokensId,
    ModelRequestContextProjection,
    ModelRequestId,
    ResultCodec,
    RoleBasedOperationConfig,
    ToolsetCallToolId,
    record_durable_unit,
)
from pydantic_ai.messages import AgentStreamEvent, ModelMessage, ModelResponse
from pydantic_ai.tools import RunContext

from flowfabric.contract import limits
from flowfabric.contract.step import short_name
from flowfabric.pydantic_ai.costs import cost_of_recorded, spend, spending_on_failure
from flowfabric.pydantic_ai.errors import keep_members, reraise
from flowfabric.pydantic_ai.request_limits import RequestLimit
from flowfabric.pydantic_ai.requests import encode_request, response_in
from flowfabric.worker.context import Context, current_context
from flowfabric.worker.in_step import step_here
from flowfabric.worker.replay.by_input import next_name, steps_here
from flowfabric.worker.replay.late_results import store_late
from flowfabric.worker.replay.library_limits import note_step
from flowfabric.worker.replay.open_waits import FRAMEWORK_ROUNDS
from flowfabric.worker.step_records import StepFailed
from flowfabric.worker.steps import Steps, instantly

ParamsT = TypeVar("ParamsT")
WireT = TypeVar("WireT")
ResultT = TypeVar("ResultT")

_ANY: Final[TypeAdapter[Any]] = TypeAdapter(Any)
_DIGEST: Final = re.compile(r" [0-9a-f]{12}( \(\d+\))?$")
_VARYING: Final = re.compile(rb'"(?:request_)?timestamp":"[^"]*"|"capability_id":"<[a-z0-9_]+:[0-9a-f]{6}>"')
"""New at each start: the times of messages, and the ids that are drawn for capabilities without one."""
_SEEKERS: Final[dict[tuple[Steps, str], list[str]]] = {}
"""By place: the steps that look for their former names just now."""


def handler_here() -> Context | None:
    """Return the context of the handler where what an agent does becomes steps: not inside of one."""
    ctx = current_context()
    return ctx if isinstance(ctx, Context) and not ctx.is_in_step else None


class Schemas:
    """The schemas of an agent's results. Building them takes long enough to hold up a worker's leases.

    They know the events that are defined by then, so that it is too early when the agent is made.
    """

    def __init__(self) -> None:
        self._lock: threading.Lock = threading.Lock()
        self._codecs: list[ResultCodec[Any]] = []
        self._are_built: bool = False

    def add(self, codec: ResultCodec[Any]) -> None:
        """Have a schema built with the others."""
        if not self._are_built:
            self._codecs.append(codec)

    async def build(self) -> None:
        """Build them in a thread, before the first run."""
        if not self._are_built:
            await asyncio.to_thread(self._build)

    def _build(self) -> None:
        with self._lock:
            events()
            while self._codecs:
                with suppress(Exception):  # there is nothing to load, but a schema by now
                    self._codecs.pop().load(None)
            self._are_built = True


@cache
def events() -> TypeAdapter[AgentStreamEvent]:
    """Return what writes events as JSON."""
    return TypeAdapter(AgentStreamEvent)


class Units(JournalCallableOperationBackend[None]):
    """Runs each operation of an agent as a step of the handler."""

    def __init__(self, agent_name: str, schemas: Schemas) -> None:
        config = RoleBasedOperationConfig[None](model=None, event=None, capability=None, tool=None)
        super().__init__(agent_name=agent_name, config=config)
        self._agent_name: str = agent_name
        self._schemas: Schemas = schemas

    def bind(
        self, operation: DurableOperation[ParamsT, WireT, ResultT]
    ) -> BoundDurableOperation[ParamsT, WireT, ResultT]:
        """Return what runs an operation as a step."""
        self._schemas.add(operation.result_codec)
        return super().bind(operation)

    def execution_attempt(self) -> int:
        """Number the attempts: who reads events drops those of an earlier one that a crash has cut off."""
        ctx = current_context()
        return 1 if ctx is None else ctx.attempt + 1

    async def execute(
        self,
        *,
        operation_id: DurableOperationId,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],
        config: None,
    ) -> object:
        """Run an operation once, and return what was kept of it afterwards."""
        ctx = handler_here()
        assert ctx is not None, "the agent runs in a task"
        is_request, has_run = isinstance(operation_id, ModelRequestId), False
        limit = _limit_of(cache_key) if is_request else RequestLimit("", {})

        async def unit() -> Any:
            nonlocal has_run
            has_run = True
            if not (is_request or isinstance(operation_id, ModelCompactMessagesId)):
                return await body()
            started_at_ms = steps.now_ms()
            try:
                with limit.inside_step():
                    async with spending_on_failure():
                        recorded = await body()
            except Exception as error:
                keep_members(error)
                raise
            messages = cast("list[ModelMessage]", cache_key[1]) if is_request else []
            cost = cost_of_recorded(response_in(recorded), messages)

            async def encode() -> object:
                return encode_request(recorded, messages, cost) if is_request else recorded

            try:
                await spend(cost)
            except asyncio.CancelledError:  # the answer is paid for, and the report has counted
                store_late(steps, step_here(), started_at_ms, unit, encode)
                raise
            return await encode()

        steps, step = steps_here(), _fit(next_name(_fit(self._name_of(ctx, operation_id, name, cache_key))))
        if _is_in_order(operation_id, cache_key):
            step = await _find_despite_digest(steps, step)
        note_step(steps, step)
        try:
            with limit.around_step():
                found = await ctx.step(step, unit)
        except StepFailed as failed:
            reraise(failed)
        finally:
            record_durable_unit(executed=has_run)
        return found["recorded"] if is_request else found

    def _name_of(
        self, ctx: Context, operation_id: DurableOperationId, name: str, cache_key: tuple[object, ...]
    ) -> str:
        run = _run_in(cache_key)
        agent = self._agent_name
        if run is not None and run.run_id:
            agent = run.run_id.removeprefix(f"{ctx.execution_id} ")
        if run is not None and isinstance(operation_id, ModelRequestId):
            return f"{agent}: model {run.run_step}"
        if run is not None and isinstance(operation_id, ToolsetCallToolId):
            return f"{agent}: {run.tool_name} {run.tool_call_id}"
        if isinstance(operation_id, EventStreamHandlerId):
            event: Any = cache_key[0]
            return f"{agent}: {event.event_kind} {getattr(event, 'tool_call_id', '')}".rstrip()
        where = f"{run.run_step} {run.tool_call_id or ''}" if run is not None else ""
        return f"{agent}: {name.removeprefix(f'{self._agent_name}__')} {where} {_digest(cache_key)}"


def _fit(name: str) -> str:
    """Change a name that no step can have: ids of tool calls may hold a long signature, or any character."""
    name = name.replace("\0", "\\0")
    is_short = len(name.encode()) <= limits.WAITPOINT_KEY_BYTES_MAX
    return name if is_short else f"{name[:80]} {short_name(name)}"


def _is_in_order(operation_id: DurableOperationId, cache_key: tuple[Any, ...]) -> bool:
    """Say whether an operation belongs to the agent's next request: a compaction, a count, or a durable hook."""
    if not isinstance(operation_id, CapabilityOperationId):
        return isinstance(operation_id, ModelCompactMessagesId | ModelCountTokensId)
    arguments = [each for each in cache_key[1].values() if not isinstance(each, ModelResponse)]
    return len(arguments) == 1 and isinstance(arguments[0], ModelRequestContextProjection)


async def _find_despite_digest(steps: Steps, name: str) -> str:
    """Find the stored step for such work: its digest changes with pydantic-ai's version.

    Only digests tell steps side by side apart. They run again if several have changed.
    """
    kept, place = steps.journal.kept, _DIGEST.sub("", name)
    if kept is None or (name in kept.steps and name not in steps.names) or not steps.sequencer.is_behind:
        return name

    def find_alike() -> str | None:
        alike = (each for each in kept.steps if each.startswith(place) and _DIGEST.sub("", each) == place)
        return next((each for each in alike if each not in steps.names), None)

    if find_alike() is None:
        return name
    (seekers := _SEEKERS.setdefault((steps, place), [])).append(name)
    try:
        await instantly(steps.run, _let_others_begin())
    finally:
        _SEEKERS.pop((steps, place), None)
    return name if len(seekers) > 1 else find_alike() or name


async def _let_others_begin() -> None:
    for _ in range(FRAMEWORK_ROUNDS):
        await asyncio.sleep(0)


def _limit_of(cache_key: tuple[Any, ...]) -> RequestLimit:
    model_id, _, settings, *_ = cache_key
    run = _run_in(cache_key)
    return RequestLimit(model_id or (run.model.model_name if run is not None else ""), settings or {})


def _run_in(cache_key: tuple[object, ...]) -> RunContext[Any] | None:
    return next((cast("RunContext[Any]", each) for each in cache_key if isinstance(each, RunContext)), None)


def _digest(cache_key: tuple[object, ...]) -> str:
    """Tell what is done with other arguments apart; what has no JSON form is told apart by its order."""
    digest = hashlib.sha256()
    for each in cache_key:
        if not isinstance(each, RunContext):
            with suppress(Exception):  # types are the user's own, and may raise anything
                digest.update(_VARYING.sub(b"", _ANY.dump_json(each)))
    return digest.hexdigest()[:12]
