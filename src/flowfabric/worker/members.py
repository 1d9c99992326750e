"""Reading the runs around a run: its calls, the tasks of their workflows, its submitted tasks and its dependencies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from typing import Final

from flowfabric.contract import limits
from flowfabric.contract.backend import Stores
from flowfabric.contract.execution import ExecutionDescribe, ExecutionReadContext, ExecutionReadInfo
from flowfabric.contract.flow import FlowListMembers, MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import pages
from flowfabric.contract.relations import FLOW_LANE, MERGED_TAG
from flowfabric.contract.states import CancelSource, PublicState
from flowfabric.contract.step import BEGUN_ANEW, StepInfo, find_outer_steps
from flowfabric.contract.transient import suppress_refusal
from flowfabric.payloads.reading import read_step
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.task_output import TaskLog

AT_ONCE: Final = 64
"""Runs that are read at the same time."""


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


async def find_stopped_submits(
    run: Attempt, members: Sequence[MemberInfo], steps: Mapping[str, StepInfo]
) -> list[str]:
    """Name the steps whose submitted tasks were cancelled with their run. Its rerun submits them again.

    Where it does not come to such a step, its log gets a warning.
    """
    found: list[str] = []
    outer_steps, begun = find_outer_steps(steps), steps.get(BEGUN_ANEW)
    last_at_ms = max((step.finished_at_ms for step in steps.values()), default=0)
    for member in members:
        info, step = member.execution, steps.get(member.name)
        if not member.outlives or info.public_state is not PublicState.CANCELLED:
            continue
        is_kept = step is not None and info.execution_id.encode() in bytes(
            (await run.held.persist(read_step, step.payload)).data
        )
        is_earlier = begun is not None and info.created_at_ms <= begun.finished_at_ms
        if not (is_kept or is_earlier):
            continue
        ended = await run.reads.execution.describe(ExecutionDescribe(execution_id=info.execution_id))
        if ended.cancelled_by != CancelSource.FLOW_CASCADE.value:
            continue
        if is_kept and outer_steps.get(member.name) not in steps:
            found.append(member.name)
        elif (info.completed_at_ms or 0) >= last_at_ms:
            TaskLog(run).warning(
                f"the submitted task {member.name!r} was cancelled with this run, and the rerun does not come to its "
                f"ctx.submit again. To have it done: flowfabric rerun {info.execution_id}"
            )
    return found


async def warn_if_input_is_newer(run: Attempt, steps: Collection[StepInfo]) -> None:
    """Warn the rerun of a member if its steps are older than a result in its input: that run was rerun since."""
    results = [step for step in steps if step.outcome == "done" and not step.is_note]
    if MERGED_TAG not in run.lease.tags or not results or run.lease.resumed:
        return
    own, stores = run.lease.execution_id, run.reads.execution
    with suppress_refusal():  # reading the input fails in the same way
        sources = (
            await stores.read_context(ExecutionReadContext(execution_id=own, in_parts=True))
        ).results_of or ()
        for start in range(0, len(sources), AT_ONCE):
            some = (ExecutionReadInfo(execution_id=each) for each in sources[start : start + AT_ONCE])
            for source in await asyncio.gather(*map(stores.read_info, some)):
                if (source.completed_at_ms or 0) > results[-1].finished_at_ms:
                    TaskLog(run).warning(
                        f"its input has a new result of {source.execution_id}, and its steps are from before. To do "
                        f"them with the new input, rerun it from the step {results[0].name!r}"
                    )
                    return
