"""Places in line of work with a fairness key: given, and given back, in the transaction that writes its record."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from flowfabric.backends import assets
from flowfabric.backends.sqlite.rows import Snapshot
from flowfabric.backends.sqlite.writer import Transaction
from flowfabric.contract import limits
from flowfabric.contract.execution import ExecutionDefinition, ExecutionRecord
from flowfabric.contract.fairness import step_ms
from flowfabric.rules import fairness as rules

_SQL: Final = assets.load_statements("flowfabric.backends.sqlite", "sql/fairness.sql")

Line = tuple[str, str, int]
"""Namespace, lane and priority."""
Place = tuple[str, str, int, str | None]
"""The same and a fairness key; the empty one has the front, and how many keys there are."""


def stand_in_line(
    transaction: Transaction,
    definition: ExecutionDefinition,
    before: ExecutionRecord | None,
    after: ExecutionRecord,
) -> ExecutionRecord:
    """Return the record of an execution with a fairness key as it is to be written, in its place."""
    if before is not None and rules.gives_back(before, after):
        place = (definition.namespace, definition.lane, before.priority, definition.fairness_key)
        transaction.execute(_SQL["give_back"], (step_ms(definition.weight), *place))
        transaction.catalog.places.pop(place, None)
    if rules.takes_place(before, after):
        return replace(after, eligible_since_ms=_take(transaction, definition, after.priority))
    return rules.rejoin(before, after) if before is not None else after


def _take(transaction: Transaction, definition: ExecutionDefinition, priority: int) -> int:
    """Give the next place of its key."""
    line: Line = (definition.namespace, definition.lane, priority)
    key = definition.fairness_key
    head_ms = transaction.heads.get(line) or read_head(transaction, line)
    if head_ms is None:
        transaction.execute(_SQL["forget"], line)
        transaction.catalog.places.clear()
        placed, front_ms, last_ms, keys = rules.begin(transaction.now_ms), None, None, 0
    else:
        front_ms, keys = _recall(transaction, (*line, "")) or (None, 0)
        last_ms, _ = _recall(transaction, (*line, key)) or (None, 0)
        placed = rules.place(
            step_ms(definition.weight),
            head_ms=head_ms,
            front_ms=front_ms,
            last_ms=last_ms,
            now_ms=transaction.now_ms,
        )
    transaction.heads[line] = min(placed.at_ms, head_ms or placed.at_ms)
    _remember(transaction, (*line, key), placed.at_ms, 0)
    if last_ms is None and keys >= limits.FAIRNESS_KEYS_MAX:
        # Those whose work stands at the front begin there again anyway.
        keys //= 2
        transaction.execute(_SQL["forget_oldest"], (*line, *line, keys))
        transaction.catalog.places.clear()
    if last_ms is None or placed.front_ms != front_ms:
        _remember(transaction, (*line, ""), placed.front_ms, keys + (last_ms is None))
    return placed.at_ms


def _recall(transaction: Transaction, place: Place) -> tuple[int, int] | None:
    places = transaction.catalog.places
    if place not in places:
        places[place] = transaction.first(_SQL["recall"], place)
    return places[place]


def _remember(transaction: Transaction, place: Place, at_ms: int, keys: int) -> None:
    transaction.execute(_SQL["remember"], (*place, at_ms, keys))
    transaction.catalog.places[place] = at_ms, keys


def read_head(snapshot: Snapshot, line: Line) -> int | None:
    """Return the best place that waits in a lane at one priority, or None."""
    namespace, lane, priority = line
    return snapshot.first(_SQL["head"], (-priority, lane, namespace))[0]
