"""A check of the workers that are alive after the last run has ended."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from flowfabric.worker.attempt import CURRENT
from flowfabric.worker.branches import CLEANUP_WAITS_S
from flowfabric.worker.held_calls import await_chain
from tests.simulator.history import History
from tests.simulator.loop import PROCESS, pause

LEFTOVERS_END_WITHIN_S = 15
"""Steps that a cancel has not reached run to their end."""


async def check_no_branch_is_left(history: History) -> None:
    """No asyncio task of an ended attempt waits in the product's code. It would keep the attempt, often for ever."""
    await pause(LEFTOVERS_END_WITHIN_S)
    if any(_find_leftovers()):
        await pause(CLEANUP_WAITS_S)
    for places, run in _find_leftovers():
        history.violate("a branch outlasts its attempt", places, run)


def _find_leftovers() -> Iterator[tuple[str, str]]:
    for task in asyncio.all_tasks():
        process, attempt = task.variables.get(PROCESS), task.variables.get(CURRENT)
        if attempt is None or not attempt.ended or process.is_dead:
            continue
        frames = [each.cr_frame for each in await_chain(task.get_coro())]
        frames = [each for each in frames if not each.f_globals["__name__"].startswith("asyncio.")]
        if attempt.pause is None and frames and frames[-1].f_code.co_name == "_join":
            continue  # a race that the task has left behind waits for the task's own cleanup
        if frames and frames[-1].f_globals["__name__"].startswith("flowfabric."):
            yield " > ".join(each.f_code.co_qualname for each in frames), attempt.lease.execution_id
