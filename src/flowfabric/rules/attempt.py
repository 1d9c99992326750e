"""Rules of attempts: their records are only read; their logs are written under the lease."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract.attempt import (
    AttemptLog,
    AttemptLogWritten,
    AttemptReadLog,
    AttemptWriteLog,
    LogLine,
)
from flowfabric.contract.documents import DocumentKind
from flowfabric.rules import fencing
from flowfabric.rules.decision import Decision, Loaded, decides

_LINES: Final = msgspec.msgpack.Decoder(tuple[LogLine, ...])


@decides("attempt.write_log")
def write_log(loaded: Loaded, command: AttemptWriteLog, now_ms: int) -> Decision[AttemptLogWritten]:
    """Keep lines beside the execution, under the number of the running attempt."""
    refused = fencing.guard(loaded, command.fence)
    if refused is not None:
        return refused
    attempt = loaded.record.attempt
    assert attempt is not None, "a leased run has an attempt"
    key = (DocumentKind.LOG, f"{attempt.attempt_index}/{command.number:016d}")
    return Decision(
        reply=AttemptLogWritten(execution_id=loaded.definition.execution_id),
        record=replace(loaded.record, last_mutation_at_ms=now_ms),
        put={key: msgspec.msgpack.encode(command.lines)},
    )


@decides("attempt.read_log", wants=lambda _: ((DocumentKind.LOG, None),))
def read_log(loaded: Loaded, command: AttemptReadLog, now_ms: int) -> Decision[AttemptLog]:
    """Read the lines of one attempt."""
    del now_ms
    start = f"{command.attempt_index}/"
    parts = sorted((key, data) for (_, key), data in loaded.documents.items() if key.startswith(start))
    return Decision(reply=AttemptLog(lines=tuple(line for _, data in parts for line in _LINES.decode(data))))
