"""Listing and counting executions in Postgres, with a bound on what one call looks at.

The order is that of the row numbers, which executions get when they are created. Concurrent creates take their
instant and their number independently, so instants grow with the numbers only within `SLACK_MS`: they decide where to
begin and to stop looking with that much to spare, and every entry is compared exactly. What must stay true: what is
shown and how far was looked come from one state of the store, so that pages lose and repeat nothing of what is there
all the time.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from flowfabric.backends.postgres.calling import Calls
from flowfabric.backends.postgres.record import build_records, execution_id_of
from flowfabric.backends.postgres.store import Store
from flowfabric.contract import limits, projections
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.execution import (
    ExecutionCount,
    ExecutionCounts,
    ExecutionList,
    ExecutionPage,
)
from flowfabric.contract.ids import ExecutionId, Kind, Lane, Namespace
from flowfabric.contract.states import PublicState

SLACK_MS: Final = 10_000
"""How far instants of creation and row numbers may disagree: as long as a create may take."""
_SEQ_MAX: Final = 2**62
_UUID_DASHES: Final = (8, 13, 18, 23)
_PAGES: Final = ("page", "page_by_index", "page_by_prefix")
_READY: Final = frozenset({PublicState.WAITING, PublicState.RESUMABLE})
_TIMED: Final = frozenset({PublicState.COMPLETED, PublicState.SKIPPED})
"""Looked for among all that has a timer."""
_CREATOR: Final = msgspec.msgpack.encode("creator")


class Listing:
    """Lists and counts executions of one store."""

    def __init__(self, store: Store) -> None:
        self._calls: Final[Calls] = store.calls
        self._sql: Final[Mapping[str, str]] = store.sql("sql/queries/listing.sql")
        self._pages: Final = {
            "newest": {name: self._sql[name] for name in _PAGES},
            "oldest": {
                name: self._sql[name].replace("seq < $1", "seq > $1").replace("seq DESC", "seq")
                for name in _PAGES
            },
        }

    async def list(self, command: ExecutionList) -> ExecutionPage:
        """List executions. The cursor is the row number after which the next page starts."""
        command.check()
        bounds = prefix_range(command.id_prefix)
        if command.id_prefix is not None and bounds is None:
            return ExecutionPage(executions=(), next_cursor=None)
        low, high = bounds if bounds is not None else (None, None)
        start = await self._start(command)
        way = await self._way(command, low, high)
        looked_at = limits.LIST_LOOKED_AT_MAX if _is_filtered(command, way) else command.limit + 1
        key, mark, value = (command.tag or "").partition("=")
        states = command.wanted_states
        found = await self._calls.rows(
            self._pages[command.order][way],
            start,
            looked_at,
            command.limit + 1,
            low,
            high,
            command.namespace,
            command.lane,
            command.kind,
            [state.value for state in states] if states else None,
            command.created_from_ms,
            command.created_before_ms,
            key if command.tag is not None else None,
            value if mark else None,
            command.category,
            _CREATOR + msgspec.msgpack.encode(command.creator) if command.creator is not None else None,
        )
        rest: int | None = None
        if way != "page_by_prefix":
            rest = _rest(command, found[0], looked_at)
            if found[0]["seq"] is None:
                found = []
        page = found[: command.limit]
        if len(found) > command.limit:
            rest = page[-1]["seq"]
        return ExecutionPage(
            executions=tuple(projections.info(build_records(row)) for row in page),
            next_cursor=str(rest) if rest is not None else None,
        )

    async def count(self, command: ExecutionCount) -> ExecutionCounts:
        """Count executions by state, lane and kind."""
        command.check()
        found = await self._calls.rows(self._sql["counts"], command.namespace, command.lane, command.kind)
        names = ("state", "lane", "kind", "how_many", "oldest_at_ms")
        return projections.counts(tuple(row[name] for name in names) for row in found)

    async def first_ready(
        self, namespace: Namespace | None, tasks: Sequence[tuple[Lane, Kind]], most: int
    ) -> list[list[ExecutionId]]:
        """Return the first that can be claimed of each task in its lane."""
        lanes, kinds = [lane for lane, _ in tasks], [kind for _, kind in tasks]
        found: list[list[ExecutionId]] = [[] for _ in tasks]
        for row in await self._calls.rows(self._sql["first_ready"], namespace, lanes, kinds, most):
            found[int(row["at"]) - 1].append(execution_id_of(row["partition"], str(row["id"])))
        return found

    async def _start(self, command: ExecutionList) -> int:
        """Return the row number after which the page starts."""
        if command.cursor is not None:
            if not (command.cursor.isascii() and command.cursor.isdigit()) or len(command.cursor) > 18:
                raise InvalidInput("cursor is not one that execution.list returned", field="cursor")
            return int(command.cursor)
        if command.order == "oldest":
            if command.created_from_ms is None:
                return -1
            return await self._first_since(command.created_from_ms - SLACK_MS) - 1
        if command.created_before_ms is None:
            return _SEQ_MAX
        return await self._first_since(command.created_before_ms + SLACK_MS)

    async def _first_since(self, at_ms: int) -> int:
        return int(await self._calls.value(self._sql["first_since"], at_ms))

    async def _way(self, command: ExecutionList, low: str | None, high: str | None) -> str:
        """Name the page that looks at the fewest executions which are not wanted."""
        most = limits.LIST_LOOKED_AT_MAX
        if (
            low is not None
            and await self._calls.value(self._sql["count_prefix"], low, high, most + 1) <= most
        ):
            return "page_by_prefix"
        states = command.wanted_states
        if not states:
            return "page_by_index" if "=" in (command.tag or "") else "page"
        if states & _READY or PublicState.ACTIVE in states:
            place = (command.namespace, command.lane, command.kind)
            ((ready, held),) = await self._calls.rows(self._sql["live"], most + 1, *place)
            # So many are found soon in any order.
            if (states & _READY and ready > most) or (PublicState.ACTIVE in states and held > most):
                return "page"
        return "page_by_index"


def prefix_range(prefix: str | None) -> tuple[str, str] | None:
    """Return the lowest and highest uuid that begin with this text; None when there is none."""
    if prefix is None or any((prefix[at] == "-") != (at in _UUID_DASHES) for at in range(len(prefix))):
        return None
    low, high = (prefix.replace("-", "").ljust(32, digit) for digit in "0f")
    return _uuid_of(low), _uuid_of(high)


def _uuid_of(digits: str) -> str:
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def _rest(command: ExecutionList, row: Any, looked_at: int) -> int | None:
    """Return where to go on after a page that looked at as many entries as it may, or None at the end."""
    if row["looked_at"] < looked_at:
        return None
    if command.order == "oldest":
        before_ms = command.created_before_ms
        is_over = (
            before_ms is not None
            and row["highest_ms"] is not None
            and row["highest_ms"] > before_ms + SLACK_MS
        )
        return None if is_over else int(row["highest"])
    from_ms = command.created_from_ms
    is_over = from_ms is not None and row["lowest_ms"] is not None and row["lowest_ms"] < from_ms - SLACK_MS
    return None if is_over else int(row["lowest"])


def _is_filtered(command: ExecutionList, way: str) -> bool:
    """Say whether some of what is looked at may not be wanted."""
    states = command.wanted_states
    has_index = way == "page_by_index" and not states & (_READY | _TIMED | {PublicState.ACTIVE})
    return (not has_index and bool(states)) or any(
        value is not None
        for value in (
            None if has_index else command.namespace,
            None if has_index else command.lane,
            None if has_index else command.kind,
            command.tag,
            command.created_from_ms,
            command.created_before_ms,
            command.id_prefix,
            command.category,
            command.creator,
        )
    )
