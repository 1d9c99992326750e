"""Rules of schedules: setting, pausing and looking at them, and how a run of theirs begins.

A run is created first, held, under an id that follows from the schedule and the instant. In one decision it then begins
and the schedule moves on. So each instant has one run, however many processes are at it or die in between. A held run
that nothing begins expires after an hour, and is revived if its instant or its trigger comes again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from itertools import islice
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract import ids, limits
from flowfabric.contract.creating import deadline_ms
from flowfabric.contract.documents import DocumentKey, DocumentKind
from flowfabric.contract.errors import (
    ExecutionNotFound,
    Forbidden,
    ScheduleBusy,
    ScheduleLimitExceeded,
    ScheduleNotFound,
)
from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.field_types import plain
from flowfabric.contract.flow_graph import member_id
from flowfabric.contract.ids import ExecutionId, Kind
from flowfabric.contract.manifest import Scope
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import pack_uuid, unpack_id
from flowfabric.contract.schedule import (
    AT_TAG,
    NAME_TAG,
    NO_INPUT,
    CatchUp,
    Overlap,
    ScheduleDefinition,
    ScheduleInfo,
    ScheduleList,
    SchedulePage,
    SchedulePause,
    SchedulePublish,
    ScheduleResume,
    ScheduleRun,
    ScheduleSet,
    ScheduleSnapshot,
    ScheduleStands,
    ScheduleTrigger,
    carrier_id,
)
from flowfabric.contract.states import ELIGIBLE, AttemptState, TerminalOutcome
from flowfabric.contract.timetable import time_zone, timetable
from flowfabric.rules import ordered_names, transitions
from flowfabric.rules.carrying import PLAN_KEY, hide, keep, live_runs, plan_of, runs_of
from flowfabric.rules.rerunning import rerun
from flowfabric.rules.settling import cancel
from flowfabric.rules.timing import LastRun, Pause, Plan, next_start, take_in
from flowfabric.rules.view import Subject, View

INPUT_KEY: Final[DocumentKey] = (DocumentKind.SCHEDULED, "")
_PAYLOAD: Final = msgspec.msgpack.Decoder(Payload)
_SAID: Final = ScheduleDefinition.__struct_fields__


class PendingRun(msgspec.Struct, frozen=True):
    """A run that is to begin, once it has been created."""

    at_ms: int
    create: ExecutionCreate


def _the(view: View, execution_id: ExecutionId) -> tuple[Subject, Plan]:
    carrier = view.get(execution_id)
    plan = plan_of(view, carrier)
    if carrier is None or plan is None:
        raise ScheduleNotFound
    return carrier, plan


# Setting ------------------------------------------------------------------------------------------------------------


def put(
    view: View, registry_id: ExecutionId, command: ScheduleSet, published: SchedulePublish | None = None
) -> ScheduleStands:
    """Create a schedule, or change what it says; it stays paused if it was.

    A schedule that is `published` takes the place of the one that its task has under another name.

    Refuses: `execution_not_found` while one of its executions has not been created.
    """
    now_ms = view.now_ms
    carrier = view.get(carrier_id(registry_id, command.name))
    registry = view.get(registry_id)
    if carrier is None or registry is None:
        raise ExecutionNotFound
    says = ScheduleDefinition(**{name: getattr(command, name) for name in _SAID})
    plan = plan_of(view, carrier)
    others = _other_names(view, registry, command, published) if published is not None else []
    # Earlier versions stored a schedule named by a member of an enum as `Task.REPORT`.
    formatted = f"{command.name}"
    if formatted != command.name and plan_of(view, view.get(carrier_id(registry_id, formatted))):
        others.append(formatted)
    for other in others:
        plan = plan or _take_over(view, registry, carrier, plain(command.name), other)
        delete(view, registry_id, other)
    if plan is None:
        if ordered_names.count(view, registry) >= limits.SCHEDULES_MAX:
            raise ScheduleLimitExceeded(limit=limits.SCHEDULES_MAX)
        hide(view, registry)
        ordered_names.add(view, registry, plain(command.name))
        plan = Plan(
            says=says, after_ms=now_ms, created_at_ms=now_ms, changed_at_ms=now_ms, set_by=command.actor
        )
        status = "created"
    elif plan.says == says and _input(view, carrier) == command.input:
        return ScheduleStands(status="unchanged", schedule=info(view, carrier, plan))
    elif not command.may_change:
        raise Forbidden("changing a schedule that exists takes operate", scope=Scope.OPERATE.value)
    else:
        if plan.times != timetable(says.expression, says.timezone):
            _forget_queue(view, carrier, plan)
            plan = replace(plan, after_ms=now_ms, queue=())
        plan = replace(plan, says=says, changed_at_ms=now_ms, set_by=command.actor, problem="")
        status = "changed"
    carrier.store(INPUT_KEY, msgspec.msgpack.encode(command.input))
    keep(view, carrier, plan)
    return ScheduleStands(status=status, schedule=info(view, carrier, plan))


def _other_names(
    view: View, registry: Subject, command: ScheduleSet, published: SchedulePublish
) -> list[str]:
    """Return the schedules that other versions of the code have published for the same task, and note its renaming.

    Former code knows nothing of the later name, so the registry links the names for as long as the task has both.
    """
    name = command.name
    names = [former for former, kind in published.renamed.items() if kind == command.kind]
    if _read_former_names(view, registry, name) != names:
        registry.store(_former_key(name), " ".join(names).encode())
    for former in names:
        if view.document(registry, _later_key(former)) != name.encode():
            registry.store(_later_key(former), name.encode())
    later = Kind((view.document(registry, _later_key(name)) or b"").decode())
    # If this code has a task of the later name, the former name is another task's now.
    if later and later not in published.kinds and name in _read_former_names(view, registry, later):
        names.append(later)
    return select_published(view, registry.id, names)


def _read_former_names(view: View, registry: Subject, name: str) -> list[str]:
    return (view.document(registry, _former_key(name)) or b"").decode().split()


def _former_key(name: str) -> DocumentKey:
    return DocumentKind.SCHEDULE, f"before {name}"


def _later_key(name: str) -> DocumentKey:
    return DocumentKind.SCHEDULE, f"after {name}"


def _take_over(view: View, registry: Subject, carrier: Subject, name: str, other: str) -> Plan:
    """Move a renamed task's schedule to another carrier, in one decision: no instant gets two runs, or none."""
    former, plan = _the(view, carrier_id(registry.id, other))
    for run in live_runs(view, former, plan):
        run.relate(schedule=carrier.id)
    ordered_names.add(view, registry, name)
    return plan


