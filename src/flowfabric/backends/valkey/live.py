"""Reads of the indexes of all partitions: counts by state, queue and task, and the runs that are ready or held."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from flowfabric.backends import reply
from flowfabric.backends.valkey.calling import Calls
from flowfabric.backends.valkey.catalog import Catalog, Route
from flowfabric.backends.valkey.keys import Partition, Partitions
from flowfabric.backends.valkey.merging import Place
from flowfabric.contract import limits, projections
from flowfabric.contract.execution import ExecutionCount, ExecutionCounts, ExecutionHistory, ExecutionList
from flowfabric.contract.ids import ExecutionId, Kind, Lane, Namespace

PARTITIONS_AT_ONCE: Final = 64


Filter = ExecutionCount | ExecutionList | ExecutionHistory


def routes_of(catalog: Catalog, wanted: Filter) -> dict[str, Route]:
    """Return the routes of the namespace, queue and task that a command names, by id."""
    return {
        route.rid: route
        for route in catalog.all_routes()
        if wanted.namespace in (None, route.namespace)
        and wanted.lane in (None, route.lane)
        and wanted.kind in (None, route.kind)
    }


class Live:
    """Looks into the indexes of executions that have not succeeded."""

    def __init__(self, calls: Calls, partitions: Partitions, catalog: Catalog) -> None:
        self._calls = calls
        self._partitions = partitions
        self._catalog = catalog

    async def count(self, wanted: ExecutionCount) -> ExecutionCounts:
        """Count executions by state, lane and kind, and find since when the oldest could have run."""
        routes = routes_of(self._catalog, wanted)
        rows: list[tuple[str, str, str, int, int]] = []
        for found in await self._everywhere("execution_count", routes, most=0):
            for state, rid, count, oldest, _ in zip(*(found[at::5] for at in range(5)), strict=True):
                route = routes[reply.text(rid)]
                rows.append((reply.text(state), route.lane, route.kind, count, oldest))
        return projections.counts(rows)

    async def first_waiting(
        self, namespace: str | None, tasks: Sequence[tuple[Lane, Kind]], most: int
    ) -> list[list[ExecutionId]]:
        """Return the first of those that can be claimed, for each task in its lane: some of every partition."""
        routes = routes_of(
            self._catalog, ExecutionCount(namespace=None if namespace is None else Namespace(namespace))
        )
        wanted = {rid: route for rid, route in routes.items() if (route.lane, route.kind) in tasks}
        every = self._partitions.all
        found: dict[tuple[str, str], list[ExecutionId]] = {task: [] for task in tasks}
        answers = await self._everywhere("execution_count", wanted, most=-(-most // len(every)))
        for partition, answer in zip(every, answers, strict=True):
            for rid, first in zip(answer[1::5], answer[4::5], strict=True):
                route = routes[reply.text(rid)]
                found[route.lane, route.kind] += [
                    ExecutionId(partition.tag + reply.text(uuid)) for uuid in first
                ]
        return [some[:most] for some in found.values()]

    async def places(self, wanted: Filter, *, ready: bool, held: bool) -> list[Place] | None:
        """Return who can be claimed, and whose lease is held or lost; None when there are too many to look at."""
        most = limits.LIST_LOOKED_AT_MAX
        routes = routes_of(self._catalog, wanted)
        # At first each partition tells only its share: where there are too many, that shows it.
        share = most // len(self._partitions.all)
        answers = await self._everywhere("execution_find", routes, ready=ready, held=held, most=share)
        counts = [len(found) // 2 for found in answers]
        if sum(counts) > most:
            return None
        if max(counts) > share:
            answers = await self._everywhere("execution_find", routes, ready=ready, held=held, most=most)
        places: list[Place] = []
        for number, found in enumerate(answers):
            places += [
                (int(at_ms), reply.text(uuid), number)
                for uuid, at_ms in zip(found[::2], found[1::2], strict=True)
            ]
        return places if len(places) <= most else None

    async def _everywhere(self, name: str, routes: dict[str, Route], **given: Any) -> Sequence[list[Any]]:
        """Call a function on every partition."""
        rids = tuple(routes)
        slots = asyncio.Semaphore(PARTITIONS_AT_ONCE)

        async def call(partition: Partition) -> list[Any]:
            async with slots:
                keys = (partition.all, partition.own, partition.lost)
                return await self._calls.call(partition, name, keys, **given, rids=rids)

        return await asyncio.gather(*map(call, self._partitions.all))
