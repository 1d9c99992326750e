"""Large values in a bucket: S3 and compatible servers, Google Cloud Storage, Azure."""

from __future__ import annotations

import os
import re
from collections.abc import AsyncIterable, AsyncIterator
from datetime import timedelta
from functools import cache
from typing import Any, Final, NoReturn

from flowfabric.contract.errors import FlowFabricError, Misuse
from flowfabric.payloads.storage import PIECE_BYTES, in_pieces, unusable

RETRIED_FOR: Final = timedelta(seconds=10)
UPLOADS: Final = 4
"""Pieces on their way at once."""
PARTS_MAX: Final = 9_000
"""Of one upload: S3 takes 10,000."""
_CODE: Final = re.compile(r"<Code>([\w.]{1,80})</Code>")
_first_process: Final = cache(os.getpid)


class Bucket:
    """A part of a bucket, by its URL: `s3://bucket/prefix`, `gs://`, `az://`.

    Everything else is taken from the variables that other programs use for it: AWS_ACCESS_KEY_ID, AWS_REGION,
    AWS_ENDPOINT_URL and so on, or the role of the machine.
    """

    def __init__(self, url: str) -> None:
        """Raises: `Misuse` when the library is missing, or it cannot be a bucket's URL."""
        try:
            import obstore  # noqa: PLC0415 -- an extra
            from obstore.exceptions import BaseError  # noqa: PLC0415
            from obstore.store import from_url  # noqa: PLC0415
        except ModuleNotFoundError as error:
            raise Misuse(
                "large payloads in a bucket need a library: pip install 'flowfabric[buckets]'"
            ) from error
        self._url: str = url
        self._obstore: Any = obstore
        self._error: type[Exception] = BaseError
        try:
            self._store: Any = from_url(
                url,
                client_options={"connect_timeout": "5s", "timeout": "5m", "allow_http": True},
                retry_config={"max_retries": 8, "retry_timeout": RETRIED_FOR},
            )
        except (BaseError, ValueError) as error:
            raise Misuse(f"{url} is no bucket's URL that can be used: {_first_line(error)}") from error

    def __str__(self) -> str:
        return self._url

    @property
    def _library(self) -> Any:
        """The library starts its threads at the first request, and a forked process would wait for them for ever."""
        if _first_process() != os.getpid():
            raise Misuse(
                "a bucket was used before the process forked, and its library cannot go on here: start each process "
                'afresh (multiprocessing with "spawn", uWSGI with --lazy-apps, Gunicorn without --preload)'
            )
        return self._obstore

    async def write(self, path: str, pieces: AsyncIterable[bytes | memoryview], size: int) -> None:
        """Keep bytes: an object is there as a whole or not at all."""
        failed: list[FlowFabricError | OSError] = []

        async def reuse() -> AsyncIterator[bytes | memoryview]:
            try:
                async for piece in in_pieces(pieces):
                    yield piece
            except (FlowFabricError, OSError) as error:  # the library would say it in its own words
                failed.append(error)
                raise

        try:
            await self._library.put_async(
                self._store,
                path,
                # The library sends any stream in parts: three requests at least.
                b"".join([piece async for piece in reuse()]) if size < PIECE_BYTES else reuse(),
                chunk_size=max(PIECE_BYTES, size // PARTS_MAX),
                max_concurrency=UPLOADS,
            )
        except Exception as error:
            if failed:
                raise failed[0] from None
            self._fail(error)

    async def read(self, path: str) -> AsyncIterator[bytes | memoryview]:
        """Yield a value in pieces. Raises: `FileNotFoundError`.

        A download that breaks off goes on if it has made progress: a large file outlasts the timeout of one request.
        """
        offset, options = 0, dict[str, Any]()
        while True:
            begun_at, version = offset, None
            try:
                found = await self._library.get_async(self._store, path, options=options)
                version = found.meta["e_tag"]
                async for piece in found.stream(min_chunk_size=PIECE_BYTES):
                    offset += len(piece)
                    yield memoryview(piece)
                return
            except FileNotFoundError:
                raise
            except Exception as error:
                if offset == begun_at or version is None:
                    self._fail(error)
            options = {"range": {"offset": offset}, "if_match": version}

    async def folders(self) -> AsyncIterator[str]:
        """Yield the names of folders."""
        for prefix in (await self._list(None))["common_prefixes"]:
            yield prefix.rstrip("/")

    async def files(self, folder: str) -> dict[str, float]:
        """Return the names in a folder, and when each was written."""
        objects = (await self._list(f"{folder}/"))["objects"]
        return {each["path"].rpartition("/")[2]: each["last_modified"].timestamp() for each in objects}

    async def remove(self, path: str) -> None:
        """Remove a file, or a folder with all that is in it."""
        paths = [path] if "/" in path else [f"{path}/{name}" for name in await self.files(path)]
        try:
            if paths:
                await self._library.delete_async(self._store, paths)
        except FileNotFoundError:
            return
        except Exception as error:
            self._fail(error)

    async def _list(self, prefix: str | None) -> Any:
        try:
            return await self._library.list_with_delimiter_async(self._store, prefix)
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> NoReturn:
        """Raise an error of the library as `Unavailable`, and any other as it is."""
        if type(error).__name__ == "RustPanic":  # it cannot be imported, and gives no reason
            reason = "no request can be made: an endpoint may lack http:// or https://, or a key may end in a newline"
        elif isinstance(error, self._error | OSError):
            # A wrong key, a missing right and a wrong clock all have the status 403: only the answer tells them apart.
            reason = (f"{found[1]}: " if (found := _CODE.search(str(error))) else "") + _first_line(error)
        else:
            raise error
        raise unusable(self._url, reason) from error


def _first_line(error: Exception) -> str:
    """Return the first line of an error: the others are for the library's developers."""
    return str(error).strip().partition("\n")[0][:300]
