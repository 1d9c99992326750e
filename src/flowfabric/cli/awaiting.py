"""`flowfabric tail` and `wait`: following work to its end.

A command that waits for work exits with 1 when the work ends without a result.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.exits import WorkFailed
from flowfabric.cli.identify import resolve, short
from flowfabric.cli.options import Id, Timeout, milliseconds, option
from flowfabric.cli.reading import JSON_TYPE
from flowfabric.contract import limits
from flowfabric.contract.attempt import AttemptReadLog
from flowfabric.contract.errors import ExecutionNotTerminal, FlowFabricError, Misuse
from flowfabric.contract.execution import (
    ExecutionDescribe,
    ExecutionReadInfo,
    ExecutionReadResult,
    ExecutionSnapshot,
    ResultCancelled,
    ResultCompleted,
    ResultExpired,
    ResultFailed,
    ResultSkipped,
    ResultUnion,
)
from flowfabric.contract.flow import FlowDescribe
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.states import BlockingReason, PublicState
from flowfabric.contract.stream import ATTEMPT_STARTED
from flowfabric.contract.transient import TRANSIENT
from flowfabric.deadlines import within

if TYPE_CHECKING:
    from flowfabric.client.facade import Client
    from flowfabric.client.run import RunFrame


ANSWERED_TOO_SOON_S: Final = 0.05
ANSWER_WITHIN_S: Final = 5.0
"""How long a command waits for an optional answer, such as the last one after its time limit."""
LOOK_EVERY_S: Final = 1.0
LINE_EVERY_S: Final = 5.0
"""Where lines stay, as in a log, there is one no more often than this."""


async def tail(
    session: Session,
    execution_id: Id,
    start: Annotated[
        str | None, option("--from CURSOR", "Go on after this frame; --json shows each frame's cursor.")
    ] = None,
    no_follow: Annotated[
        bool, option("--no-follow", "Show what there is now and do not wait for more.")
    ] = False,
) -> int | None:
    """Show the output of a run and of all that it has called live, over all attempts, until it ends.

    Exits with 1 when the work ends without a result.
    """
    client = await session.client()
    whole = await resolve(client, execution_id)
    await follow(session, client, whole, start, waits=not no_follow)
    if no_follow:
        return None
    return await finish(session, client, whole, None, quiet=True)


async def logs(
    session: Session,
    execution_id: Id,
    attempt: Annotated[
        int | None,
        option(
            "--attempt N",
            "The first is 1. Default: the latest of this run and of each task that it has called.",
        ),
    ] = None,
    follow: Annotated[bool, option("--follow -f", "Go on with new lines until the run ends.")] = False,
) -> None:
    """Show what a task, and those that it has called, logged with `ctx.log`, and printed."""
    if follow and attempt is not None:
        raise Misuse(
            "--follow shows new lines, and --attempt those of one attempt", next="leave one of them out"
        )
    client = await session.client()
    whole = await resolve(client, execution_id)
    if follow or (attempt is None and not session.as_json):
        await _show_lines(session, client, whole, follow=follow)
        return
    if attempt is None:
        info = await client.stores.execution.read_info(ExecutionReadInfo(execution_id=whole))
        attempt = (info.current_attempt_index or 0) + 1
    found = await client.stores.attempt.read_log(
        AttemptReadLog(execution_id=whole, attempt_index=max(0, attempt - 1))
    )
    if session.as_json:
        output.document(found)
        return
    for line in found.lines:
        output.line(f"{output.instant(line.at_ms)}  {line.level:<8}  {output.printable(line.text)}")
    if not found.lines:
        output.note(f"attempt {max(1, attempt)} of {short(whole)} has logged and printed nothing")


async def _show_lines(session: Session, client: Client, execution_id: ExecutionId, *, follow: bool) -> None:
    """Show the lines of a run and of what it has called, and where a new attempt begins."""
    attempts: dict[str, int] = {}
    async with aclosing(client.run(execution_id).log(follow=follow, latest=True)) as lines:
        async for line in lines:
            if session.as_json:
                output.document(line)
                continue
            task = output.printable(f"{line.task}: ") if line.task else ""
            if line.attempt_index > attempts.get(line.execution_id, line.attempt_index):
                output.note(output.apply_style(f"-- {task}attempt {line.attempt_index + 1} --", "dim"))
            attempts[line.execution_id] = line.attempt_index
            output.line(f"{output.instant(line.at_ms)}  {line.level:<8}  {task}{output.printable(line.text)}")
    if not attempts and not session.as_json:
        output.note(f"{short(execution_id)} has logged and printed nothing")


async def wait(session: Session, execution_id: Id, timeout: Timeout = None) -> int | None:
    """Wait for a run's end and print its result. Exits with 1 when it ends without one."""
    client = await session.client()
    return await finish(session, client, await resolve(client, execution_id), timeout)


