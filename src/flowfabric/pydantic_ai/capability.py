"""The capability that makes an agent durable inside a handler, and changes little outside one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable, Mapping
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from dataclasses import fields
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, ClassVar, Final

import msgspec
from pydantic import JsonValue
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.capabilities import WrapModelRequestHandler, WrapRunHandler
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    conversation_id_from_run_id,
    is_non_retryable,
    replay_scope,
)
from pydantic_ai.exceptions import ApprovalRequired, CallDeferred, RunTimedOut
from pydantic_ai.external_events import ExternalEventError, ExternalEventWaiter
from pydantic_ai.messages import AgentStreamEvent, ModelResponse, ToolCallPart
from pydantic_ai.models import Model, ModelRequestContext
from pydantic_ai.run import AgentRunResult
from pydantic_ai.tools import AgentDepsT, DeferredToolRequests, DeferredToolResults, RunContext, ToolDenied

from flowfabric.client.durations import Duration
from flowfabric.contract import limits
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import JSON_CONTENT_TYPE
from flowfabric.payloads.settings import frame_bytes_max
from flowfabric.pydantic_ai.costs import cost_of, note_broken_off, spend, spending_on_failure
from flowfabric.pydantic_ai.units import Schemas, Units, events, handler_here
from flowfabric.worker.answers import SignalTimeout, Signers, encode_about
from flowfabric.worker.context import Context, SyncContext, current_context
from flowfabric.worker.errors import Paused, PermanentError
from flowfabric.worker.input_digests import digest_input
from flowfabric.worker.raised import failure_behind, mark
from flowfabric.worker.replay.by_input import end_name, next_name, steps_here, take_name
from flowfabric.worker.replay.failed_branches import CONTROL_FLOW
from flowfabric.worker.replay.library_limits import LibraryLimit, note_step

FRAME_TYPE: Final = "agent"
_RUN_ID: Final = ContextVar[str | None]("flowfabric_agent_run", default=None)
_TRUE_OF_US: Final = frozenset({"_records_unit_failures", "_suspends_by_ending_run"})
"""Fields of the engine's description that are private there: a release may drop them."""
CONTROL_FLOW.extend((ApprovalRequired, CallDeferred))


