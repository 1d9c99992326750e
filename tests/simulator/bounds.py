"""Small batches, pages and caches: a few dozen runs then take the paths that thousands take in production.

None of these bounds may change an outcome. Each group holds values that depend on each other.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable

from flowfabric.backends.deciding import Decider
from flowfabric.rules import view

SMALL: dict[str, dict[str, int]] = {
    "decisions": {
        "rules.view.AT_ONCE_MAX": 10,
        "rules.results_in_use.DEPENDENTS_AT_ONCE": 1,
        "backends.composed.settling.TOGETHER_MAX": 2,
    },
    "lists": {"rules.view.PIECE": 2, "rules.planning.PIECE": 2, "rules.ordered_names.PIECE_MAX": 2},
    "members": {"contract.limits.FLOW_PAGE_MAX": 2},
    "parts": {"backends.composed.flow.AT_ONCE": 2, "backends.sqlite.create.CHUNK": 1},
    "forecasts": {"backends.composed.settling.KNOWN_MAX": 2},
    "results": {"backends.composed.settling.RESULT_BYTES_MAX": 0},
    "lines": {
        "contract.limits.LINE_PIECE": 2,
        "contract.limits.CALLED_AT_ONCE_MAX": 1,
        "contract.limits.LEDGER_PAGE": 2,
    },
    "books": {
        "backends.composed.limits.book.TOGETHER_MAX": 2,
        "backends.composed.limits.book.REMEMBERED_MAX": 4,
        "backends.composed.limits.admission.DRAIN_AFTER": 1,
    },
    "caches": {
        "backends.composed.limits.admission.ADMITTED_MAX": 1,
        "backends.composed.limits.implied.TERMS_MAX": 1,
        "backends.composed.presence.REMEMBERED_MAX": 1,
        "backends.shared_ledger.LEFT_MAX": 2,
        "backends.sqlite.catalog._REMEMBERED_MAX": 2,
        "payloads.large.WRITTEN_KNOWN_MAX": 1,
    },
    "namespaces": {"backends.composed.limits.admissions.BOOKS_MAX": 1},
    "claims": {
        "backends.sqlite.claim.REPLY_BYTES_MAX": 1,
        "backends.sqlite.claim.ENDED_MAX": 1,
        "backends.composed.limits.admission.DENIED_MAX": 2,
        "backends.composed.limits.admission.LINED_UP_MAX": 2,
    },
    "timers": {"contract.limits.TIMER_BATCH_MAX": 2, "backends.composed.schedule.STARTED_AT_ONCE": 1},
    "frames": {
        "backends.frame_pages.PAGE_BYTES_MAX": 1,
        "backends.sqlite.writer.FRAMES_DROPPED_MAX": 2,
        "worker.frames.BATCH_FRAMES_MAX": 2,
        "contract.limits.LOG_LINES_AT_ONCE": 1,
    },
    "readers": {
        "client.family.WAITING_MAX": 1,
        "client.family.SEVERAL": 1,
        "client.family.LIVE_MAX": 2,
        "backends.sqlite.change.LOOKED_AT_MAX": 2,
    },
    "steps": {"worker.replay.writes.BATCH_STEPS_MAX": 1},
    "calls": {
        "backends.composed.bulk.AT_ONCE": 2,
        "worker.calls.AT_ONCE": 1,
        "worker.changed_calls.AT_ONCE": 1,
        "backends.composed.merging.AT_ONCE": 1,
        "client.merged_results.AT_ONCE": 1,
        "rules.ringing.FEW_CALLS": 0,
    },
    "merged": {"contract.limits.MERGED_BYTES_MAX": 60},
    "searches": {"contract.limits.LIST_LOOKED_AT_MAX": 20, "backends.composed.hiding.PAGES_MAX": 1},
    "reports": {"contract.limits.REPORTS_REMEMBERED": 2},
    "undoing": {"worker.undoing_called.ONE_BY_ONE_MAX": 1},
}
_OF_VALKEY = """
    catalog._READ_BATCH catalog._REMEMBERED_MAX claim_anywhere.MANY claim_bells.TOKENS_AT_ONCE
    completing.TOGETHER_MAX execution.FIRST_ATTEMPTS frames.FIRST_CHUNK frames.CHUNK_MAX frames.ATTEMPTS_AT_ONCE
    hints.GIVEN_PER_CALL_MAX hints.OFFERS_PER_CALL_MAX listing.RECORDS_AT_ONCE lost.RECORDS_AT_ONCE merging.FIRST_PIECE
    merging.PIECE_MAX timers.PARTITIONS_AT_ONCE watch.OFFERS_AT_ONCE worker._DEAD_BATCH lease.GRANT_AT_ONCE
    claim_bells.RINGS_PER_CALL
"""
_OF_POSTGRES = """
    batching.COMMANDS_MOST catalog._REMEMBERED_MAX claim.INPUTS_AT_ONCE lease.LOST_AT_ONCE listen.WAITED_FOR_MAX
    records.WITH_DOCUMENTS_MOST shapes.CHUNK wakes.BUCKETS_REMEMBERED worker._DEAD_BATCH fsck.PAGE
"""
OF_STORES = {
    store: {f"backends.{store}.{name}": 2 for name in names.split()}
    for store, names in (("valkey", _OF_VALKEY), ("postgres", _OF_POSTGRES))
}


def lower(groups: Iterable[str], assign: Callable[..., None] = setattr) -> None:
    """Set the bounds of these groups: for the rest of this process, or by `monkeypatch.setattr` for one test."""
    for group in groups:
        for path, value in (SMALL | OF_STORES)[group].items():
            module, name = f"flowfabric.{path}".rsplit(".", 1)
            assert getattr(importlib.import_module(module), name) > value, path
            assign(importlib.import_module(module), name, value)
    assign(Decider.together, "__defaults__", ((), view.AT_ONCE_MAX))