# Following and waiting ----------------------------------------------------------------------------------------------


async def follow(
    session: Session,
    client: Client,
    execution_id: ExecutionId,
    start: str | None,
    *,
    waits: bool = True,
    timeout: str | None = None,
) -> None:
    from flowfabric.client.errors import ResultTimeout

    limit_s = None if timeout is None else milliseconds(timeout, "--timeout") / 1_000
    last = start
    try:
        async with (
            showing_progress(session, client, execution_id) if waits else nullcontext(),
            within(limit_s),
            aclosing(
                client.run(execution_id).stream(start=start, follow=waits, markers=True, called=True)
            ) as frames,
        ):
            async for frame in frames:
                _show_frame(session, frame)
                last = frame.cursor
    except TimeoutError as error:
        raise ResultTimeout(f"it has not ended within {timeout}", execution_id=execution_id) from error
    except TRANSIENT as error:
        if last is not None:
            error.details["next"] = (
                f"`flowfabric tail {short(execution_id)} --from {last}` goes on from here when it is back"
            )
        raise


def _show_frame(session: Session, frame: RunFrame) -> None:
    if session.as_json:
        output.document(_frame_document(frame))
        return
    if frame.after_gap:
        output.note("... frames before this were removed by retention ...")
    task = output.printable(f"{frame.task}: ") if frame.task else ""
    if frame.frame_type == ATTEMPT_STARTED:
        if frame.attempt_index > 0:
            output.note(output.apply_style(f"-- {task}attempt {frame.attempt_index + 1} --", "dim"))
        return
    text = output.printable(output.value_text(frame.payload.data, frame.payload.content_type))
    output.line(task + text)


def _frame_document(frame: RunFrame) -> dict[str, Any]:
    shown: dict[str, Any] = {
        "cursor": frame.cursor,
        "attempt_index": frame.attempt_index,
        "sequence": frame.sequence,
        "frame_type": frame.frame_type,
        "mode": frame.mode,
        "at_ms": frame.at_ms,
        "after_gap": frame.after_gap,
        "execution_id": frame.execution_id,
        "task": frame.task,
    }
    if frame.payload.content_type == JSON_TYPE:
        shown["payload"] = msgspec.Raw(frame.payload.data)
    else:
        shown["payload_base64"] = frame.payload.data
        shown["content_type"] = frame.payload.content_type
    return shown


async def finish(
    session: Session, client: Client, execution_id: ExecutionId, timeout: str | None, *, quiet: bool = False
) -> int:
    """Wait for the end and show it; `quiet` shows only an end without a result."""
    from flowfabric.client.failure_cause import MEMBER_FAILED, explain_failure
    from flowfabric.contract import wire
    from flowfabric.contract.operations import OPERATIONS

    async with showing_progress(session, client, execution_id):
        end = await _end(client, execution_id, timeout)
    if session.as_json and not quiet:
        output.document(wire.encode_reply(OPERATIONS["execution.read_result"], end))
    if isinstance(end, ResultCompleted):
        if not (quiet or session.as_json) and end.result is not None:
            output.payload(end.result.data, end.result.content_type)
        return 0
    if isinstance(end, ResultFailed) and end.category == MEMBER_FAILED:
        end = await explain_failure(client.stores, execution_id, end)
    raise _as_error(end)


