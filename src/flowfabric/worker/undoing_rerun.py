"""The undoing of a run that was rerun after a success. The work of that success stays.

A rerun from a step takes a part of that work over. If it succeeds too, its caller's undoing includes that part.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from flowfabric.contract.execution import ExecutionInfo, ExecutionSnapshot
from flowfabric.contract.flow import MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import PublicState, TerminalOutcome
from flowfabric.contract.step import UNDOER, StepInfo, name_came
from flowfabric.worker.step_records import tried_name
from flowfabric.worker.undoing_plan import Plan, Undoable
from flowfabric.worker.undone import UndoRecord, find_loops, undone_name


def leave_out_success(
    ended: ExecutionSnapshot, plan: Plan, members: Sequence[MemberInfo], undone: Mapping[str, UndoRecord]
) -> tuple[list[Undoable], Sequence[MemberInfo]]:
    """Return a run's deeds and members, without the ones that stay with an earlier success."""
    successes = [each for each in ended.replays if each.outcome == TerminalOutcome.SUCCESS.value]
    if not successes:
        return plan.deeds, members
    rerun_at_ms, attempt_index = successes[-1].replayed_at_ms, successes[-1].last_attempt_index or 0
    earlier = [each for each in members if each.name != UNDOER and each.execution.created_at_ms < rerun_at_ms]
    deeds, staying = plan.deeds, {each.execution.execution_id for each in earlier}
    if ended.public_state is PublicState.COMPLETED:
        staying -= set(_kept_calls(plan, earlier, attempt_index))
    else:
        deeds = _since_success(plan, attempt_index, undone)
    return deeds, [each for each in members if each.execution.execution_id not in staying]


def _kept_calls(plan: Plan, members: Sequence[MemberInfo], attempt_index: int) -> Iterator[ExecutionId]:
    """Yield the calls whose results the journal still has from that attempt or before: each life's last of a name."""
    by_name: defaultdict[str, list[ExecutionInfo]] = defaultdict(list)
    for member in members:
        by_name[member.name].append(member.execution)
    for stretch in plan.stretches:
        for name in {each.removesuffix(name_came("")) for each in stretch.kept.steps} & by_name.keys():
            calls, step = by_name[name], stretch.find_step(name)
            while calls and calls[-1].created_at_ms > stretch.until_ms:
                calls.pop()
            if calls and calls[-1].created_at_ms >= stretch.begun_at_ms:
                call = calls.pop()
                if step is not None and step.attempt_index <= attempt_index:
                    yield call.execution_id


def _since_success(plan: Plan, attempt_index: int, undone: Mapping[str, UndoRecord]) -> list[Undoable]:
    """Leave out the deeds of a success. A rerun from a step keeps some, or registers them again.

    The calls of a loop share a name, and are undone all or none, also if an earlier undoing has begun with them.
    """
    results = {
        undone_name(tried_name(name, stretch.kept.steps).removesuffix(name_came("")), stretch.earlier): step
        for stretch in plan.stretches
        for name, step in stretch.kept.steps.items()
    }

    def step_of(deed: Undoable) -> str:
        return deed.call if deed.call in results else deed.name

    def is_new(entry: StepInfo | None) -> bool:
        return entry is None or entry.attempt_index > attempt_index

    repeated = {deed.name for deed in plan.deeds if is_new(results.get(step_of(deed), deed.entry))}
    loops = find_loops(undone)
    repeated |= {
        deed.name
        for deed in plan.deeds
        if deed.name in loops and deed.entry and loops[deed.name].covers(deed.entry)
    }
    replaced = {step_of(deed) for deed in plan.deeds if is_new(deed.entry)}

    def serves_again(deed: Undoable) -> bool:
        """An unchanged registration before its step is not stored twice."""
        return step_of(deed) not in replaced and not deed.is_inner

    return [
        deed for deed in plan.deeds if deed.name in repeated and (is_new(deed.entry) or serves_again(deed))
    ]