def _input(view: View, carrier: Subject) -> Payload:
    document = view.document(carrier, INPUT_KEY)
    return _PAYLOAD.decode(document) if document is not None else NO_INPUT


def select_published(view: View, registry_id: ExecutionId, names: Sequence[str]) -> list[str]:
    """Return those of these schedules that come from an app's code."""
    carriers = {name: carrier_id(registry_id, name) for name in names}
    view.look(carriers.values())
    plans = {name: plan_of(view, view.get(carrier)) for name, carrier in carriers.items()}
    return [name for name, plan in plans.items() if plan is not None and plan.says.publisher]


def delete(view: View, registry_id: ExecutionId, name: str) -> bool:
    """Remove a schedule; say whether there was one."""
    carrier = view.get(carrier_id(registry_id, name))
    plan = plan_of(view, carrier)
    if carrier is None or plan is None:
        return False
    _forget_queue(view, carrier, plan)
    carrier.remove(PLAN_KEY)
    carrier.remove(INPUT_KEY)
    carrier.set(settle_at_ms=None, retention_due_at_ms=view.now_ms)
    ordered_names.remove(view, view.the(registry_id), name)
    return True


def pause(view: View, execution_id: ExecutionId, command: SchedulePause) -> ScheduleInfo:
    """Start no further runs."""
    carrier, plan = _the(view, execution_id)
    if plan.pause is None:
        plan = _take_in(view, carrier, plan)
        plan = replace(plan, pause=Pause(at_ms=view.now_ms, actor=command.actor, reason=command.reason))
        keep(view, carrier, plan)
    return info(view, carrier, plan)


