"""`flowfabric describe`: everything about one run, why it is not running and what would let it."""

from __future__ import annotations

import shlex
import time
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.identify import resolve, short
from flowfabric.cli.options import Id
from flowfabric.contract.attempt import AttemptInfo, AttemptList
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.execution import (
    Blocker,
    ExecutionDescribe,
    ExecutionReadContext,
    ExecutionReadResult,
    ExecutionSnapshot,
    ResultCompleted,
)
from flowfabric.contract.ids import DEFAULT_NAMESPACE
from flowfabric.contract.limit import Held
from flowfabric.contract.limits import TIMESTAMP_MAX_MS
from flowfabric.contract.merged import parts_in
from flowfabric.contract.paging import pages
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import FLOW_LANE, called_by
from flowfabric.contract.states import BlockingReason, FailureClass, PublicState
from flowfabric.contract.step import Journal, StepInfo, StepList
from flowfabric.contract.suspension import WaitpointInfo, WaitpointList

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

STEPS_SHOWN: Final = 10


async def describe(session: Session, execution_id: Id) -> None:
    """Show everything about one run, and why it is not running if it is not."""
    from flowfabric.cli.flow_lines import show
    from flowfabric.cli.flow_tree import Members

    client = await session.client()
    whole = await resolve(client, execution_id)
    snapshot = await client.stores.execution.describe(ExecutionDescribe(execution_id=whole))
    if session.as_json:
        output.document(snapshot)
        return
    listed = pages(client.stores.attempt.list, AttemptList(execution_id=whole))
    attempts = tuple([each async for page in listed for each in page.attempts])
    facts = _facts(
        snapshot, traceback=_traceback(snapshot, attempts), payloads=await _payloads(client, snapshot)
    )
    facts = await _with_steps(client, snapshot, facts)
    output.fields([(name, value) for name, value in facts if value])
    if attempts:
        output.line("")
        _show_attempts(attempts)
    if snapshot.lane == FLOW_LANE:
        output.note(f"next: flowfabric workflow describe {short(whole)} shows its members")
    elif snapshot.child_count:
        called = Members(whole)
        await called.read_all(client)
        await called.explain(client)
        output.line("\ncalled")
        show(called, time.time_ns() // 1_000_000)


async def _payloads(client: Client, snapshot: ExecutionSnapshot) -> list[tuple[str, str]]:
    """Return the input and the result, each shortened if it is long, with the command that shows all of it."""
    name = short(snapshot.execution_id)
    reading = ExecutionReadContext(execution_id=snapshot.execution_id, in_parts=True)
    found: list[tuple[str, str]] = []
    if snapshot.lane != FLOW_LANE:  # a workflow's input is internal
        payload_in = (await client.stores.execution.read_context(reading)).input
        whole = f"flowfabric admin execution read-context --execution-id {name}"
        found.append(("input", _excerpt(payload_in, whole)))
    if snapshot.public_state is PublicState.COMPLETED:
        end = await client.stores.execution.read_result(
            ExecutionReadResult(execution_id=snapshot.execution_id, in_parts=True)
        )
        if isinstance(end, ResultCompleted) and end.result is not None:
            whole = f"flowfabric wait {name}"
            found.append(("result", _excerpt(end.result, whole)))
    return found


def _excerpt(payload: Payload, whole: str) -> str:
    """Show a payload in a few lines, or say how many results of others it is made of."""
    merged = parts_in(payload)
    if merged is not None:
        return (
            f"has {len(merged.parts):,} results of others, which are too large to show: `{whole}` reads them"
        )
    return output.excerpt(payload.data, payload.content_type, whole)


def _traceback(snapshot: ExecutionSnapshot, attempts: tuple[AttemptInfo, ...]) -> str:
    """Return the traceback of the latest failure, or say where it is when the worker did not report it."""
    from flowfabric.worker.errors import PAYLOAD_DECODE_ERROR, RESULT_ENCODE_ERROR

    if snapshot.public_state is PublicState.COMPLETED:
        return ""  # it was tried again since
    if snapshot.failure is not None and snapshot.failure.traceback:
        return snapshot.failure.traceback.rstrip()
    failed = [attempt for attempt in attempts if attempt.failure is not None]
    if not failed or failed[-1].failure is None:
        return ""
    failure = failed[-1].failure
    if failure.failure_class is FailureClass.TIMEOUT or failure.category in (
        PAYLOAD_DECODE_ERROR,
        RESULT_ENCODE_ERROR,
    ):
        return ""
    return f"in the log of {failed[-1].worker_instance}"


def _facts(
    snapshot: ExecutionSnapshot, *, traceback: str, payloads: list[tuple[str, str]]
) -> list[tuple[str, str]]:
    now_ms = time.time_ns() // 1_000_000
    vector, failure = snapshot.state_vector, snapshot.failure
    is_flow = snapshot.lane == FLOW_LANE
    unknown = "" if snapshot.kind_known or is_flow else "  (announced by no worker when it was created)"
    return [
        ("id", snapshot.execution_id),
        ("workflow" if is_flow else "task", snapshot.kind + unknown),
        ("state", f"{snapshot.public_state.value}  ({vector.lifecycle_phase}, {vector.attempt_state})"),
        *_why(snapshot, now_ms),
        ("failure", f"{failure.failure_class}/{failure.category}: {failure.message}" if failure else ""),
        ("traceback", traceback),
        ("cancelled", _cancel_text(snapshot)),
        ("undone", _undo_text(snapshot)),
        ("progress", _progress(snapshot, now_ms)),
        *payloads,
        ("queue", "" if is_flow else f"{snapshot.lane}  (priority {snapshot.priority})"),
        ("turns of", _turns(snapshot)),
        ("namespace", "" if snapshot.namespace == "default" else snapshot.namespace),
        ("requires", ", ".join(snapshot.required_capabilities)),
        ("tags", ", ".join(f"{key}={value}" for key, value in sorted(snapshot.tags.items()))),
        ("key", snapshot.idempotency_key or ""),
        ("creator", snapshot.creator),
        ("created", _at(snapshot.created_at_ms, now_ms)),
        ("started", _at(snapshot.started_at_ms, now_ms)),
        ("ended", _at(snapshot.completed_at_ms, now_ms)),
        ("not before", output.name_hold(snapshot.not_before_ms) or _at(snapshot.not_before_ms, now_ms)),
        ("deadline", _at(snapshot.deadline_at_ms, now_ms)),
        ("kept until", _kept_until(snapshot.retention_due_at_ms, now_ms)),
        ("worker", _holder(snapshot, now_ms)),
        ("counts", f"{snapshot.replay_count} reruns" if is_flow else _counts(snapshot)),
        ("policy", _policy(snapshot)),
    ]


def _undo_text(snapshot: ExecutionSnapshot) -> str:
    """Say how far it is undone what a run did that has failed, and what helps."""
    undoing = snapshot.undoing
    if undoing is None:
        return ""
    if undoing.execution_id is None:
        return "not yet"
    name = short(undoing.execution_id)
    if undoing.failure is not None:
        return f"in part: {undoing.failure.message}; flowfabric rerun {name} tries the rest again"
    return f"{undoing.public_state.value}  (by {name})"


def _turns(snapshot: ExecutionSnapshot) -> str:
    weight = "" if snapshot.weight in (None, 1) else f"  (weight {snapshot.weight:g})"
    return f"{snapshot.fairness_key}{weight}" if snapshot.fairness_key is not None else ""


def _why(snapshot: ExecutionSnapshot, now_ms: int) -> list[tuple[str, str]]:
    waiting = snapshot.waiting
    if waiting is None:
        return []
    until = f" ({output.ago(waiting.until_ms, now_ms)})" if waiting.until_ms is not None else ""
    missing = f" Missing: {', '.join(waiting.missing_capabilities)}." if waiting.missing_capabilities else ""
    tenant = "" if snapshot.namespace == DEFAULT_NAMESPACE else f" --namespace {snapshot.namespace}"
    options = tenant
    if missing:
        options += f" --capability {' --capability '.join(snapshot.required_capabilities)}"
    steps = {
        "no_capable_worker": f"start a worker that runs {snapshot.kind} in queue {snapshot.lane}"
        + (f" with{options}" if options else ""),
        "workers_busy": f"wait, or start more workers; `flowfabric workers list{tenant}` shows what they hold",
        "lane_paused": f"flowfabric queue resume {snapshot.lane}",
        "lane_disabled": f"flowfabric queue resume {snapshot.lane}",
        "blocked": f"flowfabric admin execution unblock --execution-id {snapshot.execution_id[-36:][:8]}",
        "delayed": "wait",
        "retry_backoff": "wait: it is tried again by itself",
        "granted": "wait for the worker that was granted it, or for the grant to run out",
        "waiting_children": "wait for what it depends on",
        "reclaim_grace": "wait: another worker can claim it after the grace",
    }
    step = (
        "; ".join(dict.fromkeys(at_limit(held, tenant) for held in waiting.limits)) or steps[waiting.reason]
    )
    if waiting.blocker is not None:
        step = _for_blocker(waiting.blocker)
    return [("waits", f"{waiting.message}{until}{missing}"), ("what helps", step)]


def _for_blocker(blocker: Blocker) -> str:
    """Return what helps a run that others keep waiting."""
    match blocker.reason:
        case "no_capable_worker":
            return f"start {blocker.message.removeprefix('for ')}"
        case "lane_paused" | "lane_disabled":
            return f"flowfabric queue resume {blocker.lane}"
        case _:
            return f"`flowfabric describe {short(blocker.execution_id)}` shows it"


def at_limit(held: Held, tenant: str) -> str:
    """Return what helps at a limit; `tenant` is the option that names its namespace."""
    change = f"flowfabric {held.concept} change {held.name}"
    match held.reason.value:
        case "quota_full":
            having = ", ".join(holder[-36:][:8] for holder in held.holders)
            wait = f"wait for {'one of ' if len(held.holders) > 1 else ''}{having}, or " if having else ""
            return f"{wait}`{change} --max-running N{tenant}`"
        case "rate_limited" if held.maximum or held.until_ms is None:
            return f"wait, or `{change} --rate N/m{tenant}`"
        case "rate_limited":
            return f"wait, or `flowfabric quota pause {held.name} 0s{tenant}`"
        case "budget_exhausted":
            wait = ", or wait until it resets" if held.until_ms is not None else ""
            wait = ", or wait for reservations to end" if held.reserved else wait
            return f"`{change} --hard {held.dimension}=N{tenant}`{wait}"
        case _:
            limit = "--max-running N" if held.concept == "quota" else "--hard DIMENSION=N"
            return f"`flowfabric {held.concept} create {held.name} {limit}{tenant}`"


def _cancel_text(snapshot: ExecutionSnapshot) -> str:
    if snapshot.cancelled_by is None:
        return ""
    return f"by {snapshot.cancelled_by}" + (f": {snapshot.cancel_reason}" if snapshot.cancel_reason else "")


def _progress(snapshot: ExecutionSnapshot, now_ms: int) -> str:
    progress = snapshot.progress
    if progress is None:
        return ""
    return f"{output.progress_text(progress)}  ({output.ago(progress.at_ms, now_ms)})"


def _at(ms: int | None, now_ms: int) -> str:
    return "" if ms is None else f"{output.instant(ms)}  ({output.ago(ms, now_ms)})"


def _kept_until(ms: int | None, now_ms: int) -> str:
    return "after the end of its workflow or caller" if ms == TIMESTAMP_MAX_MS else _at(ms, now_ms)


def _holder(snapshot: ExecutionSnapshot, now_ms: int) -> str:
    lease = snapshot.current_lease
    if lease is None:
        return ""
    return f"{lease.worker_instance}  (lease {lease.lease_epoch}, runs out {output.ago(lease.expires_at_ms, now_ms)})"


def _counts(snapshot: ExecutionSnapshot) -> str:
    return (
        f"{snapshot.total_attempt_count} attempts, {snapshot.retry_count} retries, "
        f"{snapshot.reclaim_count} recoveries, {snapshot.replay_count} reruns"
    )


def _policy(snapshot: ExecutionSnapshot) -> str:
    text = msgspec.json.encode(snapshot.policy).decode()
    return "" if text == "{}" else text


def _show_attempts(attempts: tuple[AttemptInfo, ...]) -> None:
    output.table(
        ("ATTEMPT", "TYPE", "STATE", "STARTED", "TOOK", "WORKER", "FAILURE"),
        [
            (
                str(attempt.attempt_index + 1),
                attempt.attempt_type.value,
                attempt.state.value,
                output.instant(attempt.started_at_ms),
                "-"
                if attempt.ended_at_ms is None
                else output.duration(max(0, attempt.ended_at_ms - attempt.started_at_ms)),
                attempt.worker_instance,
                "-"
                if attempt.failure is None
                else f"{attempt.failure.category}: {attempt.failure.message}"[:80],
            )
            for attempt in attempts
        ],
        empty="",
    )


# Steps and waits -------------------------------------------------------------------------------------------------


async def _with_steps(
    client: Client, snapshot: ExecutionSnapshot, facts: list[tuple[str, str]]
) -> list[tuple[str, str]]:
    """Return the names and values of `describe`, with what the run keeps and, if it is suspended, waits for."""
    if snapshot.current_attempt is None:
        return facts
    is_suspended = snapshot.public_state is PublicState.SUSPENDED
    try:
        journal = await client.stores.step.list(StepList(execution_id=snapshot.execution_id))
    except FlowFabricError:
        if is_suspended:
            raise
        return facts  # a server of before there were steps
    found = facts
    beside: list[tuple[str, str]] = []
    says_all = snapshot.waiting is not None and snapshot.waiting.reason in ("waiting_children", "delayed")
    if is_suspended and not says_all:
        found = [fact for fact in facts if fact[0] not in ("waits", "what helps")]
        page = await client.stores.suspension.list_waitpoints(
            WaitpointList(execution_id=snapshot.execution_id)
        )
        beside = _waits(snapshot, journal, page.awaited)
    early = [each for each in journal.waitpoints if each.is_early]
    if early:
        beside.append(("told early", ", ".join(f"{each.key} ({each.signals:,})" for each in early)))
    steps = tuple(step for step in journal.steps if not step.is_note)
    if steps:
        beside.append(("finished", _steps(steps, journal)))
    after = [name for name, _ in found].index("state") + 1
    return [*found[:after], *beside, *found[after:]]


def _waits(
    snapshot: ExecutionSnapshot, journal: Journal, awaited: tuple[str, ...] | None
) -> list[tuple[str, str]]:
    now_ms = time.time_ns() // 1_000_000
    over = {step.name for step in journal.steps}
    open_ones = [
        each
        for each in journal.waitpoints
        if not each.is_early
        and each.key not in over
        and (not awaited or each.key in awaited)
        and (each.expires_at_ms is None or each.expires_at_ms > now_ms)
    ]
    name = short(snapshot.execution_id)
    facts = [("waits", "\n".join(_waitpoint(each, now_ms) for each in open_ones) or "an operator")]
    asks = snapshot.state_vector.blocking_reason is BlockingReason.WAITING_FOR_APPROVAL
    signalled = next(
        (each.key for each in open_ones if each.expires_at_ms is None and called_by(each.key) is None), None
    )
    if any(each.digest for each in open_ones) or (asks and open_ones):
        facts.append(("what helps", f"flowfabric approve {name}, or reject {name}"))
    elif signalled is not None:
        facts.append(("what helps", f"flowfabric signal {name} {shlex.quote(signalled)}"))
    elif not open_ones:
        facts.append(("what helps", f"flowfabric admin suspension resume --execution-id {name}"))
    return facts


def _waitpoint(waitpoint: WaitpointInfo, now_ms: int) -> str:
    call = called_by(waitpoint.key)
    subject = waitpoint.key if call is None else f"{call}, which it has called"
    text = f"{subject}, since {output.ago(waitpoint.created_at_ms, now_ms)}"
    if waitpoint.expires_at_ms is not None:
        text += f", ends {output.ago(waitpoint.expires_at_ms, now_ms)}"
    return text + (f", signals so far: {waitpoint.signals}" if waitpoint.signals else "")


def _steps(steps: tuple[StepInfo, ...], journal: Journal) -> str:
    """Name the latest steps in the order in which they finished."""
    approvals = {each.key for each in journal.waitpoints if each.digest}

    def outcome(step: StepInfo) -> str:
        if step.outcome != "timed_out":
            return " (failed)" if step.outcome == "failed" else ""
        # The journal does not tell a sleep from a wait for a signal.
        return " (timed out)" if step.started_at_ms or step.name in approvals else " (time passed)"

    shown = [step.name + outcome(step) for step in steps[-STEPS_SHOWN:]]
    more = len(steps) - len(shown)
    return (f"{more:,} more, then " if more else "") + ", ".join(shown)
