"""Why a workflow failed: it only knows that members did, so those are looked up when somebody is told of its end."""

from __future__ import annotations

from typing import Final

import msgspec

from flowfabric.contract import limits
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.execution import ResultFailed
from flowfabric.contract.flow import FlowListMembers, MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import FailureClass, PublicState

MEMBER_FAILED: Final = "member_failed"
"""The category of workflows that failed for their members."""
NAMED_MAX: Final = 3
PAGES_MAX: Final = 10
"""Of larger workflows only the first members are read."""
_BAD: Final = (PublicState.FAILED, PublicState.EXPIRED, PublicState.CANCELLED)


async def explain_failure(stores: Stores, flow_id: ExecutionId, end: ResultFailed) -> ResultFailed:
    """Return how a workflow ended, with the members that it failed for and whether trying again may help.

    When those cannot be read, it is what the workflow says.
    """
    try:
        blamed, is_race, is_all = await _find_causes(stores, flow_id)
    except FlowFabricError:
        return end
    if not blamed:
        return end
    permanent = [_is_permanent(member) for member in blamed]
    is_permanent = all(permanent) if is_race else any(permanent)
    said = "; ".join(map(_describe_member, blamed[:NAMED_MAX]))
    more = f"{len(blamed) - NAMED_MAX:,} more" if is_all else "others"
    more = f"; and {more}" if len(blamed) > NAMED_MAX else ""
    return msgspec.structs.replace(
        end,
        message=said + more,
        failure_class=FailureClass.PERMANENT if is_permanent else FailureClass.TRANSIENT,
    )


async def _find_causes(stores: Stores, flow_id: ExecutionId) -> tuple[list[MemberInfo], bool, bool]:
    """Return the members that a workflow failed for, also of workflows in it.

    Then whether one of several had been enough, and whether all members were looked at.
    """
    members: dict[str, MemberInfo] = {}
    cursor: str | None = None
    for _ in range(PAGES_MAX):
        page = await stores.flow.list_members(
            FlowListMembers(flow_id=flow_id, cursor=cursor, limit=limits.FLOW_PAGE_MAX)
        )
        members.update((member.execution.execution_id, member) for member in page.members)
        cursor = page.next_cursor
        if cursor is None:
            break
    skipped = [member for member in members.values() if member.execution.public_state is PublicState.SKIPPED]
    missed = {upstream for member in skipped for upstream in member.upstreams}
    # Others have made up for those that somebody waited for who was not skipped.
    awaited = {upstream for member in members.values() for upstream in member.upstreams} - missed
    found: list[MemberInfo] = []
    for execution_id, member in members.items():
        if member.execution.public_state not in _BAD or execution_id in awaited:
            continue
        failure = member.execution.failure
        if failure is not None and failure.category == MEMBER_FAILED:
            found += (await _find_causes(stores, member.execution.execution_id))[0]
        else:
            found.append(member)
    return found, any(member.need for member in skipped), cursor is None


def _is_permanent(member: MemberInfo) -> bool:
    failure = member.execution.failure
    if failure is None:  # somebody cancelled it
        return member.execution.public_state is PublicState.CANCELLED
    return failure.failure_class is FailureClass.PERMANENT


def name_of(member: MemberInfo) -> str:
    """Return what a member is called; those that `ctx.map` runs have numbers for names."""
    kind = member.execution.kind
    return f"{kind}[{member.name}]" if member.name.isdigit() else member.name or kind


def _describe_member(member: MemberInfo) -> str:
    """Name a member and what came of it."""
    execution = member.execution
    state = execution.public_state.value
    return f"{name_of(member)}: {execution.failure.message if execution.failure is not None else state}"
