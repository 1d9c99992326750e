"""Storage of large values outside of the store: the common interface of folders and buckets.

Each run has a folder of its own there, which is removed as a whole.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterable, AsyncIterator
from typing import Final, Protocol

from flowfabric.contract.errors import Corrupt, Unavailable
from flowfabric.contract.ids import ExecutionId, parse_execution_id

PIECE_BYTES: Final = 8 * 1024 * 1024
_NAME: Final = re.compile(r"[0-9a-z][0-9a-z-]{0,80}")
_FOLDER: Final = re.compile(r"(\d{1,5})-([0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12})")


class Storage(Protocol):
    """Keeps bytes by folder and name. Raises `Unavailable` when it cannot be reached or is full."""

    async def write(self, path: str, pieces: AsyncIterable[bytes | memoryview], size: int) -> None:
        """Keep about so many bytes in place of earlier ones: all, or none if the pieces end with an error."""
        ...

    def read(self, path: str) -> AsyncIterator[bytes | memoryview]:
        """Yield a value in pieces. Raises: `FileNotFoundError`."""
        ...

    def folders(self) -> AsyncIterator[str]:
        """Yield the names of folders."""
        ...

    async def files(self, folder: str) -> dict[str, float]:
        """Return the names in a folder, and when each was written, in seconds since 1970."""
        ...

    async def remove(self, path: str) -> None:
        """Remove a file, or a folder with all that is in it, if there is one."""
        ...


def folder_of(run: ExecutionId) -> str:
    """Return the name of a run's folder. Raises: `InvalidInput` for text that is no run's id."""
    partition, uuid = parse_execution_id(run)
    return f"{partition}-{uuid}"


def run_of(folder: str) -> ExecutionId | None:
    """Return the run whose folder it is, if it is one's."""
    found = _FOLDER.fullmatch(folder)
    return None if found is None else ExecutionId(f"{{fp:{found[1]}}}:{found[2]}")


def file_of(run: ExecutionId, name: str) -> str:
    """Return the path of a value: always in the run's folder, whatever the name."""
    if _NAME.fullmatch(name) is None:
        raise Corrupt("a value is said to be kept under a name that cannot be one")
    return f"{folder_of(run)}/{name}"


async def in_pieces(source: AsyncIterable[bytes | memoryview]) -> AsyncIterator[bytes | memoryview]:
    """Yield the same bytes in pieces of `PIECE_BYTES`; only the last one is shorter."""
    waiting = bytearray()
    async for piece in source:
        if not waiting and len(piece) == PIECE_BYTES:
            yield piece
            continue
        waiting += piece
        while len(waiting) >= PIECE_BYTES:
            yield bytes(waiting[:PIECE_BYTES])
            del waiting[:PIECE_BYTES]
    if waiting:
        yield bytes(waiting)


async def one(data: bytes | memoryview) -> AsyncIterator[memoryview]:
    """Yield bytes in pieces, without copying them."""
    view = memoryview(data)
    for start in range(0, len(view), PIECE_BYTES):
        yield view[start : start + PIECE_BYTES]


def unusable(place: object, reason: object) -> Unavailable:
    """Return the error for a folder or bucket that does not serve."""
    return Unavailable(
        f"large payloads are kept in {place}, which cannot be used now: {reason}",
        next="check FLOWFABRIC_PAYLOADS, and that this process can reach and use that place",
    )
