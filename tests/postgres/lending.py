"""Connections that outlive a test: a new one costs a server more than most tests do.

Each process of a server reads and plans the functions of a store for itself. So a proxy lends its connections one
after the other: a client has one to itself for as long as it stays, and afterwards its session is as good as new. Who
leaves in the middle of something takes it along.
"""

from __future__ import annotations

import asyncio
import struct
import threading
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from flowfabric.provision.loopback import HOST

_STARTUP: Final = 196_608
_ENCRYPTIONS: Final = frozenset({80_877_103, 80_877_104})
_ASKS_CLIENT: Final = frozenset({3, 5, 10, 11})
"""Requests of a login that the client answers."""
_BYE: Final = b"X\x00\x00\x00\x04"
_MARK: Final = b"as good as new"
_RENEW: Final = (
    b"ROLLBACK; CLOSE ALL; DEALLOCATE ALL; UNLISTEN *; RESET ALL; SELECT pg_advisory_unlock_all(), '%s'\0"
    % _MARK
)
_READY: Final = b"Z\x00\x00\x00\x05I"
_RENEWED_WITHIN_S: Final = 1.0
_CHUNK: Final = 65_536


class _Server:
    """One connection to the server: what it said when somebody had logged in, and its process."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader: Final = reader
        self.writer: Final = writer
        self.greeting = b""
        self.pid = 0
        self.said: asyncio.Task[bytes] | None = None
        """Done when the server says something though nobody asks: it ends the connection."""


class Lender:
    """A proxy before a server, in a thread of its own."""

    def __init__(self, port: int) -> None:
        self.port = 0
        self._target = port
        self._free: Final[defaultdict[bytes, list[_Server]]] = defaultdict(list)
        """By what their clients asked for: user, database, settings."""
        self._busy = 0
        self._changed: Final = threading.Condition()
        self._loop: Final = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, name="lender", daemon=True).start()
        asyncio.run_coroutine_threadsafe(self._open(), self._loop).result()

    def free(self) -> Collection[int]:
        """Return the server's processes that wait for somebody, once all clients have left or a moment has passed."""
        with self._changed:
            self._changed.wait_for(lambda: not self._busy, _RENEWED_WITHIN_S)
            return [server.pid for servers in self._free.values() for server in servers]

    async def _open(self) -> None:
        listener = await asyncio.start_server(self._accept, HOST, 0)
        self.port = listener.sockets[0].getsockname()[1]

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with self._changed:
            self._busy += 1
        server: _Server | None = None
        startup = b""
        is_renewed = False
        try:
            startup = await self._asked(reader, writer)
            server = await self._taken(startup) or await self._login(reader, writer, startup)
            if server is not None:
                is_renewed = await self._lend(server, reader, writer)
        except (OSError, asyncio.IncompleteReadError, struct.error):
            pass
        finally:
            writer.transport.abort()
            with self._changed:
                if server is not None and is_renewed:
                    server.said = asyncio.create_task(server.reader.read(1))
                    self._free[startup].append(server)
                elif server is not None:
                    server.writer.transport.abort()
                self._busy -= 1
                self._changed.notify_all()

    async def _asked(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
        while True:
            head = await reader.readexactly(8)
            length, code = struct.unpack("!II", head)
            if code not in _ENCRYPTIONS:
                return head + await reader.readexactly(length - 8)
            writer.write(b"N")

    async def _taken(self, startup: bytes) -> _Server | None:
        while self._free[startup]:
            with self._changed:
                server = self._free[startup].pop()
            if server.said is not None and not server.said.done():
                server.said.cancel()
                await asyncio.wait({server.said})
                return server
            server.writer.transport.abort()
        return None

    async def _login(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, startup: bytes
    ) -> _Server | None:
        """Have a client log in by itself; None when it is refused, or only wants something cancelled."""
        server = _Server(*await asyncio.open_connection(HOST, self._target))
        try:
            return await self._relay_login(server, reader, writer, startup)
        except BaseException:  # the client may leave in the middle
            server.writer.transport.abort()
            raise

    async def _relay_login(
        self, server: _Server, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, startup: bytes
    ) -> _Server | None:
        server.writer.write(startup)
        is_in = False
        while struct.unpack("!I", startup[4:8])[0] == _STARTUP:
            kind, message = await _message(server.reader)
            (request,) = struct.unpack("!I", message[5:9]) if kind == b"R" else (None,)
            is_in = is_in or request == 0
            if is_in:
                server.greeting += message
            else:
                writer.write(message)
            if request in _ASKS_CLIENT:
                server.writer.write((await _message(reader))[1])
            if kind == b"K":
                (server.pid,) = struct.unpack("!I", message[5:9])
            if kind == b"Z":
                return server
            if kind == b"E":
                break
        await writer.drain()
        with suppress(OSError):
            await server.reader.read()
        server.writer.transport.abort()
        return None

    async def _lend(
        self, server: _Server, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Pass on what both say until the client leaves; say whether its session was renewed."""
        writer.write(server.greeting)
        answering = asyncio.create_task(_answer(server.reader, writer))
        with suppress(OSError):
            while data := await reader.read(_CHUNK):
                server.writer.write(data.removesuffix(_BYE))
                if data.endswith(_BYE):
                    break
        answering.cancel()
        with suppress(asyncio.CancelledError):
            await answering
        server.writer.write(b"Q" + struct.pack("!I", len(_RENEW) + 4) + _RENEW)
        said = b""
        try:
            async with asyncio.timeout(_RENEWED_WITHIN_S):
                while not (said.endswith(_READY) and _MARK in said):
                    data = await server.reader.read(_CHUNK)
                    if not data:
                        return False
                    said += data
        except TimeoutError:
            return False
        return True


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Pass on what the server says; when it ends the connection, so does the client's."""
    with suppress(OSError):
        while data := await reader.read(_CHUNK):
            writer.write(data)
        writer.close()


async def _message(reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
    """Read one message; return its type and all of it."""
    head = await reader.readexactly(5)
    (length,) = struct.unpack("!I", head[1:])
    return head[:1], head + await reader.readexactly(length - 4)