async def _end(client: Client, execution_id: ExecutionId, timeout: str | None) -> ResultUnion:
    """Wait for the end, with a time limit also while a server that has answered is away."""
    from flowfabric.client.errors import ResultTimeout
    from flowfabric.client.merged_results import read_result

    loop = asyncio.get_running_loop()
    until = None if timeout is None else loop.time() + milliseconds(timeout, "--timeout") / 1_000
    # The first look does not wait: it finds out whether anybody answers.
    wait_ms = 0
    while True:
        begun = loop.time()
        command = ExecutionReadResult(execution_id=execution_id, wait_ms=wait_ms)
        try:
            async with within(None if until is None else until + ANSWER_WITHIN_S - begun):
                return await read_result(client.stores, command)
        except ExecutionNotTerminal as error:
            if until is not None and loop.time() >= until:
                raise ResultTimeout(
                    f"it has not ended within {timeout}", execution_id=execution_id
                ) from error
        except TimeoutError as error:
            raise ResultTimeout(
                f"nobody could say within {timeout} that it has ended", execution_id=execution_id
            ) from error
        except TRANSIENT as error:
            if wait_ms == 0:
                raise
            if until is None:
                error.details["next"] = (
                    f"`flowfabric wait {short(execution_id)}` waits again when it is back; "
                    "with --timeout it goes on so long by itself"
                )
                raise
        if wait_ms > 0 and loop.time() - begun < ANSWERED_TOO_SOON_S:
            # A wait that the other side cut short must not become a busy loop.
            await asyncio.sleep(ANSWERED_TOO_SOON_S)
        left_ms = limits.WAIT_MAX_MS if until is None else max(0, round((until - loop.time()) * 1_000))
        wait_ms = min(left_ms, limits.WAIT_MAX_MS)


def _as_error(end: ResultUnion) -> Exception:
    from flowfabric.client.errors import TaskCancelled, TaskExpired, TaskFailed, TaskSkipped

    name = short(end.execution_id)
    match end:
        case ResultFailed():
            return TaskFailed(
                f"{name} failed: {end.message or end.category}",
                execution_id=end.execution_id,
                failure_class=end.failure_class.value,
                category=end.category,
            )
        case ResultCancelled():
            return TaskCancelled(
                f"{name} was cancelled by {end.cancelled_by}" + (f": {end.reason}" if end.reason else ""),
                execution_id=end.execution_id,
            )
        case ResultExpired():
            return TaskExpired(f"{name} ran out of time ({end.reason})", execution_id=end.execution_id)
        case ResultSkipped():
            return TaskSkipped(f"{name} was skipped", execution_id=end.execution_id)
        case _:
            return WorkFailed(f"{name} ended without a result")


@asynccontextmanager
async def showing_progress(
    session: Session, client: Client, execution_id: ExecutionId
) -> AsyncGenerator[None]:
    """Show progress, or what the work waits for, while the block waits for its end; not with --json.

    No event reports progress, so it polls.
    """
    if session.as_json:
        yield
        return

    watching = asyncio.create_task(_watch(client, execution_id))
    try:
        yield
    finally:
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)
        output.clear_status()


async def _watch(client: Client, execution_id: ExecutionId) -> None:
    loop = asyncio.get_running_loop()
    shown, shown_at = "", -LINE_EVERY_S
    while True:
        await asyncio.sleep(LOOK_EVERY_S)
        with suppress(FlowFabricError):  # the wait for the end reports it
            snapshot = await client.stores.execution.describe(ExecutionDescribe(execution_id=execution_id))
            text = await _members(client, execution_id) if snapshot.lane == FLOW_LANE else _describe(snapshot)
            stays = output.status_stays()
            if text and (not stays or (text != shown and loop.time() >= shown_at + LINE_EVERY_S)):
                output.status(text)
                shown, shown_at = text, loop.time()


async def _members(client: Client, flow_id: ExecutionId) -> str:
    from flowfabric.cli.flow_lines import counts_text

    flow = await client.stores.flow.describe(FlowDescribe(flow_id=flow_id))
    return f"members: {counts_text(flow.counts)}" if flow.counts else ""


def _describe(snapshot: ExecutionSnapshot) -> str:
    if snapshot.public_state is PublicState.SUSPENDED:
        name, blocking = short(snapshot.execution_id), snapshot.state_vector.blocking_reason
        if blocking is BlockingReason.WAITING_FOR_APPROVAL:
            return f"it waits for a person: `flowfabric approve {name}`, or reject"
        is_blocked = (
            snapshot.waiting is not None and snapshot.waiting.reason == "blocked"
        )  # time alone will not help
        if blocking is BlockingReason.WAITING_FOR_SIGNAL and is_blocked:
            return f"it waits for a signal: `flowfabric describe {name}` names it"
    elif snapshot.progress is not None and (text := output.progress_text(snapshot.progress)):
        return text
    if snapshot.waiting is None:
        return ""
    shown = snapshot.waiting.message
    return shown if shown.startswith("it waits") else f"it waits: {shown}"