def resume(view: View, execution_id: ExecutionId, command: ScheduleResume) -> ScheduleInfo:
    """Start runs again, and decide about the instants that have passed meanwhile."""
    carrier, plan = _the(view, execution_id)
    if plan.pause is not None:
        plan = _take_in(view, carrier, replace(plan, pause=None), command.catch_up)
        keep(view, carrier, plan)
    return info(view, carrier, plan)


# Running ------------------------------------------------------------------------------------------------------------


def look(view: View, carriers: Sequence[ExecutionId]) -> dict[ExecutionId, PendingRun]:
    """Decide about the instants that have come; return the runs that are to begin, unless somebody is at it."""
    _look_ahead(view, carriers)
    found = {carrier: _look_at(view, carrier) for carrier in carriers}
    return {carrier: held for carrier, held in found.items() if held is not None}


def _look_ahead(view: View, carriers: Iterable[ExecutionId]) -> None:
    """Have everything loaded together that is looked at for each of these."""
    view.look(carriers)
    found = [
        (carrier, plan_of(view, carrier)) for each in carriers if (carrier := view.get(each)) is not None
    ]
    view.look([each for carrier, plan in found if plan is not None for each in runs_of(carrier, plan)])


def _look_at(view: View, execution_id: ExecutionId) -> PendingRun | None:
    carrier = view.get(execution_id)
    if carrier is None:
        return None
    plan = plan_of(view, carrier)
    if plan is None:
        carrier.set(settle_at_ms=None)
        return None
    due_ms = carrier.record.settle_at_ms
    if due_ms is None or due_ms > view.now_ms:
        return None
    return _go_on(view, carrier, _take_in(view, carrier, plan))


def _go_on(view: View, carrier: Subject, plan: Plan) -> PendingRun | None:
    """Write a schedule, and return its next run that is to begin now; others leave it alone for a while."""
    keep(view, carrier, plan)
    at_ms = next_start(plan, is_busy=bool(live_runs(view, carrier, plan)))
    if at_ms is None:
        return None
    carrier.set(settle_at_ms=view.now_ms + limits.SCHEDULE_STARTED_WITHIN_MS)
    return _prepare_run(view, carrier, plan, at_ms, str(at_ms))


def _take_in(view: View, carrier: Subject, plan: Plan, catch_up: CatchUp | None = None) -> Plan:
    """Decide about the instants that have come."""
    taken = take_in(plan, view.now_ms, is_busy=bool(live_runs(view, carrier, plan)), catch_up=catch_up)
    if taken.queue[:1] != plan.queue[:1]:
        _forget_queue(view, carrier, plan)
    return taken


def _prepare_run(
    view: View, carrier: Subject, plan: Plan, at_ms: int, key: str, actor: str = ""
) -> PendingRun:
    says = plan.says
    at = datetime.fromtimestamp(at_ms / 1_000, time_zone(says.timezone))
    create = ExecutionCreate(
        execution_id=member_id(carrier.id, key),
        namespace=says.namespace,
        lane=says.lane,
        kind=says.kind,
        input=_input(view, carrier),
        priority=says.priority,
        creator=actor or plan.set_by or "schedule",
        tags={**says.tags, NAME_TAG: says.name, AT_TAG: at.isoformat(timespec="seconds")},
        policy=says.policy,
        fairness_key=says.fairness_key,
        weight=says.weight,
        delay_until_ms=limits.TIMESTAMP_MAX_MS,
        deadline_at_ms=view.now_ms + limits.FLOW_WRITTEN_WITHIN_MS,
    )
    return PendingRun(at_ms, create)


def start(
    view: View, begins: Mapping[ExecutionId, PendingRun], *, goes_on: bool
) -> dict[ExecutionId, PendingRun]:
    """Let runs begin and their schedules move on; return those that are to begin next, if the caller `goes_on`.

    A run that is not wanted any more is dropped.
    """
    _look_ahead(view, begins)
    found = {carrier: _start(view, carrier, held, goes_on=goes_on) for carrier, held in begins.items()}
    return {carrier: held for carrier, held in found.items() if held is not None}


