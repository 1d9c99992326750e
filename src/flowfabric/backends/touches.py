"""A touch changes only a record's time of change and the answers of its attempt, as each step does.

Stores write it without deriving the other columns and the index entries again.
"""

from __future__ import annotations

from msgspec.structs import replace

from flowfabric.contract.execution import ExecutionRecord


def is_touch(before: ExecutionRecord, after: ExecutionRecord) -> bool:
    """Say whether a change is a touch of a run with an attempt."""
    if after.state is not before.state or before.attempt is None or after.attempt is None:
        return False
    attempt = replace(after.attempt, answered=before.attempt.answered)
    return replace(after, attempt=attempt, last_mutation_at_ms=before.last_mutation_at_ms) == before
