"""Why work waits: which limits keep it out, with their numbers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.limit import Held, HeldBy, KindQuota, Need
from flowfabric.contract.payloads import Payload
from flowfabric.rules import limit as rules
from flowfabric.rules.admission import for_value
from flowfabric.rules.limit_book import Book


def explain(
    book: Book,
    execution_id: str,
    needs: Iterable[Need],
    quota: KindQuota | None,
    estimate: Mapping[str, int],
    payload: Payload,
    *,
    is_in_line: bool = False,
) -> tuple[Held, ...]:
    """Say which limits would deny a run now, and which runs have their slots."""
    found: list[Held] = []
    known = book.holder(execution_id)
    if known is not None:
        estimate = rules.at_least(estimate, known.wanted)
        is_in_line = is_in_line and not any(share.is_called for share in known.shares.values())
    for need in needs:
        limit = book.limit(need.limit)
        if limit is None:
            if quota is None or not need.name.startswith("kind:"):
                found.append(rules.missing(need.limit, need.name))
            continue
        need = for_value(need, limit, payload)
        standing = book.standing(need.standing)
        if known is not None and (own := known.shares.get(need.standing)) is not None and own.is_called:
            standing = rules.leave(standing, own)  # the slot is kept for this run
        held = rules.refusal(limit, standing, estimate, book.now_ms)
        if held is None and ((is_in_line and standing.lines) or (known is not None and known.runs_on)):
            held = rules.behind(limit, standing)
        if held is not None and held.reason is HeldBy.RUNNING:
            having = [each.execution_id for each in book.holders() if need.standing in each.shares]
            held = replace(held, holders=tuple(having[: limits.HOLDERS_SHOWN]))
        if held is not None:
            found.append(held)
    return tuple(found)


def explain_pause(book: Book, execution_id: str, needs: Iterable[Need], payload: Payload) -> tuple[Held, ...]:
    """Say which budgets a run waits for that has paused for a refused reservation."""
    known = book.holder(execution_id)
    if known is None or not known.wanted:
        return ()
    found = explain(book, execution_id, needs, None, {}, payload)
    return tuple(held for held in found if held.reason is HeldBy.BUDGET)
