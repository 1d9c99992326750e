"""Idempotency keys of signals that a run took before it began anew: the signals are gone, and do not come again.

Each takes a few bytes, so that one document holds thousands. The oldest leave first.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from struct import Struct
from typing import Final

from flowfabric.contract import limits
from flowfabric.contract.documents import DocumentKey, DocumentKind, Wanted
from flowfabric.contract.signal import SignalDecide, SignalDeliver, SignalSend
from flowfabric.rules.waitpoints import SignalRecord, WaitpointRecord

_ENTRY: Final = Struct(">8sI")
"""The beginning of a key's digest, and the signal's number at its waitpoint."""


def wants(command: SignalSend | SignalDecide | SignalDeliver) -> tuple[Wanted, ...]:
    """Return what tells whether a signal came before."""
    if command.idempotency_key is None:
        return ()
    return ((DocumentKind.HEARD, command.key if isinstance(command, SignalSend) else None),)


def number_of(documents: Mapping[DocumentKey, bytes], key: str, digest: str) -> int | None:
    """Return which signal at a waitpoint had an idempotency key; None when none had."""
    known = documents.get((DocumentKind.HEARD, key), b"")
    wanted = bytes.fromhex(digest)[:8]
    at = known.find(wanted)
    while at % _ENTRY.size:  # -1 is no place of an entry, either
        if at < 0:
            return None
        at = known.find(wanted, at + 1)
    return int(_ENTRY.unpack_from(known, at)[1])


def remember(
    documents: Mapping[DocumentKey, bytes], waitpoint: WaitpointRecord, signals: Iterable[SignalRecord]
) -> dict[DocumentKey, bytes]:
    """Return the document that keeps the idempotency keys of signals that leave a waitpoint."""
    found = [
        _ENTRY.pack(bytes.fromhex(signal.repeated_by)[:8], int(signal.signal_id.rpartition(".")[2]))
        for signal in signals
        if signal.repeated_by
    ]
    if not found:
        return {}
    name = (DocumentKind.HEARD, waitpoint.key)
    known = documents.get(name, b"") + b"".join(found)
    return {name: known[-limits.SIGNALS_HEARD_MAX * _ENTRY.size :]}
