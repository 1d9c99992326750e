"""Indexes of executions by creation, read in pieces and merged: the newest first, or the oldest."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any, Final, Self

from flowfabric.backends.valkey.calling import Calls
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.pieces import Pieces
from flowfabric.backends.valkey.scatter import scatter
from flowfabric.contract.execution import ExecutionList

FIRST_PIECE: Final = 4
"""Entries read of each index at first, or a fair share of the page where that is more."""
PIECE_MAX: Final = 512
GROWTH: Final = 4
"""By this much the next piece of an index is larger."""

Place = tuple[int, str, int]
"""(created_at_ms, uuid, partition), the order of the list."""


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
    def known(cls, places: Iterable[Place], command: ExecutionList, after: Place | None) -> Self:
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
        """Take what comes next, but for what does not come after the place."""
        after, is_newest = self._after, self._is_newest
        self.found.extend(
            place for place in places if after is None or (place < after if is_newest else place > after)
        )


class Merged:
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
                _feed(source, partition, entries)


def _feed(source: Source, partition: Partition, entries: Sequence[Any]) -> None:
    source.take((at_ms, uuid, partition.number) for at_ms, uuid in source.pieces.feed(entries))
    source.piece = min(source.piece * GROWTH, PIECE_MAX)
