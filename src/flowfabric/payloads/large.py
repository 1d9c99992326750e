"""Large values: kept outside of the store, with a reference in their stead.

References follow from the run and the value: a command that is repeated, after a lost answer or a restart, has the same
bytes.
What must stay true: a value is there before its reference is.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import time
from collections import OrderedDict
from collections.abc import AsyncIterable, AsyncIterator
from typing import Final

from msgspec import Raw
from msgspec.structs import replace

from flowfabric.contract.errors import Corrupt, Misuse
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import Payload
from flowfabric.payloads.envelope import Reference
from flowfabric.payloads.files import Handle, pieces_in
from flowfabric.payloads.keys import Key, Keys
from flowfabric.payloads.reading import KeyMissing, ValueMissing
from flowfabric.payloads.sealing import decrypt_large, encrypt_large, name_large
from flowfabric.payloads.settings import KEYS
from flowfabric.payloads.storage import Storage, file_of, folder_of, one

WRITTEN_KNOWN_MAX: Final = 1_000
"""Values that are known to be there, so that a call that is repeated does not send them again."""
WRITTEN_KNOWN_S: Final = 600.0
"""For so long: later they may have been removed, if their run is gone."""
KEPT_FOR: Final = "for-"
"""Begins the names of files that name another run for which a run's values are kept, too."""
OF_SCHEDULE: Final = "schedule"
"""The name of the file with the namespace and name of the schedule whose inputs a folder holds."""
SUBMIT, CONFIRMED = "submit-", "-confirmed"
"""Begins the name of a file with a task's name, from before the folder's run submitted that task. A second file
confirms it once the new run has its `KEPT_FOR` file: the submit may be cut off before its answer names that run."""


