"""Indexes of executions by creation, read in pieces and merged: the newest first, or the oldest."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any, Final, Self

from flowfabric.backends.valkey.calling import Calls
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.scatter import scatter
from flowfabric.backends.valkey.wire import Command
from flowfabric.contract.execution import ExecutionList

FIRST_PIECE: Final = 4
"""Entries read of each index at first, or a fair share of the page where that is more."""
PIECE_MAX: Final = 512
GROWTH: Final = 4
"""By this much the next piece of an index is larger."""

Place = tuple[int, str, int]
"""(created_at_ms, uuid, partition), the order of the list."""


class Pieces:
    """One sorted set, read in pieces from one score to another while it changes; `is_reversed`: from its end.

    The last entry read says where the next piece begins, but only a count of entries can be skipped. So a piece must
    begin with a known entry: otherwise unknown ones could have moved up into the skipped part.
    """

    __slots__ = (
        "_back",
        "_count",
        "_first",
        "_is_reversed",
        "_known",
        "_last",
        "_latest",
        "_skipped",
        "done",
    )

    def __init__(self, first: int | str, last: int | str, *, is_reversed: bool = False) -> None:
        self.done = False
        """Nothing is left to read."""
        self._first: int | str = first
        self._last = last
        self._is_reversed = is_reversed
        self._latest: tuple[int, str] | None = None
        self._known = 0
        """How many entries with the score `_first` have been read."""
        self._back = 1
        self._skipped = self._count = 0

    def command(self, key: str, count: int) -> Command:
        """Return how to read the next piece, of this many entries."""
        self._skipped, self._count = max(self._known - self._back, 0), count
        order = ("BYSCORE", "REV") if self._is_reversed else ("BYSCORE",)
        return ("ZRANGE", key, self._first, self._last, *order, "LIMIT", self._skipped, count, "WITHSCORES")

    def feed(self, entries: Sequence[Any]) -> list[tuple[int, str]]:
        """Take the reply to the command; return score and member of the new entries."""
        found = [(int(score), member.decode()) for member, score in entries]
        if self._skipped > 0 and (not found or self._is_new(found[0])):
            self._back *= 2
            return []
        self._back, self._known = 1, self._skipped
        for score, _ in found:
            if score != self._first:
                self._first, self._known = score, 0
            self._known += 1
        self.done = len(found) < self._count
        new = [entry for entry in found if self._is_new(entry)]
        if new:
            self._latest = new[-1]
        return new

    def _is_new(self, entry: tuple[int, str]) -> bool:
        latest = self._latest
        return latest is None or (entry < latest if self._is_reversed else entry > latest)


class Source:
    """One index as it is read, after a place and within the instants asked for."""

    __slots__ = ("_after", "_is_newest", "found", "key", "partition", "piece", "pieces")

    def __init__(
        self, partition: Partition | None, key: str, command: ExecutionList, after: Place | None
    ) -> None:
        self.partition = partition
        self.key = key
        self._after = after
        self._is_newest = command.order == "newest"
        low, high = command.created_from_ms, command.created_before_ms
        high = None if high is None else high - 1
        if after is not None and self._is_newest:
            high = after[0] if high is None else min(high, after[0])
        elif after is not None:
            low = after[0] if low is None else max(low, after[0])
        first, last = "-inf" if low is None else low, "+inf" if high is None else high
        self.pieces = Pieces(last, first, is_reversed=True) if self._is_newest else Pieces(first, last)
        self.piece = FIRST_PIECE
        """How many entries to read next."""
        self.found: deque[Place] = deque()

    @classmethod
    def of_places(cls, places: Iterable[Place], command: ExecutionList, after: Place | None) -> Self:
        """Make one of places that are all known."""
        source = cls(None, "", command, after)
        source.pieces.done = True
        oldest, before = command.created_from_ms or 0, command.created_before_ms
        source.take(
            place
            for place in sorted(places, reverse=source._is_newest)
            if oldest <= place[0] and (before is None or place[0] < before)
        )
        return source

    def take(self, places: Iterable[Place]) -> None:
        """Take the next entries that come after the place."""
        after, is_newest = self._after, self._is_newest
        self.found.extend(
            place for place in places if after is None or (place < after if is_newest else place > after)
        )


class MergedIndex:
    """Several indexes as one."""

    def __init__(
        self, calls: Calls, sources: Sequence[Source], command: ExecutionList, after: Place | None
    ) -> None:
        self._calls = calls
        self._sources = sources
        self._is_newest = command.order == "newest"
        self._latest = after

    async def next(self, count: int) -> list[Place]:
        """Return the next entries; fewer than `count` at the end."""
        places: list[Place] = []
        share = min(2 * count // max(len(self._sources), 1), PIECE_MAX)
        for source in self._sources:
            source.piece = max(source.piece, share)
        while len(places) < count:
            await self._fill()
            sources = [source for source in self._sources if source.found]
            if not sources:
                break
            self._take(sources, places, count)
        return places

    def _take(self, sources: Sequence[Source], places: list[Place], count: int) -> None:
        """Take entries in order until one source runs out whose next entry is not known."""
        each = (zip(tuple(source.found), repeat(at)) for at, source in enumerate(sources))
        for place, at in heapq.merge(*each, reverse=self._is_newest):
            source = sources[at]
            source.found.popleft()
            # A run that has just changed its state may be found in two indexes.
            if place != self._latest:
                places.append(place)
                self._latest = place
            if len(places) == count or not (source.found or source.pieces.done):
                return

    async def _fill(self) -> None:
        """Read on where nothing is left; then also where little is."""
        while any(not source.found and not source.pieces.done for source in self._sources):
            hungry = [
                (source, source.partition)
                for source in self._sources
                if source.partition is not None
                and not source.pieces.done
                and len(source.found) <= source.piece // GROWTH // 4
            ]
            replies = await scatter(
                self._calls,
                [
                    (partition, source.pieces.command(source.key, source.piece))
                    for source, partition in hungry
                ],
            )
            for (source, partition), entries in zip(hungry, replies, strict=True):
                source.take((at_ms, uuid, partition.number) for at_ms, uuid in source.pieces.feed(entries))
                source.piece = min(source.piece * GROWTH, PIECE_MAX)
