"""`flowfabric list`: runs and their states."""

from __future__ import annotations

import sys
import time
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any

from flowfabric.cli import known, output
from flowfabric.cli.command import Session
from flowfabric.cli.identify import short
from flowfabric.cli.options import Cursor, Limit, one_tag, option
from flowfabric.contract import ids, limits
from flowfabric.contract.durations import text_ms
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ExecutionInfo, ExecutionList
from flowfabric.contract.ids import DEFAULT_NAMESPACE
from flowfabric.contract.paging import read_up_to
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.states import PublicState

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

LIMIT_DEFAULT = 50
_OTHER_WORDS = {
    "running": "active",
    "resuming": "resumable",
    "waiting_for_others": "waiting_children",
    "sleeping": "suspended",
    "canceled": "cancelled",
    "succeeded": "completed",
}
"""States as the dashboard and people call them."""

Lane = Annotated[str | None, option("--queue NAME")]
States = Annotated[
    list[str] | None,
    option("--state STATE", "waiting, running, delayed, suspended, completed, failed, ...; may be repeated."),
]
Kind = Annotated[str | None, option("--task NAME", "The task's name.")]
Tag = Annotated[list[str] | None, option("--tag KEY[=VALUE]", "Such as app.customer=acme.")]
NamespaceName = Annotated[str | None, option("--namespace NAME", "Default: all.")]
Everything = Annotated[bool, option("--all", "Show all, however many.")]


async def list_(  # noqa: PLR0913, PLR0917 -- options, each given by name on the command line
    session: Session,
    lane: Lane = None,
    states: States = None,
    kind: Kind = None,
    tag: Tag = None,
    namespace: NamespaceName = None,
    category: Annotated[str | None, option("--category NAME", "Of the latest failure.")] = None,
    creator: Annotated[
        str | None, option("--creator NAME", "The token or person that submitted them.")
    ] = None,
    since: Annotated[
        str | None, option("--since TIME", "Created since then: 1h ago, or 2026-01-31T06:00.")
    ] = None,
    oldest: Annotated[bool, option("--oldest", "Oldest first.")] = False,
    limit: Limit = LIMIT_DEFAULT,
    everything: Everything = False,
    cursor: Cursor = None,
) -> None:
    """List runs, newest first unless told otherwise."""
    wanted = tuple(map(public_state, states or ()))
    query = ExecutionList(
        namespace=None if namespace is None else ids.Namespace(namespace),
        lane=None if lane is None else ids.Lane(lane),
        kind=None if kind is None else ids.Kind(kind),
        state=wanted[0] if len(wanted) == 1 else None,
        states=wanted if len(wanted) > 1 else (),
        category=category,
        creator=creator,
        created_from_ms=await read_since(session, since),
        order="oldest" if oldest else "newest",
        tag=one_tag(tag),
        cursor=cursor,
        limit=limits.PAGE_MAX,
    )
    client = await session.client()
    count = sys.maxsize if everything else limit
    found, following = await read_up_to(
        count, client.stores.execution.list, query, lambda page: page.executions
    )
    if session.as_json:
        output.document({"executions": found, "next_cursor": following})
        return
    _show(found, empty="no runs match" + ("" if found else await _suggest_name(client, query)))
    if following is not None:
        output.note(f"there may be more: --all, or --cursor {following}")


def public_state(text: str) -> Any:
    """Return the public state that text names.

    Raises: `Misuse` naming the states there are.
    """
    word = "_".join(text.lower().replace("-", " ").replace("_", " ").split())
    try:
        return PublicState(_OTHER_WORDS.get(word, word))
    except ValueError as error:
        raise Misuse(
            f"{text!r} is no state", next="one of " + ", ".join(state.value for state in PublicState)
        ) from error


async def read_since(session: Session, text: str | None, flag: str = "--since") -> int | None:
    """Return the instant that text names: so long ago by the store's clock, or a date or time as here.

    Raises: `Misuse`.
    """
    if text is None:
        return None
    from flowfabric.client.durations import instant_ms, milliseconds

    length = text.strip().lower().removesuffix("ago").strip()
    if text_ms(length) is not None:
        stores: Any = (await session.client()).stores
        return max(0, await stores.now_ms() - milliseconds(length, flag))
    try:
        return instant_ms(datetime.fromisoformat(text.strip()).astimezone(), flag)
    except (ValueError, OverflowError, OSError) as error:
        raise Misuse(
            f"{flag} {text!r} is no time", next="write how long ago, such as 1h, or 2026-01-31T06:00"
        ) from error


async def _suggest_name(client: Client, query: ExecutionList) -> str:
    """Suggest a known name for an unused queue or task."""
    if query.lane is not None:
        lanes = await known.read_lanes(client)
        if query.lane not in lanes:
            return known.suggest(query.lane, lanes)
    if query.kind is not None:
        workers = await known.read_workers(client, query.namespace or DEFAULT_NAMESPACE)
        kinds = {kind for worker in workers for kind in worker.kinds}
        if query.kind not in kinds:
            return known.suggest(query.kind, kinds)
    return ""


def _show(found: list[ExecutionInfo], *, empty: str) -> None:
    from flowfabric.cli.flow_tree import state_of

    now_ms = time.time_ns() // 1_000_000
    output.table(
        ("ID", "TASK", "STATE", "QUEUE", "PRIORITY", "ATTEMPTS", "CREATED", "TOOK"),
        [
            (
                short(info.execution_id),
                info.kind,
                state_of(info) if info.lane == FLOW_LANE else info.public_state.value,
                info.lane,
                str(info.priority),
                str(info.attempt_count or "-"),
                output.ago(info.created_at_ms, now_ms),
                _took(info, now_ms),
            )
            for info in found
        ],
        empty=empty,
    )


def _took(info: ExecutionInfo, now_ms: int) -> str:
    # Of a replay only the first start of all is known here.
    if info.started_at_ms is None or info.replay_count:
        return "-"
    end_ms = info.completed_at_ms if info.completed_at_ms is not None else now_ms
    return output.duration(max(0, end_ms - info.started_at_ms))
