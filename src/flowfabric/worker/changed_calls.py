"""Calls that today's code makes otherwise than an earlier start did: of a renamed task, or with other arguments."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

import msgspec

from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import ExecutionNotTerminal, PayloadTooLarge, Refused
from flowfabric.contract.execution import ExecutionReadContext, ExecutionReadInfo
from flowfabric.contract.flow_graph import FlowMember, call_id, member_id, namings
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.relations import called_by
from flowfabric.contract.states import PublicState
from flowfabric.contract.transient import suppress_refusal
from flowfabric.payloads.files import describe_files
from flowfabric.payloads.reading import KeyMissing, ValueMissing
from flowfabric.worker.changed_steps import is_stored, known_name
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.step_records import name_first_arguments
from flowfabric.worker.steps import Steps, instantly
from flowfabric.worker.task_output import TaskLog

AT_ONCE: Final = 64
_OTHER_WORK: Final = "other work"
_UNREADABLE: Final = (PayloadTooLarge, KeyMissing, ValueMissing, ExecutionNotTerminal)
"""Reasons why an input cannot be compared. The last: it needs the result of a member that is being rerun."""


async def known_call(steps: Steps, name: str, formerly: Sequence[str], merged: Sequence[str] = ()) -> str:
    """Return the name under which the run has a call: its own, a former one, or else one of `merged`.

    Two tasks may have become one. Then a second call has been the first of its task: `merged` has those names.
    """
    found = await known_name(steps, name, formerly)
    kept, inherited = steps.journal.kept, steps.calls.inherited
    if found == name and formerly and kept is not None and not is_stored(steps, kept, name):
        # A call that was given up, or made on a detour, stands for its own arguments.
        detours = steps.failures.detours
        others = (
            each for each in merged if name_first_arguments(each) not in kept.steps and each not in detours
        )
        names = [name, *(each for each in formerly if not is_stored(steps, kept, each)), *others]
        called = await instantly(steps.run, _find_called(steps, names)) if kept.calls_since_ms else ()
        known = (each for each in names if each in called or is_stored(steps, kept, each))
        former = next((each for each in known if each not in inherited and each not in steps.names), name)
        if former != name:
            steps.departures.renamed[name] = former
            found = await known_name(steps, name)
    if found != name:
        inherited.add(found)
    return found


async def _find_called(steps: Steps, names: Sequence[str]) -> set[str]:
    """Return the names that have a run. The journal lacks calls of earlier attempts, and of interrupted starts."""
    run, found = steps.run, set[str]()
    since_ms = (await steps.journal.read()).calls_since_ms
    for name in dict.fromkeys(names) if not run.is_past else ():
        command = ExecutionReadInfo(execution_id=call_id(run.lease.execution_id, since_ms, name))
        with suppress_refusal():
            await run.reads.execution.read_info(command)
            found.add(name)
    return found


async def check_last_stored(
    steps: Steps, plain: str, name: str, members: Callable[[], Sequence[FlowMember]]
) -> None:
    """Warn if the last stored call of a task has other arguments now. Comparing all would cost a read each.

    That one mostly shows it, too, when earlier calls have other numbers: by new code, or by the order of a set.
    After a wait only several calls of a task are checked, and only if no call was open: the store compares that one.
    """
    run, kept = steps.run, steps.journal.kept
    if kept is None or run.is_past or name not in kept.steps or name in kept.undone:
        return
    if run.pause is not None or steps.calls.next_free(plain) in kept.steps:  # held branches take no numbers
        return
    if run.is_resumed and (name == plain or _has_open_call(kept)):
        return
    if len(found := members()) == 1:
        with steps.sequencer.hold():
            await instantly(run, _check_stored(steps, name, found))


async def check_beside_failures(steps: Steps) -> None:
    """Do the same at the end of a start, for the calls after a branch has failed outside of steps."""
    for name, members in steps.failed_branches.find_doubtful():
        if len(members) == 1 and name not in (await steps.journal.read()).undone:
            await _check_stored(steps, name, members)


async def _check_stored(steps: Steps, name: str, members: Sequence[FlowMember]) -> None:
    run = steps.run
    child_id = call_id(run.lease.execution_id, (await steps.journal.read()).calls_since_ms, name)
    with suppress_refusal():  # retention has removed it
        info = await run.reads.execution.read_info(ExecutionReadInfo(execution_id=child_id))
        if info.public_state is PublicState.COMPLETED:  # else the result may be that of a second run
            await warn_if_changed(steps, name, members, child_id)


def _has_open_call(kept: StoredJournal) -> bool:
    return any(name and name not in kept.steps for name in map(called_by, kept.waitpoints))


async def warn_if_changed(
    steps: Steps, name: str, members: Sequence[FlowMember], child_id: ExecutionId
) -> None:
    """Warn in the run's log if a call differs from its run."""
    if change := await _find_change(steps, members, child_id):
        warn_once(steps, f"{describe_change(name, change)}. The task gets the result for the former ones")


