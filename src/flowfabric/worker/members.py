"""Reading the runs below a run: its calls, and the tasks of their workflows."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from flowfabric.contract import limits
from flowfabric.contract.backend import Stores
from flowfabric.contract.flow import FlowListMembers, MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import pages
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.transient import suppress_refusal


async def read_members(stores: Stores, execution_id: ExecutionId) -> list[MemberInfo]:
    """Read the calls of a run, or the parts of a workflow, oldest first."""
    found: list[MemberInfo] = []
    command = FlowListMembers(flow_id=execution_id, limit=limits.FLOW_PAGE_MAX)
    with suppress_refusal():  # it has none, or retention has removed them
        async for page in pages(stores.flow.list_members, command):
            found += page.members
    return found


async def tasks_in(stores: Stores, member: MemberInfo) -> AsyncGenerator[MemberInfo]:
    """Yield a task, or the tasks of a workflow at any depth."""
    if member.execution.lane != FLOW_LANE:
        yield member
        return
    for each in await read_members(stores, member.execution.execution_id):
        async for task in tasks_in(stores, each):
            yield task
