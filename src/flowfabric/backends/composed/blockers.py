"""The blocker of a run that waits for others: the end of its chain of calls, such as a task that no worker runs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from flowfabric.backends.composed.engine import Engine
from flowfabric.backends.composed.flow import list_members
from flowfabric.contract.errors import Refused
from flowfabric.contract.execution import Blocker, ExecutionInfo, ExecutionSnapshot, Waiting
from flowfabric.contract.flow import FlowListMembers
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import FLOW_LANE, JOIN
from flowfabric.contract.states import BlockingReason, LifecyclePhase, PublicState
from flowfabric.contract.step import UNDOER

LOOKED_AT_MAX: Final = 100
"""Members of one run that are looked at."""
DESCRIBED_MAX: Final = 10
"""Runs that are described in one chain."""
_HELD: Final = frozenset(
    {PublicState.WAITING, PublicState.RESUMABLE, PublicState.SUSPENDED, PublicState.WAITING_CHILDREN}
)
_PASSES: Final = frozenset(
    {"workers_busy", "granted", "delayed", "retry_backoff", "reclaim_grace", "waiting_children"}
)
"""Reasons for which a run goes on by itself, or which say nothing of the end of the chain."""

Describe = Callable[[ExecutionId], Awaitable[ExecutionSnapshot]]


async def with_blocker(
    decided: Engine, found: ExecutionSnapshot, waiting: Waiting, describe: Describe
) -> Waiting:
    """Add the blocker of a run's members to its reason for waiting, unless they go on by themselves."""
    page = await list_members(decided, FlowListMembers(flow_id=found.execution_id, limit=LOOKED_AT_MAX))
    members = [each.execution for each in page.members if each.name != UNDOER and each.execution.kind != JOIN]
    alike: dict[tuple[str, str, str], list[ExecutionInfo]] = {}
    for each in members:
        if each.public_state in _HELD:
            alike.setdefault((each.kind, each.lane, each.public_state), []).append(each)
    for group in alike.values():
        try:
            held = await describe(group[0].execution_id)
        except Refused:  # it is gone, or enough have been described
            continue
        blocker = _blocker_of(held)
        if blocker is not None:
            total = f"{len(members)}{'' if page.next_cursor is None else ' or more'}"
            some = f"{len(group)} of its {total} tasks" if len(members) > 1 else "that"
            what = f"{some} wait{'s' * (len(group) == 1)} {blocker.message}"
            if held.lane == FLOW_LANE and held.waiting is not None:  # a call stands for its members
                what = held.waiting.message.partition("; ")[2] or what
            return replace(waiting, message=f"{waiting.message}; {what}", blocker=blocker)
    return waiting


def _blocker_of(held: ExecutionSnapshot) -> Blocker | None:
    waiting = held.waiting
    if waiting is None:
        return None
    if waiting.blocker is not None:
        return waiting.blocker
    if waiting.reason in _PASSES:
        return None
    return Blocker(
        execution_id=held.execution_id,
        kind=held.kind,
        lane=held.lane,
        reason=waiting.reason,
        message=_words(held, waiting),
    )


def _words(held: ExecutionSnapshot, waiting: Waiting) -> str:
    """Word a run's reason for waiting as the rest of a sentence."""
    if waiting.reason == "no_capable_worker":
        missing = (
            f" and has {', '.join(waiting.missing_capabilities)}" if waiting.missing_capabilities else ""
        )
        return f"for a worker that runs `{held.kind}` in queue {held.lane}{missing}"
    if held.state_vector.lifecycle_phase is LifecyclePhase.SUSPENDED:
        is_asking = held.state_vector.blocking_reason is BlockingReason.WAITING_FOR_APPROVAL
        return "for a person's decision" if is_asking else "for a signal"
    return f"because {waiting.message}"
