"""Changing all runs that match a filter: page by page, each run by an operation of its own."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from flowfabric.backends.composed.engine import Engine
from flowfabric.contract.errors import ExecutionNotFound, Refused, UndoingUnderWay
from flowfabric.contract.execution import (
    ExecutionCancel,
    ExecutionChangeMany,
    ExecutionChangePriority,
    ExecutionInfo,
    ExecutionList,
    ExecutionReadInfo,
    ExecutionReplay,
    ExecutionsChanged,
    ExecutionStore,
)
from flowfabric.contract.execution_lists import is_listed
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.contract.states import TERMINAL_STATES, CancelSource
from flowfabric.contract.transient import after_change

AT_ONCE: Final = 64
"""Runs that are read or changed at the same time."""


async def change_many(decided: Engine, command: ExecutionChangeMany) -> ExecutionsChanged:
    """Change one page of the matching runs."""
    store, listing = decided.stores["execution"], command.page()
    page = await store.list(listing)
    if command.preview:
        return ExecutionsChanged(
            matched=len(page.executions), changed=0, refused={}, next_cursor=page.next_cursor
        )
    found = page.executions
    levels = await _add_parents(store, listing, found) if command.action == "cancel" else [found]
    codes: list[str | None] = []
    for runs in levels:
        for start in range(0, len(runs), AT_ONCE):
            changes = (_change(store, command, info) for info in runs[start : start + AT_ONCE])
            with after_change("some runs may have been changed"):
                codes += await asyncio.gather(*changes)
    return ExecutionsChanged(
        matched=len(codes),
        changed=codes.count(None),
        refused=dict(Counter(filter(None, codes))),
        next_cursor=page.next_cursor,
    )


async def _add_parents(
    store: ExecutionStore, listing: ExecutionList, page: Sequence[ExecutionInfo]
) -> list[list[ExecutionInfo]]:
    """Return a page and the matching runs above it, in levels from the top.

    A caller is older than its calls, so it may be on a later page. It would take their cancels for failures, and go on.
    """
    runs = {each.execution_id: each for each in page}
    listed, heights = set(runs), dict.fromkeys(runs, 0)

    async def read(execution_id: ExecutionId) -> None:
        with suppress(ExecutionNotFound):
            info = await store.read_info(ExecutionReadInfo(execution_id=execution_id))
            if info.public_state not in TERMINAL_STATES:
                runs[execution_id] = info

    level, height = page, 0
    while level and height < len(runs):  # earlier versions accepted a circle of workflows
        parents = dict.fromkeys(ExecutionId(each.flow_id) for each in level if each.flow_id is not None)
        unread = [each for each in parents if each not in heights]
        for start in range(0, len(unread), AT_ONCE):
            await asyncio.gather(*map(read, unread[start : start + AT_ONCE]))
        level, height = [runs[each] for each in parents if each in runs], height + 1
        heights |= dict.fromkeys(parents, height)
    levels: list[list[ExecutionInfo]] = [[] for _ in range(height + 1)]
    for execution_id, info in runs.items():
        if execution_id in listed or is_listed(listing, info):
            levels[heights[execution_id]].append(info)
    return levels[::-1]


async def _change(store: ExecutionStore, command: ExecutionChangeMany, info: ExecutionInfo) -> str | None:
    """Change one execution; return the code of the refusal, if it is refused."""
    execution_id, actor = info.execution_id, command.actor
    try:
        match command.action:
            case "cancel" if UNDOES_TAG in info.tags and (command.tag or "").partition("=")[0] != UNDOES_TAG:
                return UndoingUnderWay.code
            case "cancel":
                source = CancelSource.OPERATOR_OVERRIDE
                await store.cancel(
                    ExecutionCancel(
                        execution_id=execution_id, source=source, reason=command.reason, actor=actor
                    )
                )
            case "replay":
                again = ExecutionReplay(
                    execution_id=execution_id,
                    actor=actor,
                    expected_replay_count=info.replay_count,
                    unless_handled=True,
                )
                await store.replay(again)
            case "change_priority":
                assert command.priority is not None, "the command was checked"
                await store.change_priority(
                    ExecutionChangePriority(execution_id=execution_id, priority=command.priority)
                )
    except Refused as refusal:
        return refusal.code
    return None


COMPOSED: Final = {"change_many": change_many}