def _start(view: View, execution_id: ExecutionId, held: PendingRun, *, goes_on: bool) -> PendingRun | None:
    run = _run_of(view, held)
    carrier = view.get(execution_id)
    plan = plan_of(view, carrier)
    if carrier is None or plan is None or plan.queue[:1] != (held.at_ms,):
        _drop(view, run)
        return None
    # A failover may have lost the run. The schedule then falls due again, and creates it anew.
    if plan.pause is not None or run is None:
        return None
    if next_start(plan, is_busy=bool(live_runs(view, carrier, plan))) is None:  # a trigger was faster
        keep(view, carrier, plan)
        return None
    if plan.says.overlap is Overlap.CANCEL:
        _cancel_live(view, carrier, plan)
    begun = _begin(view, carrier, replace(plan, queue=plan.queue[1:]), run, held.at_ms)
    begun = _take_in(view, carrier, begun)
    if goes_on:
        return _go_on(view, carrier, begun)
    keep(view, carrier, begun)
    return None


def _cancel_live(view: View, carrier: Subject, plan: Plan) -> None:
    for live in live_runs(view, carrier, plan):
        cancel(view, live, reason="the next run of its schedule began")


def _run_of(view: View, held: PendingRun) -> Subject | None:
    assert held.create.execution_id is not None, "it follows from the instant"
    return view.get(held.create.execution_id)


def _begin(view: View, carrier: Subject, plan: Plan, run: Subject, at_ms: int) -> Plan:
    if _is_held(run):
        if run.is_ended and (again := rerun(run.loaded, view.now_ms, "schedule", is_counted=False)):
            run.take(again)
        run.set(
            state=ELIGIBLE[AttemptState.PENDING_FIRST_ATTEMPT],
            eligible_since_ms=view.now_ms,
            not_before_ms=None,
            run_started_at_ms=view.now_ms,
            deadline_at_ms=deadline_ms(run.definition.policy, None, view.now_ms),
        )
        run.relate(schedule=carrier.id)
    last = LastRun(uuid=pack_uuid(run.id), at_ms=at_ms)
    live = () if plan.says.overlap is Overlap.ALLOW else (*plan.live, last.uuid)
    return replace(plan, live=live, last=last, problem="")


def _is_held(run: Subject) -> bool:
    """Say whether it has been created, and not begun; it may have expired meanwhile, but has no other end."""
    has_expired = run.record.state.terminal_outcome is TerminalOutcome.EXPIRED
    return (has_expired or not run.is_ended) and run.relations.schedule is None


def _drop(view: View, run: Subject | None) -> None:
    """Remove a run that was created and will not begin."""
    if run is None or run.is_ended:
        return
    if _is_held(run) and run.record.not_before_ms == limits.TIMESTAMP_MAX_MS:
        ended = transitions.end(run.loaded, TerminalOutcome.SKIPPED, view.now_ms)
        run.record = replace(ended, retention_due_at_ms=view.now_ms)


def _forget_queue(view: View, carrier: Subject, plan: Plan) -> None:
    """Have nothing left of the run that may have been created for the first instant of the queue."""
    for at_ms in plan.queue[:1]:
        _drop(view, view.get(member_id(carrier.id, str(at_ms))))