class LargeValues:
    """Keeps large values of runs in a storage, encrypted if there are keys."""

    def __init__(self, storage: Storage, keys: Keys | None = None) -> None:
        self.storage: Final = storage
        self._keys: Final = keys
        self._written: OrderedDict[str, float] = OrderedDict()

    async def keep(
        self, data: bytes | Raw, content_type: str, run: ExecutionId, key: Key | None = None
    ) -> Reference:
        """Keep a value for a run, under `key` or else the run's. Raises: `Unavailable`."""
        view = memoryview(data)
        digest = await asyncio.to_thread(lambda: hashlib.sha256(view).hexdigest())
        reference = self._refer(run, key, digest, len(view), content_type)
        await self._write(reference, one(view))
        return reference

    async def keep_file(self, handle: Handle, run: ExecutionId, key: Key | None = None) -> Reference:
        """Keep a file of this machine for a run, or one of another run.

        Raises: `Misuse` when it cannot be read, or changes meanwhile; `Corrupt`, `Unavailable`.
        """
        if handle.reference is not None:
            given = handle.reference
            reference = replace(self._refer(run, key, given.digest, given.bytes, given.type), is_file=True)
            if reference.run != given.run:
                await self._write(reference, self.read(given))
            return reference if reference.run != given.run else given
        digest, size = hashlib.sha256(), 0
        try:
            async for piece in pieces_in(handle.path):
                await asyncio.to_thread(digest.update, piece)
                size += len(piece)
            reference = self._refer(run, key, digest.hexdigest(), size, handle.type)
            await self._write(reference, _read_and_verify(handle.path, reference.digest))
        except OSError as error:
            raise Misuse(f"{handle.path} cannot be read: {error.strerror or error}") from error
        return replace(reference, is_file=True)

    async def keep_also_for(self, other: ExecutionId, owner: ExecutionId) -> None:
        """Keep the values of `owner` as long as another run is there."""
        await self._mark(f"{folder_of(owner)}/{KEPT_FOR}{folder_of(other)}", b"1")

    async def keep_for_schedule(self, namespace: str, name: str, carrier: ExecutionId) -> None:
        """Keep the values of `carrier` as long as a run of its schedule is there."""
        await self._mark(f"{folder_of(carrier)}/{OF_SCHEDULE}", f"{namespace} {name}".encode())

    async def begin_submit(self, owner: ExecutionId, key: str, task: str) -> None:
        """Keep the values of `owner` for a run that it is about to submit, also if the submit is cut off."""
        await self._mark(_submit_path(owner, key), task.encode())

    async def confirm_submit(self, owner: ExecutionId, key: str) -> None:
        """Note that the submitted run keeps these values by its own id now."""
        await self._mark(_submit_path(owner, key) + CONFIRMED, b"1")

    async def _mark(self, path: str, content: bytes) -> None:
        if not self._is_written(path):
            await self.storage.write(path, one(content), len(content))
            self._remember(path)

    async def get(self, reference: Reference) -> Payload:
        """Return a value. Raises: `Corrupt` when it was changed or removed; `Unavailable`."""
        found = io.BytesIO()  # gives its bytes away without copying them
        async for piece in self.read(reference):
            found.write(piece)
        return Payload(found.getvalue(), reference.type)

    async def read(self, reference: Reference) -> AsyncIterator[bytes | memoryview]:
        """Yield a value in pieces. Raises: `Corrupt`, at the end when it was changed; `Unavailable`."""
        path = file_of(reference.run, reference.name or reference.digest)
        pieces: AsyncIterable[bytes | memoryview] = self.storage.read(path)
        if reference.key:
            if self._keys is None:
                raise KeyMissing(f"a value is encrypted, and this program has no keys: set {KEYS}")
            pieces = decrypt_large(pieces, path, self._keys.find(reference.key))
        digest = hashlib.sha256()
        try:
            async for piece in pieces:
                await asyncio.to_thread(digest.update, piece)
                yield piece
        except FileNotFoundError as error:
            raise ValueMissing(
                f"a value of {reference.run} is not in {self.storage}: it was removed there, or the program that "
                "wrote it keeps large payloads in another place than this one (FLOWFABRIC_PAYLOADS)"
            ) from error
        if digest.hexdigest() != reference.digest:
            raise Corrupt(f"a value of {reference.run} was changed in {self.storage}")

    def _refer(
        self, run: ExecutionId, key: Key | None, digest: str, size: int, content_type: str
    ) -> Reference:
        reference = Reference(run=run, digest=digest, bytes=size)
        # msgspec omits a default only if it is the same object, and equal values need equal references.
        if content_type != reference.type:
            reference = replace(reference, type=content_type)
        if self._keys is None:
            return reference
        key = key or self._keys.of(run)
        return replace(reference, name=name_large(digest, run, key), key=key.name)

    async def _write(self, reference: Reference, pieces: AsyncIterable[bytes | memoryview]) -> None:
        path = file_of(reference.run, reference.name or reference.digest)
        if self._is_written(path):
            return
        if self._keys is not None:
            pieces = encrypt_large(pieces, path, self._keys.find(reference.key))
        await self.storage.write(path, pieces, reference.bytes)
        self._remember(path)

    def _is_written(self, path: str) -> bool:
        return self._written.get(path, -WRITTEN_KNOWN_S) > time.monotonic() - WRITTEN_KNOWN_S

    def _remember(self, path: str) -> None:
        self._written[path] = time.monotonic()
        self._written.move_to_end(path)
        if len(self._written) > WRITTEN_KNOWN_MAX:
            self._written.popitem(last=False)


async def _read_and_verify(path: str, expected: str) -> AsyncIterator[bytes]:
    """Yield the content of a file that was read before. Raises: `Misuse` at the end when it has changed since."""
    digest = hashlib.sha256()
    async for piece in pieces_in(path):
        await asyncio.to_thread(digest.update, piece)
        yield piece
    if digest.hexdigest() != expected:
        raise Misuse(f"{path} was written to while it was sent: send it again when it is complete")


def _submit_path(owner: ExecutionId, key: str) -> str:
    return f"{folder_of(owner)}/{SUBMIT}{hashlib.sha256(key.encode(errors='replace')).hexdigest()[:32]}"
