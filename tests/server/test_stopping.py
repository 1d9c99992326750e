"""Stopping: not ready, no new connections, long waits end at once, requests in flight finish."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sqlite3
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp
import pytest

from flowfabric import backends
from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.ids import Kind, mint_uuid
from flowfabric.server.run import GRACE_S, RunningServer, listening
from flowfabric.server.settings import ServerSettings
from tests.clock import Clock
from tests.server.conftest import MEMORY
from tests.server.talking import PATIENCE_S, Site, Socket, connected, until

TAILS = 16
PING = b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n"


@asynccontextmanager
async def served(*, delay_s: int = 0) -> AsyncGenerator[RunningServer]:
    """Run a server that listens to signals, over a store of its own."""
    backend = await backends.connect(MEMORY)
    try:
        settings = ServerSettings.load({}, listen="127.0.0.1:0", shutdown_delay_s=delay_s)
        async with listening(backend, settings, signals=True) as (server, _):
            yield server
    finally:
        await backend.close()


async def _tails(site: Site, count: int) -> list[asyncio.Task[Any]]:
    path = f"/v1/executions/{quote(await site.create(), safe='')}/stream/tail?wait_ms=30000"
    held: list[asyncio.Task[Any]] = []
    for number in range(1, count + 1):
        held.append(asyncio.create_task(site.get(f"{path}&after=0:0-0")))
        await until(lambda number=number: site.application.load.waits == number)
    return held


async def test_readiness(site: Site) -> None:
    """A server that is stopping is not ready, but still alive and still answers."""
    site.application.drain()
    reply = await site.get("/readyz")
    assert (reply.status, reply.code) == (503, "unavailable")
    assert (await site.get("/healthz")).status == 200
    assert (await site.post("/v1/executions", {"kind": "k"})).status == 201


async def test_waits_end_when_stopping(site: Site) -> None:
    """Waits end at once: they answer what they have, or that the caller should come again.

    Acceptance: waits-end-when-stopping
    """
    tails = await _tails(site, TAILS)
    body = {"worker_instance": "w-1", "lanes": ["empty"], "wait_ms": 30_000}
    claim = asyncio.create_task(site.post("/v1/workers/w/claim", body))
    await until(lambda: site.application.load.waits == TAILS + 1)
    site.application.drain()
    replies = await asyncio.wait_for(asyncio.gather(*tails, claim), PATIENCE_S)
    for reply in replies:
        assert reply.status == 200 or (reply.status, reply.code) == (503, "unavailable")
    assert site.application.load.waits == 0


async def test_what_is_leased_while_stopping_is_answered(tmp_path: Path) -> None:
    """A claim that is being leased something is answered with it, not sent to another server that has the same store.

    That one would answer with the lease, too, while this one hands it back.
    """
    file = tmp_path / "store.db"
    backend = await backends.connect(f"sqlite:///{file}")
    holder = sqlite3.connect(file, isolation_level=None)
    try:
        settings = ServerSettings.load({}, listen="127.0.0.1:0")
        async with listening(backend, settings) as (server, _), aiohttp.ClientSession() as session:
            site = Site(server.url, backend, session, server.application)
            execution_id = await site.create()
            holder.execute("begin immediate")
            body = {
                "worker_instance": "w-1",
                "lanes": ["default"],
                "wait_ms": 30_000,
                "claim_id": mint_uuid(),
            }
            claim = asyncio.create_task(site.post("/v1/workers/w/claim", body))
            await until(lambda: site.application.load.waits == 1)
            site.application.drain()
            await until(lambda: site.application.load.waits == 0)
            holder.execute("rollback")
            reply = await asyncio.wait_for(claim, PATIENCE_S)
            assert [lease["execution_id"] for lease in reply.json.get("leases", ())] == [execution_id]
    finally:
        holder.close()
        await backend.close()


async def test_a_cancel_that_waits_is_not_denied(site: Site) -> None:
    """`unavailable` would say that nothing was changed."""
    members = [{"name": "a", "kind": "k"}]
    flow = (await site.post("/v1/flows", {"flow_kind": "f", "members": members})).json["flow_id"]
    await site.post("/v1/workers/w/claim", {"worker_instance": "w-1", "lanes": ["default"]})
    body = {"cancellation_policy": "cancel_pending", "wait_ms": 30_000}
    cancel = asyncio.create_task(site.post(f"/v1/flows/{quote(flow, safe='')}/cancel", body))
    await until(lambda: site.application.load.waits == 1)
    site.application.drain()
    assert (await asyncio.wait_for(cancel, PATIENCE_S)).code == "outcome_unknown"


async def test_no_wait_begins_when_stopping(site: Site) -> None:
    """A server that is stopping lets no wait begin."""
    site.application.drain()
    body = {"worker_instance": "w-1", "lanes": ["empty"], "wait_ms": 30_000}
    reply = await asyncio.wait_for(site.post("/v1/workers/w/claim", body), PATIENCE_S)
    assert reply.status == 200 or (reply.status, reply.code) == (503, "unavailable")


async def test_events_end_when_stopping(site: Site) -> None:
    """A followed stream ends without its last event, so that the follower comes back and resumes."""
    path = f"/v1/executions/{quote(await site.create(), safe='')}/stream/tail"
    async with connected(site) as socket:
        socket.write(f"GET {path} HTTP/1.1\r\nhost: a\r\naccept: text/event-stream\r\n\r\n".encode())
        await until(lambda: site.application.load.waits == 1)
        site.application.drain()
        await until(lambda: site.application.load.waits == 0)
        answer = await asyncio.wait_for(socket.reader.readuntil(b"0\r\n\r\n"), PATIENCE_S)
        assert b"event: closed" not in answer


@pytest.mark.parametrize("waiting", [0, TAILS])
async def test_stop_is_prompt(waiting: int) -> None:
    """A server stops long before its grace is over, also with 16 tails and as many followers waiting.

    Acceptance: shutdown-under-tails-is-prompt
    """
    backend = await backends.connect(MEMORY)
    loop = asyncio.get_running_loop()
    try:
        created = await backend.execution.create(ExecutionCreate(kind=Kind("k")))
        path = f"/v1/executions/{quote(created.execution_id, safe='')}/stream/tail"
        settings = ServerSettings.load({}, listen="127.0.0.1:0")
        sockets: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
        async with listening(backend, settings) as (server, _):
            host, port = server.url.removeprefix("http://").split(":")
            for number in range(waiting):
                for request in (f"{path}?wait_ms=30000&after=9:0-0", path):
                    reader, writer = await asyncio.open_connection(host, int(port))
                    accept = "*/*" if "wait_ms" in request else "text/event-stream"
                    writer.write(f"GET {request} HTTP/1.1\r\nhost: a\r\naccept: {accept}\r\n\r\n".encode())
                    sockets.append((reader, writer))
                wanted = 2 * number + 2
                await until(lambda wanted=wanted: server.application.load.waits == wanted)
            started = loop.time()
        assert loop.time() - started < GRACE_S / 3
        for reader, writer in sockets:
            answer = await asyncio.wait_for(reader.read(), PATIENCE_S)
            assert answer.startswith(b"HTTP/1.1 ")
            writer.close()
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(host, int(port))
    finally:
        await backend.close()


@pytest.mark.parametrize("turns", range(5))
async def test_connections_that_come_as_it_stops(turns: int) -> None:
    """Whatever comes first, a request on a connection being taken is answered; a silent one holds nothing up."""
    loop = asyncio.get_running_loop()
    with socket.socket() as silent, socket.socket() as asking:
        async with served() as server:
            host, port = server.url.removeprefix("http://").split(":")
            silent.connect((host, int(port)))
            asking.connect((host, int(port)))
            asking.sendall(PING)
            for _ in range(turns):
                await asyncio.sleep(0)
            started = loop.time()
        assert loop.time() - started < GRACE_S / 3
        asking.settimeout(PATIENCE_S)
        answer = asking.recv(65_536)
        assert answer.startswith(b"HTTP/1.1 200 ") and b"connection: close" in answer


async def test_a_request_on_an_idle_connection_as_it_stops() -> None:
    """It is answered, and its client told to go elsewhere with the next."""
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(served())
        host, port = server.url.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        bare = Socket(reader, writer)
        bare.write(PING)
        assert "connection" not in (await bare.reply()).headers
        stopping = asyncio.create_task(stack.aclose())
        await server.application.load.draining.wait()
        bare.write(PING)
        reply = await bare.reply()
        assert (reply.status, reply.headers["connection"]) == (200, "close")
        assert await bare.closed() == b""
        writer.close()
        await stopping


# Told by a signal -------------------------------------------------------------------------------------------------


async def test_it_leaves_before_it_stops() -> None:
    """After SIGTERM it is not ready and answers as ever for the time that load balancers need, then it stops."""
    clock = Clock()
    async with served(delay_s=3_600) as server, aiohttp.ClientSession() as session:
        path = f"{server.url}/v1/workers/w/claim"
        body = {"worker_instance": "w-1", "lanes": ["default"], "wait_ms": 30_000}
        claim = asyncio.create_task(session.post(path, json=body))
        load = server.application.load
        await until(lambda: load.waits == 1)
        os.kill(os.getpid(), signal.SIGTERM)
        await until(lambda: load.is_leaving)
        async with session.get(f"{server.url}/readyz") as response:
            assert (response.status, response.headers["connection"]) == (503, "close")
        async with session.post(f"{server.url}/v1/executions", json={"kind": "k"}) as response:
            assert response.status == 201
        assert len((await (await claim).json())["leases"]) == 1
        assert not load.draining.is_set()
        await clock.advance(3_600)
        await load.draining.wait()


@pytest.mark.parametrize("then", [signal.SIGTERM, signal.SIGINT])
async def test_a_second_signal_shortens_it(then: signal.Signals) -> None:
    """Whoever does not want to wait sends another signal, and requests are answered all the same."""
    async with served(delay_s=3_600) as server:
        load = server.application.load
        os.kill(os.getpid(), signal.SIGTERM)
        await until(lambda: load.is_leaving)
        os.kill(os.getpid(), then)
        await asyncio.wait_for(load.draining.wait(), PATIENCE_S)


async def test_a_person_does_not_wait() -> None:
    """Ctrl-C stops it at once."""
    async with served(delay_s=3_600) as server:
        os.kill(os.getpid(), signal.SIGINT)
        await asyncio.wait_for(server.application.load.draining.wait(), PATIENCE_S)


# ------------------------------------------------------------------------------------------------------------------


async def test_request_in_flight_is_answered() -> None:
    """A request whose body is still on its way when the server stops is read and answered."""
    backend = await backends.connect(MEMORY)
    body = b'{"kind":"k"}'
    try:
        settings = ServerSettings.load({}, listen="127.0.0.1:0")
        async with listening(backend, settings) as (server, _):
            host, port = server.url.removeprefix("http://").split(":")
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(
                b"POST /v1/executions HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n"
                b"content-length: %d\r\nexpect: 100-continue\r\n\r\n" % len(body)
            )
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 100 ")
            writer.write(body[:5])

            async def finish() -> None:
                await server.application.load.draining.wait()
                writer.write(body[5:])

            finishing = asyncio.create_task(finish())
        answer = await asyncio.wait_for(reader.read(), PATIENCE_S)
        await finishing
        assert answer.startswith(b"HTTP/1.1 201 ")
        writer.close()
    finally:
        await backend.close()
