"""Large values in a folder that clients and workers share: a disk of one host, or a network file system."""

from __future__ import annotations

import asyncio
import os
import shutil
import stat
from collections.abc import AsyncIterable, AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, TypeVar

from flowfabric.backends.copies import sync_path
from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import mint_uuid
from flowfabric.payloads.storage import PIECE_BYTES, unusable

T = TypeVar("T")

UNFINISHED = ".part"


class Folder:
    """A folder. Written values survive a crash of the machine, as the store's own writes do."""

    def __init__(self, root: Path) -> None:
        """Raises: `Misuse` for a relative path, which would be another folder for each program."""
        if not root.is_absolute():
            raise Misuse(f"the folder for large payloads needs an absolute path, not {root}")
        self._root: Path = root

    def __str__(self) -> str:
        return str(self._root)

    async def write(self, path: str, pieces: AsyncIterable[bytes | memoryview], size: int) -> None:
        """Keep bytes: all of them or none."""
        del size
        unfinished = self._root / path.partition("/")[0] / f"{mint_uuid()}{UNFINISHED}"
        file = await self._run(lambda: self._begin(unfinished))
        try:
            async for piece in pieces:
                await self._run(lambda piece=piece: file.write(piece))
            await self._run(lambda: self._finish(file, unfinished, self._root / path))
        finally:
            with suppress(OSError):  # the disk is still full
                file.close()
            with suppress(OSError):
                unfinished.unlink()

    def _begin(self, unfinished: Path) -> IO[bytes]:
        if not self._root.is_dir():
            # A network file system that is not mounted: a new folder in its place would be seen by nobody else.
            raise FileNotFoundError(2, "there is no such folder: make it, or mount it")
        with suppress(FileExistsError):
            unfinished.parent.mkdir()
            self._share(unfinished.parent)
            sync_path(self._root)
        return unfinished.open("wb")

    def _share(self, folder: Path) -> None:
        """Let every user that writes to the place write to a run's folder: its submitter and its worker may differ."""
        place = self._root.stat()
        # One of these users may have put a link in its place.
        descriptor = os.open(folder, os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            # Some file systems have no owners, and only a group's members can give it a folder.
            with suppress(OSError):
                os.fchown(descriptor, place.st_uid if os.geteuid() == 0 else -1, place.st_gid)
            own = os.fstat(descriptor)
            if writers := place.st_mode & (0o022 if own.st_gid == place.st_gid else 0o002):
                with suppress(OSError):
                    os.fchmod(descriptor, own.st_mode | writers | place.st_mode & stat.S_ISVTX)
        finally:
            os.close(descriptor)

    def _finish(self, file: IO[bytes], unfinished: Path, path: Path) -> None:
        file.flush()
        os.fsync(file.fileno())
        unfinished.replace(path)
        sync_path(path.parent)

    async def read(self, path: str) -> AsyncIterator[bytes | memoryview]:
        """Yield a value in pieces. Raises: `FileNotFoundError`."""
        file = await self._run(lambda: self._open(self._root / path))
        try:
            while piece := await self._run(lambda: file.read(PIECE_BYTES)):
                yield piece
        finally:
            file.close()

    def _open(self, path: Path) -> IO[bytes]:
        try:
            return path.open("rb")
        except FileNotFoundError as error:
            if self._root.is_dir():
                raise _MissingValue(*error.args) from error
            raise

    async def folders(self) -> AsyncIterator[str]:
        """Yield the names of folders."""
        for name in await self._run(lambda: [each.name for each in self._root.iterdir() if each.is_dir()]):
            yield name

    async def files(self, folder: str) -> dict[str, float]:
        """Return the names in a folder, and when each was written."""

        def look() -> dict[str, float]:
            found: dict[str, float] = {}
            with suppress(FileNotFoundError, NotADirectoryError):
                for each in (self._root / folder).iterdir():
                    with suppress(FileNotFoundError):
                        found[each.name] = each.stat().st_mtime
            return found

        return await self._run(look)

    async def remove(self, path: str) -> None:
        """Remove a file, or a folder with all that is in it."""
        found = self._root / path
        if "/" in path:
            await self._run(lambda: found.unlink(missing_ok=True))
        else:
            await self._run(lambda: shutil.rmtree(found, ignore_errors=True))

    async def _run(self, work: Callable[[], T]) -> T:
        try:
            return await asyncio.to_thread(work)
        except _MissingValue as error:
            raise FileNotFoundError(*error.args) from error
        except OSError as error:
            raise unusable(self._root, error.strerror or error) from error


class _MissingValue(Exception):
    """The folder is there, and the value is not."""
