"""Ends and tags of many runs: successes are in an index by time, failures and tags are read from lists."""

from __future__ import annotations

from typing import Final

from flowfabric.backends import reply
from flowfabric.backends.composed.overview import list_of, walk_list
from flowfabric.backends.deciding import Decider
from flowfabric.backends.recent import Recent
from flowfabric.backends.valkey.live import routes_of
from flowfabric.backends.valkey.scatter import scatter
from flowfabric.backends.valkey.store import Store
from flowfabric.contract.execution import (
    CausesFound,
    ExecutionCauses,
    ExecutionHistory,
    ExecutionInfo,
    ExecutionList,
    ExecutionListTags,
    ExecutionsOverTime,
    TagsFound,
)
from flowfabric.contract.ids import ExecutionId, Kind, Namespace
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.states import PublicState
from flowfabric.rules import causes as cause_rules, history as history_rules, tags as tag_rules
from flowfabric.rules.history import RunEnd

FOUND_MAX: Final = 100_000
"""Successes that are read; the latest count when there are more."""
FAILURES_KEPT_S: Final = 3.0
"""How long one slow look at all failures may serve several questions."""
_FAILED: Final = (PublicState.FAILED, PublicState.EXPIRED)


class ValkeyOverviews:
    """Counts over time, causes and tags of one store."""

    def __init__(self, store: Store, decided: Decider) -> None:
        self._store = store
        self._decided = decided
        self._failed: Final = Recent(self._read_failures, kept_s=FAILURES_KEPT_S)
        self._tagged: Final = Recent(self._read_runs_with_tags)

    async def history(self, command: ExecutionHistory) -> ExecutionsOverTime:
        """Count the runs that ended since an instant."""
        command.check()
        failed, reached_ms = await self._failed(list_of(command, _FAILED))
        done, since_ms = await self._read_successes(command)
        now_ms = await self._store.calls.now_ms()
        return history_rules.over_time([*failed, *done], command, now_ms, max(reached_ms, since_ms))

    async def causes(self, command: ExecutionCauses) -> CausesFound:
        """Group failures by cause."""
        command.check()
        found, since_ms = await self._failed(list_of(command, _FAILED))
        return cause_rules.causes(found, command, await self._store.calls.now_ms(), is_whole=not since_ms)

    async def list_tags(self, command: ExecutionListTags) -> TagsFound:
        """Look for tags among the latest runs; a search field asks again with every letter."""
        command.check()
        found, is_whole = await self._tagged(list_of(command))
        return tag_rules.found_among(found, command, is_whole=is_whole)

    async def _read_failures(self, wanted: ExecutionList) -> tuple[list[RunEnd], int]:
        """Return the runs that failed or ran out of time, and from when on these are all."""
        found: list[RunEnd] = []
        async for info in walk_list(self._decided, wanted):
            if info is None:
                return found, found[-1].completed_at_ms if found else 0
            if info.completed_at_ms is not None and info.lane != FLOW_LANE and info.failure is not None:
                found.append(
                    RunEnd(
                        info.execution_id, info.namespace, info.kind, None, info.completed_at_ms, info.failure
                    )
                )
        return found, 0

    async def _read_runs_with_tags(self, wanted: ExecutionList) -> tuple[list[ExecutionInfo], bool]:
        """Return the latest runs that have tags, and whether these are all."""
        found = [info async for info in walk_list(self._decided, wanted)]
        return [info for info in found if info is not None and info.tags], None not in found

    async def _read_successes(self, wanted: ExecutionHistory) -> tuple[list[RunEnd], int]:
        """Return the runs that succeeded since an instant, and from when on these are all."""
        every, catalog = self._store.partitions.all, self._store.catalog
        most = FOUND_MAX // len(every) + 1
        await catalog.catch_up()
        routes = routes_of(catalog, wanted)
        since = (
            "+inf",
            history_rules.minute_of(wanted.from_ms),
            "BYSCORE",
            "REV",
            "LIMIT",
            0,
            most,
            "WITHSCORES",
        )
        answers = await scatter(self._store.calls, [(each, ("ZRANGE", each.done, *since)) for each in every])
        successes: list[RunEnd] = []
        for partition, found in zip(every, answers, strict=True):
            for member, score in found:
                rid, took_ms, uuid = reply.text(member).split(" ")
                if (route := routes.get(rid)) is not None:
                    run = ExecutionId(partition.tag + uuid), Namespace(route.namespace), Kind(route.kind)
                    successes.append(
                        RunEnd(*run, int(score) - int(took_ms) if took_ms else None, int(score), None)
                    )
        return successes, max((int(found[-1][1]) for found in answers if len(found) == most), default=0)
