"""The feed of changes in Postgres: rows that transactions number, read as far as no smaller number can come.

How that is known is said in `sql/functions/_core/changes.sql`. A transaction that writes for long, also one of another
application on the same server, holds the feed up until it ends.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.backends.postgres.record import build_records, execution_id_of
from flowfabric.backends.postgres.store import Store
from flowfabric.backends.postgres.wakes import Wakes
from flowfabric.backends.reading.change import number_of, wait_for_changes
from flowfabric.contract import limits
from flowfabric.contract.change import Change, ChangePage, ChangeRead, decode_change
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.projections import info

FEED: Final = ExecutionId("{fp:0}:00000000-0000-0000-0000-000000000000")
"""A stand-in run: readers of the feed wait for its changes."""
LOOKED_AT_MAX: Final = 1_000
RENEWED_EVERY_S: Final = 60.0
BEGINS_WITHIN_S: Final = 2.0
"""How long a new reader waits for transactions that began before changes were written."""
LOOK_AGAIN_S: Final = 0.02
LOOK_AGAIN_MAX_S: Final = 0.5


class PostgresChanges:
    """Reads of changes."""

    def __init__(self, store: Store, wakes: Wakes) -> None:
        self._calls = store.calls
        self._sql = store.sql("sql/queries/change.sql")
        self._clock = store.clock
        self._wakes = wakes
        self._renewed_at_ms = 0.0

    async def read(self, command: ChangeRead) -> ChangePage:
        """Read the changes after a cursor, waiting for one."""
        command.check()
        after = number_of(command.after)
        if after is None or self._now_ms() - self._renewed_at_ms >= RENEWED_EVERY_S * 1_000:
            newest = await self._follow()
            if after is None:
                return ChangePage(changes=(), next_cursor=str(newest), trimmed=False)
        deadline = time.monotonic() + command.wait_ms / 1_000

        async def read_page(cursor: str) -> ChangePage:
            pause_s = LOOK_AGAIN_S
            while True:
                page, is_held_up = await self._page(command, int(cursor))
                if page.next_cursor != cursor or not is_held_up or time.monotonic() >= deadline:
                    return page
                # Nobody tells when the transactions end that hold it up.
                await asyncio.sleep(pause_s)
                pause_s = min(pause_s * 2, LOOK_AGAIN_MAX_S)

        waits = partial(self._wakes.wait_for, execution_id=FEED)
        return await wait_for_changes(read_page, waits, str(after), command.wait_ms)

    async def _follow(self) -> int:
        """Have changes written for another while; return the latest one that is settled."""
        now_ms = self._now_ms()
        (newest,) = await self._calls.call("change_follow", limits.CHANGES_KEPT_MS)
        # Who writes now may not have seen that changes are wanted.
        horizon = await self._calls.value(self._sql["horizon"])
        until = time.monotonic() + BEGINS_WITHIN_S
        while time.monotonic() < until:
            if await self._calls.value(self._sql["is_past"], horizon):
                break
            await asyncio.sleep(LOOK_AGAIN_S)
        self._renewed_at_ms = now_ms
        return newest

    async def _page(self, command: ChangeRead, after: int) -> tuple[ChangePage, bool]:
        """Read one page, and whether more is there that is not settled yet."""
        found = await self._calls.rows(self._sql["page"], after, LOOKED_AT_MAX)
        first: int = found[0]["after"]
        if after > first and not found[0]["is_known"]:
            # The store has gone back, perhaps to before the feed began.
            await self._follow()
            page, is_held_up = await self._page(command, 0)
            return replace(page, trimmed=True), is_held_up
        rows = [row for row in found if row["change_number"] is not None]
        settled = max((at for at, row in enumerate(rows, 1) if row["is_settled"]), default=0)
        last = max(after, first)
        changes: list[Change] = []
        for row in rows[:settled]:
            last = row["change_number"]
            change = _change(row)
            if command.wants(change):
                changes.append(change)
                if len(changes) == command.limit:
                    break
        page = ChangePage(changes=tuple(changes), next_cursor=str(last), trimmed=after < first)
        return page, settled < len(rows)

    def _now_ms(self) -> float:
        return self._clock.now_ms() if self._clock is not None else time.monotonic() * 1_000


def _change(row: Any) -> Change:
    return decode_change(
        row["change_name"],
        row["change_at_ms"],
        execution_id_of(row["change_partition"], row["change_id"]),
        info(build_records(row)) if row["document"] is not None else None,
    )
