"""A server that speaks TLS, as managed ones do: it is terminated here, before the session's plain one."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import struct
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from flowfabric.provision.loopback import HOST

NAME: Final = "work.test"
_TLS_REQUEST: Final = struct.pack("!II", 8, 80_877_103)


def certify(folder: Path) -> None:
    """Make `ca.pem`, and `server.pem` for 127.0.0.1 and `NAME`, with its key."""
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
    for command in (
        (
            "req",
            "-x509",
            *key,
            "-keyout",
            "ca.key",
            "-out",
            "ca.pem",
            "-days",
            "2",
            "-subj",
            "/CN=test",
            "-addext",
            "keyUsage=keyCertSign",
        ),
        ("req", *key, "-keyout", "server.key", "-out", "server.csr", "-subj", "/CN=server"),
        (
            *("x509", "-req", "-in", "server.csr", "-CA", "ca.pem", "-CAkey", "ca.key", "-CAcreateserial"),
            *("-days", "2", "-extfile", "names.cnf", "-out", "server.pem"),
        ),
    ):
        (folder / "names.cnf").write_text(f"subjectAltName=IP:{HOST},DNS:{NAME}\n")
        subprocess.run(["openssl", *command], cwd=folder, check=True, capture_output=True)


@contextlib.asynccontextmanager
async def terminated(port: int, folder: Path) -> AsyncIterator[int]:
    """Accept nothing but TLS before a server, with the certificate in a folder; yields the port."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.pem", folder / "server.key")
    tasks: set[asyncio.Task[None]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        tasks.add(task)
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            if await reader.readexactly(8) == _TLS_REQUEST:
                writer.write(b"S")
                await writer.start_tls(context)
                up_reader, up_writer = await asyncio.open_connection(HOST, port)
                await asyncio.gather(_pass_on(reader, up_writer), _pass_on(up_reader, writer))
        writer.transport.abort()
        tasks.discard(task)

    server = await asyncio.start_server(serve, HOST, 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        await server.wait_closed()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(65_536):
        writer.write(data)
        await writer.drain()
    writer.transport.abort()
