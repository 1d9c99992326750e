"""`flowfabric queue`: look at queues, and open or close them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from flowfabric.cli import known, output
from flowfabric.cli.command import Session, connected
from flowfabric.cli.options import argument, option
from flowfabric.cli.quotas import limit_lane
from flowfabric.contract.errors import Refused
from flowfabric.contract.ids import Lane
from flowfabric.contract.lane import LaneList, LaneSetState
from flowfabric.contract.paging import pages
from flowfabric.contract.states import LaneState

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

LaneName = Annotated[str, argument("QUEUE", "The queue's name.")]
New = Annotated[bool, option("--new", "Also a queue that nobody has used yet.")]


class LaneNotUsed(Refused):
    """This queue was never used, so its name may be mistyped."""

    code = "lane_not_used"


def add(app: typer.Typer, panel: str) -> None:
    """Add the commands."""
    group = typer.Typer(help="Look at queues; pause, resume, drain or disable one.", no_args_is_help=True)
    group.command("list")(connected(lane_list))
    group.command("pause")(connected(pause))
    group.command("resume")(connected(resume))
    group.command("drain")(connected(drain))
    group.command("disable")(connected(disable))
    group.command("limit")(connected(limit_lane))
    app.add_typer(group, name="queue", rich_help_panel=panel)


async def lane_list(session: Session) -> None:
    """List the queues and their states."""
    client = await session.client()
    found = [info async for page in pages(client.stores.lane.list, LaneList()) for info in page.lanes]
    session.show_table(
        {"lanes": found, "next_cursor": None},
        ("QUEUE", "STATE", "SINCE", "ROUTES"),
        [
            (info.lane, info.state.value, output.instant(info.changed_at_ms), str(info.routes))
            for info in found
        ],
        empty="no queues yet: a queue exists from its first use",
    )


async def pause(session: Session, lane: LaneName, new: New = False) -> None:
    """Take new runs, but start none. It acts on the next claim."""
    await _set(session, lane, new, LaneState.PAUSED, "takes new runs, starts none")


async def resume(session: Session, lane: LaneName, new: New = False) -> None:
    """Take new runs and start them again."""
    await _set(session, lane, new, LaneState.ACTIVE, "takes new runs and starts them")


async def drain(session: Session, lane: LaneName, new: New = False) -> None:
    """Take no new runs, but start those that wait."""
    await _set(session, lane, new, LaneState.DRAINING, "takes no new runs, starts those that wait")


async def disable(session: Session, lane: LaneName, new: New = False) -> None:
    """Neither take new runs nor start any."""
    await _set(session, lane, new, LaneState.DISABLED, "neither takes new runs nor starts any")


async def _set(session: Session, lane: str, new: bool, state: LaneState, meaning: str) -> None:
    command = LaneSetState(lane=Lane(lane), state=state)
    command.check()
    client = await session.client()
    if not new:
        await _require_used(client, lane)
    reply = await client.stores.lane.set_state(command)
    session.show_line(reply, f"{reply.lane}: {reply.state} (was {reply.previous}); it {meaning}")


async def _require_used(client: Client, lane: str) -> None:
    lanes = await known.read_lanes(client)
    if lane not in lanes:
        raise LaneNotUsed(
            f"nobody has ever used a queue {lane}{known.suggest(lane, lanes)}",
            next="`flowfabric queue list` shows the queues; --new sets the state of one before its first use",
        )
