"""Documents beside an execution: a hash for each kind, whose fields are their keys.

They are read here; functions write them (`lua/_documents.lua`), and field `o` of the execution names the kinds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

from flowfabric.backends.pending_changes import Change
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.wire import Command
from flowfabric.contract.documents import DocumentKey, DocumentKind, Wanted
from flowfabric.contract.ids import ExecutionId, execution_uuid


def read_document(partition: Partition, execution_id: ExecutionId, key: DocumentKey) -> Command:
    """Return how to read one document."""
    kind, name = key
    return ("HGET", partition.documents(execution_uuid(execution_id), kind), name)


class Documents:
    """Documents that are wanted of each of some executions, read with as few commands as can be."""

    def __init__(self, wants: Collection[Wanted]) -> None:
        self._wanted: dict[DocumentKind, list[str]] = {}
        """The keys wanted of each kind; none: all."""
        for kind, name in wants:
            names = self._wanted.setdefault(kind, [])
            if name is not None and (kind, None) not in wants:
                names.append(name)

    def commands(self, partition: Partition, execution_id: ExecutionId) -> list[Command]:
        """Return how to read them."""
        uuid = execution_uuid(execution_id)
        return [
            ("HMGET", partition.documents(uuid, kind), *names)
            if names
            else ("HGETALL", partition.documents(uuid, kind))
            for kind, names in self._wanted.items()
        ]

    def take(self, replies: Sequence[Any]) -> dict[DocumentKey, bytes]:
        """Return the documents in the commands' replies."""
        found: dict[DocumentKey, bytes] = {}
        for (kind, names), reply in zip(self._wanted.items(), replies, strict=True):
            if not names:
                for name, data in reply.items():
                    found[kind, name.decode()] = data
                continue
            for name, data in zip(names, reply, strict=True):
                if data is not None:
                    found[kind, name] = data
        return found


def changes_of(change: Change) -> Iterator[tuple[DocumentKind, str, str, bytes]]:
    """Yield the changes of documents, in order, as `execution.commit` takes it."""
    for kind, name in change.drop:
        yield (kind, "clear", "", b"") if name is None else (kind, "drop", name, b"")
    for (kind, name), data in change.put.items():
        yield kind, "put", name, data
