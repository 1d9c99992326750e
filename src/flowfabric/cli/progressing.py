"""How far work is, shown while a command waits for it: nothing tells a client of progress, so it looks now and then."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.identify import short
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.execution import ExecutionDescribe, ExecutionSnapshot
from flowfabric.contract.flow import FlowDescribe
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.states import BlockingReason, PublicState

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

LOOK_EVERY_S: Final = 1.0
LINE_EVERY_S: Final = 5.0
"""Where lines stay, as in a log, there is one no more often than this."""


@asynccontextmanager
async def showing_progress(
    session: Session, client: Client, execution_id: ExecutionId
) -> AsyncGenerator[None]:
    """Show progress, or what the work waits for, while the block waits for its end; not with --json."""
    if session.as_json:
        yield
        return

    watching = asyncio.create_task(_watch(client, execution_id))
    try:
        yield
    finally:
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)
        output.clear_status()


async def _watch(client: Client, execution_id: ExecutionId) -> None:
    loop = asyncio.get_running_loop()
    shown, shown_at = "", -LINE_EVERY_S
    while True:
        await asyncio.sleep(LOOK_EVERY_S)
        with suppress(FlowFabricError):  # the wait for the end reports it
            snapshot = await client.stores.execution.describe(ExecutionDescribe(execution_id=execution_id))
            text = await _members(client, execution_id) if snapshot.lane == FLOW_LANE else _describe(snapshot)
            stays = output.status_stays()
            if text and (not stays or (text != shown and loop.time() >= shown_at + LINE_EVERY_S)):
                output.status(text)
                shown, shown_at = text, loop.time()


async def _members(client: Client, flow_id: ExecutionId) -> str:
    from flowfabric.cli.flow_lines import counted

    flow = await client.stores.flow.describe(FlowDescribe(flow_id=flow_id))
    return f"members: {counted(flow.counts)}" if flow.counts else ""


def _is_open(snapshot: ExecutionSnapshot) -> bool:
    """Say whether it takes more than time."""
    return snapshot.waiting is not None and snapshot.waiting.reason == "blocked"


def _describe(snapshot: ExecutionSnapshot) -> str:
    if snapshot.public_state is PublicState.SUSPENDED:
        name, blocking = short(snapshot.execution_id), snapshot.state_vector.blocking_reason
        if blocking is BlockingReason.WAITING_FOR_APPROVAL:
            return f"it waits for a person: `flowfabric approve {name}`, or reject"
        if blocking is BlockingReason.WAITING_FOR_SIGNAL and _is_open(snapshot):
            return f"it waits for a signal: `flowfabric describe {name}` names it"
    elif snapshot.progress is not None and (text := output.progress_text(snapshot.progress)):
        return text
    if snapshot.waiting is None:
        return ""
    shown = snapshot.waiting.message
    return shown if shown.startswith("it waits") else f"it waits: {shown}"
