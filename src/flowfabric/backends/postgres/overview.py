"""Ends and tags of many runs: read from the indexes that are kept of both; the rules count and group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from flowfabric.backends.postgres.calling import Calls
from flowfabric.backends.postgres.record import execution_id_of, failure_of
from flowfabric.backends.postgres.store import Store
from flowfabric.contract.errors import Corrupt
from flowfabric.contract.execution import (
    CausesFound,
    ExecutionCauses,
    ExecutionHistory,
    ExecutionListTags,
    ExecutionsOverTime,
    TagFound,
    TagsFound,
)
from flowfabric.contract.ids import Kind, Namespace
from flowfabric.rules import causes as cause_rules, history as history_rules, tags as tag_rules
from flowfabric.rules.history import MINUTE_MS, EndCount, RunEnd, Took

FAILURES_MAX: Final = 20_000
"""Failures that one answer about causes looks at, the latest first."""
TAGS_MAX: Final = 5_000
"""Different tags that one search looks at."""


class PostgresOverviews:
    """Counts over time, causes and tags of one store."""

    def __init__(self, store: Store) -> None:
        self._calls: Final[Calls] = store.calls
        self._sql: Final[Mapping[str, str]] = store.sql("sql/queries/overview.sql")

    async def history(self, command: ExecutionHistory) -> ExecutionsOverTime:
        """Count the runs that ended since an instant."""
        command.check()
        divided = history_rules.slices(command, await self._calls.now_ms())
        place = _place(command, divided.from_ms)
        found = await self._calls.rows(self._sql["counts"], *place, divided.size_ms // MINUTE_MS)
        counts = [
            EndCount(min(divided.parts - 1, at), kind, ended - failed, failed)
            for at, kind, ended, failed in found
        ]
        tasks = len({each.kind for each in counts if each.completed})
        timed = (
            await self._calls.rows(self._sql["times"], *place, history_rules.timed_most(tasks))
            if tasks
            else ()
        )
        took: dict[Kind, list[Took]] = {}
        for kind, times_ms, partition, uuid in timed:
            longest = execution_id_of(partition, uuid)
            took[kind] = [Took(took_ms, longest) for took_ms in times_ms]
        return history_rules.add_up(counts, took, divided)

    async def causes(self, command: ExecutionCauses) -> CausesFound:
        """Group failures by cause."""
        command.check()
        found = await self._calls.rows(
            self._sql["failures"], *_place(command, command.from_ms), FAILURES_MAX + 1
        )
        ended = [_failure_of_row(*row) for row in found[:FAILURES_MAX]]
        return cause_rules.causes(
            ended, command, await self._calls.now_ms(), is_whole=len(found) <= FAILURES_MAX
        )

    async def list_tags(self, command: ExecutionListTags) -> TagsFound:
        """Find tags by the beginning of their name or value; that of the latest run comes first."""
        command.check()
        wanted = tag_rules.parse_search(command.text)
        begins = wanted.name, wanted.value if wanted.is_value else None
        typed = command.text.split("=", 1)[-1].strip()
        found = await self._calls.rows(
            self._sql["tags"], command.namespace, *begins, TAGS_MAX, command.limit + 1, typed
        )
        tags = tuple(
            TagFound(
                tag=f"{name}={value}", count=count, execution_id=execution_id_of(*run), created_at_ms=at_ms
            )
            for _, name, value, count, *run, at_ms in found[: command.limit]
        )
        looked_at = found[0]["looked_at"] if found else 0
        return TagsFound(tags=tags, is_whole=looked_at < TAGS_MAX and len(found) <= command.limit)


def _place(command: Any, from_ms: int) -> tuple[Any, ...]:
    return command.namespace, command.lane, command.kind, from_ms // MINUTE_MS


def _failure_of_row(
    partition: int, uuid: str, namespace: str, kind: str, at_ms: int, stored: Sequence[str] | None
) -> RunEnd:
    failure = failure_of(stored)
    if failure is None:
        raise Corrupt("a run that failed does not say why")
    return RunEnd(execution_id_of(partition, uuid), Namespace(namespace), Kind(kind), None, at_ms, failure)