def warn_once(steps: Steps, message: str) -> None:
    """Warn once in a start, which may look a call up several times."""
    if message not in steps.calls.warnings:
        steps.calls.warnings.add(message)
        TaskLog(steps.run).warning(message)


async def _find_change(steps: Steps, members: Sequence[FlowMember], child_id: ExecutionId) -> str:
    """Name the difference between a call and its run; empty if only tasks have new names."""
    found = [
        await _compare(steps.run.reads, each, child_id) for each in namings(members, steps.calls.formerly)
    ]
    if "" in (found if len(members) == 1 else found[1:]):  # several may differ by their edges alone
        return ""
    return next((each for each in found if not each.startswith(_OTHER_WORK)), found[0]) or "other arguments"


def describe_change(name: str, change: str) -> str:
    """Say how a call has changed, and how it stays the same."""
    return (
        f"{name!r} was called before the task started again, and now gets {change}: what is not the same at each "
        'start, as the time, has to come from a step, as in `until=await ctx.step("until", time.time)`. '
        "Calls in a loop need a fixed order, as of `sorted(items)`. In branches, code that may fail needs a step"
    )


async def _compare(stores: Stores, members: Sequence[FlowMember], child_id: ExecutionId) -> str:
    is_alone = len(members) == 1 and not members[0].is_flow
    tasks = [member for member in members if not member.is_flow]
    for start in range(0, len(tasks), AT_ONCE):
        some = tasks[start : start + AT_ONCE]
        ids = [child_id if is_alone else member_id(child_id, member.name) for member in some]
        reads = (stores.execution.read_context(ExecutionReadContext(execution_id=each)) for each in ids)
        for member, before in zip(some, await asyncio.gather(*reads, return_exceptions=True), strict=True):
            if isinstance(before, _UNREADABLE):
                continue
            if isinstance(before, Refused):
                return f"{_OTHER_WORK}: {member.name} is new"
            if isinstance(before, BaseException):
                raise before
            if before.kind != member.kind:
                return f"{_OTHER_WORK}: {member.kind} instead of {before.kind}"
            if change := compare_arguments(before.input, member):
                return change if is_alone else f"{change} in {member.kind}[{member.name}]"
    return ""


def compare_arguments(before: Payload, member: FlowMember) -> str:
    """Name the arguments that differ, except results of other members."""
    now = member.input
    if now == before:
        return ""
    is_json = now.content_type == before.content_type == JSON_CONTENT_TYPE
    left, right = (
        msgspec.json.decode(describe_files(each.data)) if is_json else None for each in (before, now)
    )
    if not isinstance(left, dict) or not isinstance(right, dict):
        return "another `input`"
    passed = {each.into.split("/")[1] for each in member.after if each.into.startswith("/")}
    old, new = cast("dict[str, Any]", left), cast("dict[str, Any]", right)
    names = sorted(
        name
        for name in (old.keys() | new.keys()) - passed
        if (name in old, old.get(name)) != (name in new, new.get(name))
    )
    return f"another `{'`, `'.join(names)}`" if names else ""
