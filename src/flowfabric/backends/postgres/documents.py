"""Documents beside an execution: how they are asked for, read and written.

Whoever decides about an execution reads them with its row, in one statement; whoever describes one reads a single one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec

from flowfabric.backends.columns import Named
from flowfabric.backends.postgres.record import place_of
from flowfabric.backends.postgres.store import Store
from flowfabric.contract.documents import DocumentKey, DocumentKind, Wanted
from flowfabric.contract.ids import ExecutionId

_ENCODE: Final = msgspec.json.encode


class Documents:
    """Reads documents of one store."""

    def __init__(self, store: Store) -> None:
        self._calls = store.calls
        self._statement = store.sql("sql/queries/document.sql")["read"]

    async def read(self, execution_id: ExecutionId, key: DocumentKey | None) -> bytes | None:
        """Read a document; None when there is none, or none was named."""
        if key is None:
            return None
        return await self._calls.value(self._statement, *place_of(execution_id), *key)


def asked(wants: Collection[Wanted]) -> str | None:
    """Build what the statement `load` takes: pairs of kind and key, without those that others cover."""
    pairs = [(kind, key) for kind, key in wants if key is None or (kind, None) not in wants]
    return _ENCODE(pairs).decode() if pairs else None


def found_in(row: Named) -> dict[DocumentKey, bytes]:
    """Take documents out of a row of the statement `load`."""
    kinds = row["document_kinds"]
    if kinds is None:
        return {}
    named = zip(kinds, row["document_keys"], row["document_data"], strict=True)
    return {(DocumentKind(kind), key): data for kind, key, data in named}


def put(documents: Mapping[DocumentKey, bytes], data: bytearray) -> list[tuple[Any, ...]]:
    """Append documents to what `execution_commit` takes; return kind, key, offset and length of each."""
    places: list[tuple[Any, ...]] = []
    for (kind, key), document in documents.items():
        places.append((kind, key, len(data), len(document)))
        data += document
    return places