class FlowFabricDurability(BaseDurabilityCapability[AgentDepsT]):
    """Make an agent durable where an async handler runs it: `Agent(..., capabilities=[FlowFabricDurability()])`.

    What its models answer and its tools return is kept: nothing of it is done again after a crash, a failure or a wait.
    """

    engine_spec: ClassVar[DurabilityEngineSpec] = DurabilityEngineSpec(
        engine_name="FlowFabric",
        durable_unit_noun="step",
        durable_container_noun="handler",
        codec=JSON_CODEC,
        serialization_failure=lambda error: PermanentError(str(error), category="step_encode_error"),
        control_flow_error_types=(Paused,),
        **{each.name: True for each in fields(DurabilityEngineSpec) if each.name in _TRUE_OF_US},  # pyright: ignore[reportArgumentType]
    )

    def __init__(
        self,
        *,
        stream: bool = False,
        approval_timeout: Duration | None = None,
        signers: Signers | None = None,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[AgentDepsT] | None = None,
        name: str | None = None,
    ) -> None:
        """Say what the agent does beside being durable.

        `stream` writes its events to the run's stream, as frames of the type `agent`. Tools that need approval wait for
        it for `approval_timeout`, and by `signers=distinct(2)` for two people. The others are pydantic-ai's own.
        """
        if stream and event_stream_handler is not None:
            raise Misuse(
                "stream=True writes the events itself: a handler of your own does that by ctx.stream"
            )
        super().__init__(
            models=models, event_stream_handler=_write if stream else event_stream_handler, name=name
        )
        self._approval_timeout: Duration | None = approval_timeout
        self._signers: Signers | None = signers
        self._schemas: Schemas | None = None

    @property
    def in_durable_context(self) -> bool:
        """Whether what the agent does here becomes steps."""
        return handler_here() is not None

    @property
    def in_durable_unit(self) -> bool:
        """Whether a step runs here, of the agent or of the handler."""
        ctx = current_context()
        return (ctx is not None and ctx.is_in_step) or super().in_durable_unit

    def get_durable_operation_backend(self) -> Units:
        """Return what runs the agent's operations as steps."""
        if self._schemas is not None:
            return Units(self.name, self._schemas)
        self._schemas = Schemas()
        units = Units(self.name, self._schemas)
        with suppress(
            AttributeError, TypeError
        ):  # it is private there: without it, requests build theirs themselves
            self._bind_model_operations(units, model_id=None, model_name="default")
        return units

    # What is the same at each start of the handler -----------------------------------------------------------------

    def get_default_run_id(self) -> str | None:
        """Name the agent's run by the execution, and by its number there."""
        ctx = handler_here()
        return None if ctx is None else f"{ctx.execution_id} {ctx.unique_name(self.name)}"

    async def _get_default_run_id_for_inputs(self, get_inputs: Callable[[], Any]) -> str | None:
        """Find that number by the run's inputs. This hook is private there: without it, the order counts."""
        ctx = handler_here()
        if ctx is None or type(self).get_default_run_id is not FlowFabricDurability[Any].get_default_run_id:
            return self.get_default_run_id()
        inputs = get_inputs()
        history = [
            getattr(part, "content", None) for each in inputs.get("messages", ()) for part in each.parts
        ]
        digest = f"{digest_input((inputs.get('prompt'), history))} {digest_input(inputs.get('deps'))}"
        return f"{ctx.execution_id} {await take_name(self.name, digest)}"

    def get_default_conversation_id(self, run_id: str) -> str | None:
        """Derive it from the run's id."""
        return None if handler_here() is None else conversation_id_from_run_id(run_id)

    def get_run_clock(self) -> Callable[[], datetime] | None:
        """Return the clock for the agent's time limit."""
        return None if handler_here() is None else partial(_read_clock, LibraryLimit(RunTimedOut))

    async def get_run_start_time(self, run_id: str) -> datetime | None:
        """Keep when the time limit began."""
        ctx = handler_here()
        if ctx is None:
            return None
        steps, former = steps_here(), next_name(f"{self.name}: begin")
        if await steps.read(former) is not None:  # an earlier version has stored no expiry
            return await ctx.step(former, _now)
        if self._schemas is not None:  # a stored expiry would not wait for them
            await self._schemas.build()
        name = next_name(f"{run_id.removeprefix(f'{ctx.execution_id} ')}: time limit")
        return _instant_of(await LibraryLimit.find_unused(RunTimedOut).begin(steps, name))

    # Runs ----------------------------------------------------------------------------------------------------------

    async def before_run(self, ctx: RunContext[AgentDepsT]) -> None:
        """Refuse to run where nothing would be kept, though it looks as if it were."""
        here = current_context()
        if isinstance(here, SyncContext) and not here.is_in_step:
            raise Misuse(
                f"agent {self.name!r} is durable in async tasks: make the task async, and await agent.run(...)"
            )
        if here is not None and self._schemas is not None:
            await self._schemas.build()
        await super().before_run(ctx)

    async def wrap_run(self, ctx: RunContext[AgentDepsT], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        """Have errors that no retry can mend end the handler's run for good."""
        outer = _RUN_ID.get()
        _RUN_ID.set(ctx.run_id)
        try:
            with replay_scope() if handler_here() is not None and outer is None else nullcontext():
                return await super().wrap_run(ctx, handler=handler)
        except Exception as error:
            if handler_here() is not None and is_non_retryable(error):
                final = PermanentError(str(error))
                final.__cause__ = failure_behind(error)
                mark(error, final)
            raise
        finally:
            _RUN_ID.set(outer)
            end_name((ctx.run_id or "").partition(" ")[2])

    async def wrap_model_request(
        self,
        ctx: RunContext[AgentDepsT],
        *,
        request_context: ModelRequestContext,
        handler: WrapModelRequestHandler,
    ) -> ModelResponse:
        """Count the usage of an agent that runs inside of a step. Else the step of each request reports it."""
        here = current_context()
        if here is None or not here.is_in_step:
            return await super().wrap_model_request(ctx, request_context=request_context, handler=handler)
        async with spending_on_failure():
            response = await super().wrap_model_request(ctx, request_context=request_context, handler=handler)
        await spend(cost_of(response, request_context.messages))
        return response

    async def _withdraw_unreturned_response(self, params: Any, response: ModelResponse | None) -> None:
        """Count the tokens of a broken stream. This hook is private there: without it, they are not counted."""
        if response is not None:
            note_broken_off(response)
        await super()._withdraw_unreturned_response(params, response)

    # Waits ---------------------------------------------------------------------------------------------------------

    async def durable_sleep(self, seconds: float) -> None:
        """Wait without holding anything."""
        ctx = handler_here()
        assert ctx is not None, "the agent runs in a task"
        note_step(steps_here(), name := next_name(f"{self.name}: wait"))
        await ctx.sleep(name, max(seconds, 0))

    def external_event_waiter(self) -> ExternalEventWaiter | None:
        """Return what waits for answers from outside."""
        ctx = handler_here()
        return None if ctx is None else OutsideAnswer(ctx)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[AgentDepsT], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Ask people about tools that need approval, as any run asks them."""
        here = handler_here()
        if here is None or not requests.approvals:
            return None
        return await ask_people(here, requests, self._approval_timeout, self._signers)


async def _now() -> datetime:
    return datetime.now(UTC)


def _read_clock(limit: LibraryLimit) -> datetime:
    return datetime.now(UTC) if (at_ms := limit.read_clock()) is None else _instant_of(at_ms)


def _instant_of(at_ms: int) -> datetime:
    return datetime.fromtimestamp(at_ms / 1_000, UTC)


async def _write(run: RunContext[Any], happening: AsyncIterable[AgentStreamEvent]) -> None:
    """Write what an agent does to the run's stream, in steps: what those have written does not come again."""
    async for event in happening:
        ctx = current_context()
        if not isinstance(ctx, Context):
            continue
        try:
            frame = events().dump_json(event)
        except ValueError as error:  # as for a lone surrogate; a retry would pay for the request again
            raise PermanentError(
                f"an event cannot be streamed: {error}", category="step_encode_error"
            ) from error
        if len(frame) > frame_bytes_max():
            call = getattr(event, "tool_call_id", None)
            frame = msgspec.json.encode(
                {"event_kind": event.event_kind, "tool_call_id": call, "omitted_bytes": len(frame)}
            )
        await ctx.stream(frame, type=FRAME_TYPE, content_type=JSON_CONTENT_TYPE)


async def ask_people(
    ctx: Context, requests: DeferredToolRequests, timeout: Duration | None, signers: Signers | None
) -> DeferredToolResults:
    """Have people decide about each call that needs it; they see the tool and its arguments."""

    async def ask(name: str, call: ToolCallPart) -> tuple[bool | ToolDenied, str]:
        about = {"tool": call.tool_name, "arguments": call.args_as_dict()}
        try:
            if (obstacle := _find_obstacle(name, about)) is not None:
                ctx.log.warning(f"{name!r} is denied without a question: {obstacle}")
                return ToolDenied(f"Nobody can approve this call: {obstacle}."), ""
            note_step(steps_here(), name)
            answer = await ctx.wait_for_signal(name, about=about, signers=signers, timeout=timeout)
        except SignalTimeout:
            return ToolDenied("Nobody has approved this in time."), ""
        finally:
            end_name(name)
        denied = ToolDenied(answer.reason) if answer.reason else ToolDenied()
        return answer.approved or denied, ", ".join(answer.sources)

    calls = requests.approvals
    names = [
        await take_name(f"approve {call.tool_name}", digest_input((call.tool_call_id, call.args)))
        for call in calls
    ]
    answers = dict(
        zip((call.tool_call_id for call in calls), await asyncio.gather(*map(ask, names, calls)), strict=True)
    )
    return requests.build_results(
        approvals={call_id: verdict for call_id, (verdict, _) in answers.items()},
        answered_by={call_id: people for call_id, (_, people) in answers.items() if people},
    )


def _find_obstacle(name: str, about: object) -> str | None:
    """Say why a call cannot be shown whole. People must not approve more than they see."""
    try:
        payload = encode_about(name, about)
    except PermanentError:
        return "its arguments are no valid JSON"
    if payload is not None and len(payload.data) > limits.SIGNAL_BYTES_MAX:
        return (
            f"its arguments have {len(payload.data)} bytes, and at most {limits.SIGNAL_BYTES_MAX} are shown"
        )
    return None


class OutsideAnswer(ExternalEventWaiter):
    """Waits for the holder of a token: `ff.signal(token, value)` answers, as does a POST to `/v1/signals`."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[JsonValue]], timeout: timedelta | None
    ) -> JsonValue:
        """Hand the token on, once, and wait for the answer unless there is one at once."""
        end_name(key := await take_name(name, digest_input(_RUN_ID.get())))
        callback = await self._ctx.callback(key, timeout=timeout)

        async def hand_on() -> JsonValue:
            return await ask(callback.token)

        note_step(steps_here(), f"{key}: ask")
        answer = await self._ctx.step(f"{key}: ask", hand_on)
        if answer is not None:
            return answer
        note_step(steps_here(), key)
        try:
            return (await callback.wait()).value
        except SignalTimeout:
            raise ExternalEventError(f"nobody has answered within {timeout}") from None
