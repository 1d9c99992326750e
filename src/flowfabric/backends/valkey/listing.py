"""Listing executions over all partitions, filtered, with a bound on what one call looks at.

Each partition has an index of its executions by creation, and one for each state that is listed. They are read in small
pieces and merged; only pieces that run out are read on. Who can be claimed or is held is in indexes of another order:
while there are few of them they are read as a whole and put in order here. Executions created in one millisecond are in
the order of their ids. What must stay true: the order is total and does not depend on when it is looked at, so that
pages lose and repeat nothing of what is there all the time.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

from flowfabric.backends.definitions import decode_definition
from flowfabric.backends.valkey.calling import Calls
from flowfabric.backends.valkey.keys import Partitions
from flowfabric.backends.valkey.live import Live
from flowfabric.backends.valkey.merging import MergedIndex, Place, Source
from flowfabric.backends.valkey.record import (
    FIELDS,
    MutableFields,
    Static,
    decode,
    decode_tags,
    failure_of,
    unpack,
)
from flowfabric.backends.valkey.scatter import Item, scatter
from flowfabric.backends.vectors import VECTORS
from flowfabric.contract import limits, projections
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.execution import (
    ExecutionCount,
    ExecutionCounts,
    ExecutionInfo,
    ExecutionList,
    ExecutionPage,
)
from flowfabric.contract.states import PublicState

RECORDS_AT_ONCE: Final = 500
RECORDS_READ_MAX: Final = 1_000
"""Executions that a call reads to see whether they are wanted: more would keep whoever looks at a page waiting."""

_UUID_LENGTH: Final = 36
_CURSOR: Final = re.compile(r"([0-9a-f]{1,12})z([0-9a-f]{32})z([0-9]{1,5})")
_FILTER_FIELDS: Final = ("v", "d", "t", "f", "j")
_INFO_FIELDS: Final = frozenset("vdjtbfp")
_READY: Final = frozenset({PublicState.WAITING, PublicState.RESUMABLE})
_IN_NO_INDEX: Final = frozenset({PublicState.COMPLETED, PublicState.SKIPPED})


class Listing:
    """Lists and counts executions of one store."""

    def __init__(self, calls: Calls, partitions: Partitions, live: Live) -> None:
        self._calls = calls
        self._partitions = partitions
        self._live = live

    async def list(self, command: ExecutionList) -> ExecutionPage:
        """List executions. The cursor is the place of the last one that was looked at."""
        command.check()
        after = _place(command.cursor) if command.cursor is not None else None
        exact = command.id_prefix is not None and len(command.id_prefix) == _UUID_LENGTH
        merged = MergedIndex(
            self._calls, [] if exact else await self._sources(command, after), command, after
        )
        found: list[Place] = []
        looked_at = 0
        most = RECORDS_READ_MAX if _looks_inside(command) else limits.LIST_LOOKED_AT_MAX
        last: Place | None = None
        while len(found) <= command.limit and looked_at < most:
            wanted = min(_batch(command, looked_at), most - looked_at)
            places = await self._exact(command, after) if exact else await merged.next(wanted)
            looked_at += len(places)
            if places:
                last = places[-1]
            found += await self._matching(command, places)
            if len(places) < wanted or exact:
                last = None
                break
        executions = await self._load(command, found[: command.limit])
        if len(found) > command.limit:
            last = found[command.limit - 1]
        return ExecutionPage(executions=executions, next_cursor=_cursor(last) if last is not None else None)

    async def count(self, command: ExecutionCount) -> ExecutionCounts:
        """Count executions by state, lane and kind, from indexes that know nothing of success."""
        command.check()
        return await self._live.count(command)

    async def _sources(self, command: ExecutionList, after: Place | None) -> list[Source]:
        """Return the indexes that together have all that is wanted, and little else."""
        states, every = command.wanted_states, self._partitions.all
        places: Sequence[Place] | None = ()
        if states and not states & _IN_NO_INDEX and (states & _READY or PublicState.ACTIVE in states):
            places = await self._live.places(
                command, ready=bool(states & _READY), held=PublicState.ACTIVE in states
            )
        if not states or states & _IN_NO_INDEX or places is None:
            return [Source(partition, partition.all, command, after) for partition in every]
        sources = [
            Source(partition, partition.list_index(state), command, after)
            for state in sorted(states - {PublicState.ACTIVE})
            for partition in every
        ]
        if places:
            sources.append(Source.of_places(places, command, after))
        return sources

    async def _exact(self, command: ExecutionList, after: Place | None) -> list[Place]:
        """Return the executions with the uuid asked for; there is one, unless callers chose ids alike."""
        uuid = command.id_prefix or ""
        every = self._partitions.all
        scores = await scatter(
            self._calls, [(partition, ("ZSCORE", partition.all, uuid)) for partition in every]
        )
        places = [
            (int(score), uuid, partition.number)
            for partition, score in zip(every, scores, strict=True)
            if score is not None
        ]
        return list(Source.of_places(places, command, after).found)

    async def _matching(self, command: ExecutionList, places: Sequence[Place]) -> list[Place]:
        """Return those that pass the filters."""
        prefix = command.id_prefix
        if prefix is not None:
            places = [place for place in places if place[1].startswith(prefix)]
        if not places or not _looks_inside(command):
            return list(places)
        matching: list[Place] = []
        names = _FILTER_FIELDS if command.creator is not None else _FILTER_FIELDS[:-1]
        for start in range(0, len(places), RECORDS_AT_ONCE):
            chunk = places[start : start + RECORDS_AT_ONCE]
            stored = await scatter(self._calls, [self._fields(place, names) for place in chunk])
            matching += [
                place for place, fields in zip(chunk, stored, strict=True) if _passes(command, fields)
            ]
        return matching

    async def _load(self, command: ExecutionList, places: Sequence[Place]) -> tuple[ExecutionInfo, ...]:
        """Load what a page shows; an execution that was removed, or passes no filter any more, is left out."""
        names = tuple(name for name in FIELDS if name in _INFO_FIELDS)
        stored = await scatter(self._calls, [self._fields(place, names) for place in places])
        infos: list[ExecutionInfo] = []
        for fields in stored:
            given = dict(zip(names, fields, strict=True))
            if _looks_inside(command) and not _passes(command, [given[name] for name in _FILTER_FIELDS]):
                continue
            loaded = decode([given.get(name) for name in FIELDS])
            if loaded is not None:
                infos.append(projections.info(loaded))
        return tuple(infos)

    def _fields(self, place: Place, names: Sequence[str]) -> Item:
        partition = self._partitions.all[place[2]]
        return partition, ("HMGET", partition.execution(place[1]), *names)


def _place(cursor: str) -> Place:
    match = _CURSOR.fullmatch(cursor)
    if match is None:
        raise InvalidInput("cursor is not one that execution.list returned", field="cursor")
    digits = match[2]
    uuid = f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
    return int(match[1], 16), uuid, int(match[3])


def _cursor(place: Place) -> str:
    at_ms, uuid, partition = place
    return f"{at_ms:x}z{uuid.replace('-', '')}z{partition}"


def _looks_inside(command: ExecutionList) -> bool:
    """Say whether a filter needs more than the index tells."""
    return bool(command.wanted_states) or any(
        value is not None
        for value in (
            *(command.namespace, command.lane, command.kind),
            *(command.category, command.creator, command.tag),
        )
    )


def _batch(command: ExecutionList, looked_at: int) -> int:
    """Return how many entries to look at next."""
    if command.id_prefix is not None:
        return limits.LIST_LOOKED_AT_MAX
    if not _looks_inside(command):
        return command.limit + 1
    return max(command.limit + 1, 2 * looked_at)


def _passes(command: ExecutionList, fields: Sequence[Any]) -> bool:
    """Say whether a stored execution passes the filters; one that has been removed does not."""
    if fields[0] is None:
        return False
    packed = unpack(fields[0], MutableFields)
    if command.wanted_states and VECTORS[packed.vector].public_state not in command.wanted_states:
        return False
    static = unpack(fields[1], Static)
    for wanted, has in (
        (command.namespace, static.namespace),
        (command.lane, static.lane),
        (command.kind, static.route.partition("|")[0]),
    ):
        if wanted is not None and wanted != has:
            return False
    if command.category is not None:
        failure = failure_of(fields[3])
        if failure is None or failure.category != command.category:
            return False
    if (
        command.creator is not None
        and (decode_definition(fields[4], packed.created_at_ms).creator or None) != command.creator
    ):
        return False
    if command.tag is None:
        return True
    key, mark, value = command.tag.partition("=")
    tags = decode_tags(fields[2])
    return tags.get(key) == value if mark else key in tags
