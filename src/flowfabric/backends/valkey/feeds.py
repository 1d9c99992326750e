"""Streams of changes: what comes after a place in one, and the one feed into which those of a cluster's partitions go.

A place is the number of an entry and a check of what that says. Numbers have no gap; where an entry is another one than
was read, or gone from the end, a server has come back without its last changes, and reading begins at the front again.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

from flowfabric.backends.valkey import keys
from flowfabric.backends.valkey.calling import Calls, ask
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.scatter import scatter
from flowfabric.contract import limits
from flowfabric.contract.errors import Unavailable

GAP: Final = b"gap"
TAKEN_MAX: Final = 1_000
"""Changes, and partitions, that are taken into the feed by one call."""
LOST_MAX: Final = 500
"""Partitions that are begun anew by one call."""
_KEEP_MS: Final = limits.CHANGES_KEPT_MS + 120_000
_ROUNDS_MAX: Final = 32
_TIME: Final = msgspec.msgpack.Decoder(tuple[str, int, int, str])


class Place(msgspec.Struct, frozen=True):
    """Up to where a stream was read."""

    number: int = 0
    check: int | None = None
    """Of what the entry says; None when that is not known."""


class Entry(msgspec.Struct, frozen=True):
    """An entry of a stream."""

    number: int
    said: bytes
    is_after_gap: bool
    source: int = 0
    """In the feed of a cluster: its number in its partition."""

    @property
    def place(self) -> Place:
        """The place behind it."""
        return Place(self.number, zlib.crc32(self.said))

    @property
    def is_change(self) -> bool:
        """Whether it tells of an execution."""
        return len(self.said) > len(GAP)


def unpack(said: bytes) -> tuple[str, int, int, str]:
    """Return what happened, when, partition and uuid."""
    return _TIME.decode(b"\x94" + said)


def after(place: Place, reply: Sequence[Any]) -> list[Entry] | None:
    """Return what comes after a place, given the stream from there on; None when it is not the stream that was read."""
    found = list(_entries(place.number, reply))
    if place.number == 0:
        return found
    if not found:
        return None
    first = found[0]
    if first.number > place.number:  # what was read is removed by now
        return found
    return found[1:] if place.check in (None, first.place.check) else None


def _entries(number: int, reply: Sequence[Any]) -> Iterator[Entry]:
    for entry_id, (_, said, *more) in reply:
        at = int(entry_id[2:])
        yield Entry(at, said, at > number + 1 or said == GAP, int(more[1]) if more else 0)
        number = at


class Feed:
    """The feed of a cluster: its readers gather the changes of the partitions into it."""

    def __init__(self, calls: Calls, partitions: Sequence[Partition]) -> None:
        self._calls = calls
        self._partitions = partitions
        self._version = -1
        self._places: dict[int, Place] = {}

    async def gather(self, *, begins: bool = False, renews: bool = False) -> int:
        """Take in what there is; return the number after which everything is new, if it `begins`."""
        must = begins or renews
        for _ in range(_ROUNDS_MAX):
            await self._learn()
            taken, places, is_all = await self._next()
            if not places and not must:
                return 0
            done, latest = await self._calls.call(
                None,
                "change_gather",
                (keys.FEED, keys.GATHERED),
                version=self._version,
                keep_ms=_KEEP_MS,
                most=limits.CHANGES_KEPT,
                begins=begins and is_all,
                places=msgspec.msgpack.encode(
                    [part for each, place in places.items() for part in (str(each), _encode_place(place))]
                ),
                changes=taken,
            )
            if not done:
                continue
            self._version += 1
            self._places |= places
            if is_all:
                return latest
        if begins:
            raise Unavailable("too much happens to begin reading: try again")
        return 0

    async def _learn(self) -> None:
        """Read up to where the partitions have been gathered, if another process has done that."""
        version = await ask(self._calls.client, ("HGET", keys.GATHERED, "v"))
        if int(version or 0) == self._version:
            return
        found = await ask(self._calls.client, ("HGETALL", keys.GATHERED))
        self._version = int(found.pop(b"v", 0))
        self._places = {int(each): _read_place(place) for each, place in found.items()}

    async def _next(self) -> tuple[list[bytes | int], dict[int, Place], bool]:
        """Return what comes next in the partitions, by time, up to where that goes, and whether it is all."""
        known = [self._places.get(each.number, Place()) for each in self._partitions]
        share = max(TAKEN_MAX // len(known), 8) + 1
        replies = await scatter(
            self._calls,
            [
                (partition, ("XRANGE", partition.changes, f"0-{place.number}", "+", "COUNT", share))
                for partition, place in zip(self._partitions, known, strict=True)
            ],
        )
        found: list[tuple[int, int, Entry]] = []
        places: dict[int, Place] = {}
        is_all = True
        has_gap = False
        for partition, place, reply in zip(self._partitions, known, replies, strict=True):
            entries = after(place, reply)
            if entries is None:
                is_all = False
                if len(places) < LOST_MAX:
                    places[partition.number], has_gap = Place(), True
                continue
            is_all &= len(reply) < share
            latest_ms = 0
            for entry in entries:
                latest_ms = max(latest_ms, unpack(entry.said)[1]) if entry.is_change else latest_ms
                found.append((latest_ms, partition.number, entry))
        found.sort(key=lambda item: item[0])
        is_all &= len(found) <= TAKEN_MAX
        taken: list[bytes | int] = []
        for _, number, entry in found[:TAKEN_MAX]:
            has_gap |= entry.is_after_gap
            if entry.is_change:
                taken += (entry.said, entry.number)
            places[number] = entry.place
        return [GAP, 0, *taken] if has_gap else taken, places, is_all

    async def read(self, number: int, count: int) -> list[Any]:
        """Read the feed from an entry on."""
        found = await ask(self._calls.client, ("XRANGE", keys.FEED, f"0-{number}", "+", "COUNT", count))
        return found

    async def begin_again(self, places: Sequence[int]) -> Place:
        """Return where to go on for who knows up to where each partition was read; the front when some is missing."""
        replies = await scatter(
            self._calls,
            [
                (partition, ("XRANGE", partition.changes, f"0-{number}", "+", "COUNT", 2))
                for partition, number in zip(self._partitions, places, strict=True)
            ],
        )
        for number, reply in zip(places, replies, strict=True):
            following = after(Place(number), reply)
            if following is None or any(entry.is_after_gap for entry in following):
                return Place()
        place = Place()
        while found := after(place, await self.read(place.number, TAKEN_MAX)):
            for entry in found:
                if entry.is_change and entry.source > places[unpack(entry.said)[2]]:
                    return place
                place = entry.place
        return place


def _encode_place(place: Place) -> str:
    return f"{place.number} {place.check or 0}"


def _read_place(text: bytes) -> Place:
    number, check = text.split()
    return Place(int(number), int(check))
