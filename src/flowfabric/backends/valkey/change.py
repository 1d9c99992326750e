"""The feed of changes: one stream, into which those of a cluster's partitions are gathered.

Functions write it while somebody reads (`lua/_changes.lua`). A cursor is the number of the last entry that was read,
and a check of what it said: a reader sees whether anything is missing, and whether a server came back with older data.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any, Final

from flowfabric.backends import waiting
from flowfabric.backends.reading.change import wait_for_changes
from flowfabric.backends.valkey.feeds import Entry, Feed, Place, after, unpack
from flowfabric.backends.valkey.record import FIELDS, decode
from flowfabric.backends.valkey.scatter import scatter
from flowfabric.backends.valkey.store import Store
from flowfabric.backends.wakeups import deliver
from flowfabric.contract import limits, projections
from flowfabric.contract.change import Change, ChangePage, ChangeRead, decode_change
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.execution import ExecutionInfo
from flowfabric.contract.ids import ExecutionId

BELL: Final = "changes"
"""A stand-in run: readers of the feed wait for its changes. Also the name of its channel."""
LOOKED_AT_MAX: Final = 1_000
RENEWED_EVERY_MS: Final = 60_000
_CURSOR: Final = re.compile(r"([0-9a-f]{1,13})-([0-9a-f]{0,8})")
_DIGITS_MAX: Final = 12


class ValkeyChanges:
    """Reads of changes."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._calls = store.calls
        every = store.partitions.all
        self._streams: Final = every if store.client.is_cluster else every[:1]
        self._feed: Final = Feed(store.calls, every) if store.client.is_cluster else None
        self._until_ms = 0
        """So long changes are written, as far as this process has seen to it."""
        self._hearing: asyncio.Task[Any] | None = None

    async def read(self, command: ChangeRead) -> ChangePage:
        """Read the changes after a cursor, waiting for one."""
        command.check()
        now_ms = await self._calls.now_ms()
        if command.after is None:
            place = Place(await self._follow(now_ms, begins=True))
            return ChangePage(changes=(), next_cursor=_cursor(place), trimmed=False)
        place = _place(command.after)
        if self._until_ms - limits.CHANGES_KEPT_MS + RENEWED_EVERY_MS < now_ms:
            await self._follow(now_ms, begins=False)
        if place is None:
            place = await self._former(command.after)

        def read_page(cursor: str) -> Awaitable[ChangePage]:
            return self._page(command, _place(cursor) or place)

        if command.wait_ms > 0:
            await self._hear()
        waits = partial(waiting.wait_for, wakeups=self._store.wakeups, execution_id=BELL)
        return await wait_for_changes(read_page, waits, _cursor(place), command.wait_ms)

    async def _former(self, cursor: str) -> Place:
        """Return the place of a cursor that an earlier version gave, with the number of each partition's entry."""
        places = _former_places(cursor, len(self._streams))
        if self._feed is None:
            return Place(places[0])
        await self._feed.gather()
        return await self._feed.begin_again(places)

    async def _follow(self, now_ms: int, *, begins: bool) -> int:
        """Have changes written for another while; return the number after which everything is new, if it `begins`."""
        most = max(limits.CHANGES_KEPT // len(self._streams), 1)
        found = await asyncio.gather(
            *(
                self._calls.call(
                    partition,
                    "change_follow",
                    (partition.changes, partition.followed),
                    keep_ms=limits.CHANGES_KEPT_MS,
                    most=most,
                    begins=begins and self._feed is None,
                )
                for partition in self._streams
            )
        )
        latest = found[0][0] if self._feed is None else await self._feed.gather(begins=begins, renews=True)
        self._until_ms = now_ms + limits.CHANGES_KEPT_MS
        return latest

    async def _hear(self) -> None:
        """Be woken by changes from now on, for as long as the store is open."""
        if self._hearing is None:
            subscriber = self._store.client.subscriber()
            self._hearing = self._store.spawn(
                _all(
                    subscriber.add(partition.channel(BELL).encode(), partition.slot, self._on_change)
                    for partition in self._streams
                )
            )
        # Without a subscription, readers look every few seconds.
        await asyncio.wait((self._hearing,))

    def _on_change(self, _: bytes) -> None:
        deliver(self._store.wakeups.wake_watchers((BELL,)))

    async def _page(self, command: ChangeRead, place: Place) -> ChangePage:
        """Read one page."""
        entries = await self._entries(place)
        if entries is None:
            place = Place()
            entries = await self._entries(place) or []
        infos = await self._infos(entries)
        changes: list[Change] = []
        trimmed = False
        for entry in entries:
            place = entry.place
            trimmed |= entry.is_after_gap
            change = _change(entry, infos)
            if change is not None and command.wants(change):
                changes.append(change)
                if len(changes) == command.limit:
                    break
        return ChangePage(changes=tuple(changes), next_cursor=_cursor(place), trimmed=trimmed)

    async def _entries(self, place: Place) -> list[Entry] | None:
        """Read what comes next; None when it is not the feed that was read."""
        if self._feed is not None:
            await self._feed.gather()
            return after(place, await self._feed.read(place.number, LOOKED_AT_MAX))
        (stream,) = self._streams
        command = ("XRANGE", stream.changes, f"0-{place.number}", "+", "COUNT", LOOKED_AT_MAX)
        return after(place, (await self._calls.read(stream, [command]))[0])

    async def _infos(self, entries: Sequence[Entry]) -> dict[tuple[int, str], ExecutionInfo | None]:
        """Read the executions that changed, as they are now."""
        every = self._store.partitions.all
        subjects = {unpack(entry.said)[2:] for entry in entries if entry.is_change}
        asked = [(every[number], uuid) for number, uuid in subjects]
        stored = await scatter(
            self._calls,
            [(partition, ("HMGET", partition.execution(uuid), *FIELDS)) for partition, uuid in asked],
        )
        loaded = {subject: decode(fields) for subject, fields in zip(subjects, stored, strict=True)}
        return {
            subject: projections.info(found) if found is not None else None
            for subject, found in loaded.items()
        }


async def _all(works: Any) -> None:
    await asyncio.gather(*works, return_exceptions=True)


def _change(entry: Entry, infos: dict[tuple[int, str], ExecutionInfo | None]) -> Change | None:
    if not entry.is_change:
        return None
    said, at_ms, partition, uuid = unpack(entry.said)
    return decode_change(said, at_ms, ExecutionId(f"{{fp:{partition}}}:{uuid}"), infos[partition, uuid])


def _cursor(place: Place) -> str:
    return f"{place.number:x}-" + (f"{place.check:x}" if place.check is not None else "")


def _place(cursor: str) -> Place | None:
    """Read a cursor; None: it has the form of earlier versions."""
    found = _CURSOR.fullmatch(cursor)
    if found is None:
        return None
    return Place(int(found[1], 16), int(found[2], 16) if found[2] else None)


def _former_places(cursor: str, count: int) -> list[int]:
    """Read the least number of an entry, and how much further each partition's is."""
    parts = cursor.split(".")
    if len(parts) != count + 1 or not all(0 < len(part) <= _DIGITS_MAX and part.isalnum() for part in parts):
        raise InvalidInput("cursor is not one that change.read returned", field="after")
    least, *further = (int(part, 36) for part in parts)
    return [least + each for each in further]
