"""`flowfabric queue`: look at queues, and open or close them."""

from __future__ import annotations

from typing import Annotated

from flowfabric.cli import known, output, quotas
from flowfabric.cli.command import Body, Session
from flowfabric.cli.options import argument, option
from flowfabric.contract.errors import Refused
from flowfabric.contract.ids import Lane
from flowfabric.contract.lane import LaneList, LaneSetState
from flowfabric.contract.paging import pages
from flowfabric.contract.states import LaneState

QueueName = Annotated[str, argument("QUEUE", "The queue's name.")]
New = Annotated[bool, option("--new", "Also a queue that nobody has used yet.")]


class LaneNotUsed(Refused, code="lane_not_used"):
    """This queue was never used, so its name may be mistyped."""


async def list_(session: Session) -> None:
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


def _setting(state: LaneState, about: str, meaning: str) -> Body:
    """Return the command that sets a queue to this state; `about` is its help."""

    async def set_state(session: Session, queue: QueueName, new: New = False) -> None:
        command = LaneSetState(lane=Lane(queue), state=state)
        command.check()
        client = await session.client()
        if not new and queue not in (queues := await known.read_lanes(client)):
            raise LaneNotUsed(
                f"nobody has ever used a queue {queue}{known.suggest(queue, queues)}",
                next="`flowfabric queue list` shows the queues; --new sets the state of one before its first use",
            )
        reply = await client.stores.lane.set_state(command)
        session.show_line(reply, f"{reply.lane}: {reply.state} (was {reply.previous}); it {meaning}")

    set_state.__doc__ = about
    return set_state


pause = _setting(
    LaneState.PAUSED,
    "Take new runs, but start none. It acts on the next claim.",
    "takes new runs, starts none",
)
resume = _setting(LaneState.ACTIVE, "Take new runs and start them again.", "takes new runs and starts them")
drain = _setting(
    LaneState.DRAINING,
    "Take no new runs, but start those that wait.",
    "takes no new runs, starts those that wait",
)
disable = _setting(
    LaneState.DISABLED, "Neither take new runs nor start any.", "neither takes new runs nor starts any"
)
limit = quotas.limit