def fail(view: View, execution_id: ExecutionId, message: str) -> None:
    """Note why a run could not be created; it is tried again after a while."""
    carrier = view.get(execution_id)
    plan = plan_of(view, carrier)
    if carrier is None or plan is None:
        return
    keep(view, carrier, replace(plan, problem=ids.clip(message, limits.FAILURE_MESSAGE_BYTES_MAX // 4)))


def plan_trigger(view: View, execution_id: ExecutionId, command: ScheduleTrigger, key: str) -> PendingRun:
    """Return the run that a trigger starts.

    Refuses: `schedule_not_found`, `schedule_busy`.
    """
    carrier, plan = _the(view, execution_id)
    held = _prepare_run(view, carrier, plan, view.now_ms, f"trigger {key}", command.actor)
    known = _run_of(view, held)
    if known is not None and not _is_held(known) and known.relations.schedule is None:
        raise ScheduleBusy("another run was faster: try again")  # it is about to be removed
    if known is None or _is_held(known):
        _check_free(view, carrier, plan, command)
    return held


def _check_free(view: View, carrier: Subject, plan: Plan, command: ScheduleTrigger) -> None:
    if not command.beside and plan.says.overlap in (Overlap.SKIP, Overlap.QUEUE):
        live = live_runs(view, carrier, plan)
        if live:
            raise ScheduleBusy(
                "the schedule's last run still goes on: cancel it, or start another one `beside` it",
                execution_id=live[-1].id,
            )


def trigger(
    view: View, execution_id: ExecutionId, command: ScheduleTrigger, held: PendingRun
) -> ScheduleNotFound | ScheduleBusy | None:
    """Let a triggered run begin; return the refusal when another one was faster. Refuses: `execution_not_found`."""
    run = _run_of(view, held)
    if run is None:
        raise ExecutionNotFound
    if not _is_held(run):
        return None
    try:
        carrier, plan = _the(view, execution_id)
        _check_free(view, carrier, plan, command)
    except (ScheduleNotFound, ScheduleBusy) as refusal:
        _drop(view, run)
        return refusal
    if plan.says.overlap is Overlap.CANCEL and not command.beside:
        _cancel_live(view, carrier, plan)
    keep(view, carrier, _begin(view, carrier, plan, run, held.at_ms))
    return None


# Looking ------------------------------------------------------------------------------------------------------------


def describe(view: View, execution_id: ExecutionId) -> ScheduleSnapshot:
    """Project a schedule with its input."""
    carrier, plan = _the(view, execution_id)
    return ScheduleSnapshot(**msgspec.structs.asdict(info(view, carrier, plan)), input=_input(view, carrier))


def page(view: View, registry_id: ExecutionId, command: ScheduleList) -> SchedulePage:
    """Project schedules by name."""
    names = ordered_names.after(view, view.the(registry_id), command.cursor or "", command.limit + 1)
    shown = names[: command.limit]
    carriers = [carrier_id(registry_id, name) for name in shown]
    view.look(carriers)
    found = [(carrier, plan_of(view, carrier)) for each in carriers if (carrier := view.get(each))]
    # All their last runs are read together.
    view.look(
        unpack_id(carrier.id, plan.last.uuid)
        for carrier, plan in found
        if plan is not None and plan.last is not None and plan.last.ended is None
    )
    return SchedulePage(
        schedules=tuple(info(view, carrier, plan) for carrier, plan in found if plan is not None),
        next_cursor=shown[-1] if len(names) > len(shown) else None,
    )


def info(view: View, carrier: Subject, plan: Plan) -> ScheduleInfo:
    """Project a schedule."""
    now_ms, paused = view.now_ms, plan.pause
    coming = islice(plan.times.after(now_ms), limits.SCHEDULE_NEXT_SHOWN) if paused is None else ()
    return ScheduleInfo(
        **msgspec.structs.asdict(plan.says),
        next_at_ms=tuple(coming),
        last_run=_last_run(view, carrier, plan.last),
        queued_at_ms=plan.queue,
        skipped_at_ms=plan.skipped_at_ms,
        is_paused=paused is not None,
        paused_by=paused.actor if paused is not None else "",
        pause_reason=paused.reason if paused is not None else "",
        paused_at_ms=paused.at_ms if paused is not None else None,
        problem=plan.problem,
        created_at_ms=plan.created_at_ms,
        changed_at_ms=plan.changed_at_ms,
        set_by=plan.set_by,
    )


def _last_run(view: View, carrier: Subject, last: LastRun | None) -> ScheduleRun | None:
    if last is None:
        return None
    run_id = unpack_id(carrier.id, last.uuid)
    state = last.ended
    if state is None:
        run = view.get(run_id)
        state = run.record.state.public_state if run is not None else None
    return ScheduleRun(
        execution_id=run_id, at_ms=last.at_ms, public_state=state, completed_at_ms=last.completed_at_ms
    )
