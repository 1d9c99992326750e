"""Connections: how many there may be, what counts, and that all of them are given back."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack
from http.client import HTTPConnection
from urllib.parse import quote

import pytest
import uvloop

from flowfabric import backends
from flowfabric.client.sse import EventParser
from flowfabric.server.connections import SPARE_AFTER_S
from flowfabric.server.run import listening
from flowfabric.server.settings import ServerSettings
from tests.clock import Clock
from tests.server.conftest import Start
from tests.server.talking import PATIENCE_S, Site, Socket, ask, connected, until

MOST = 8
PING = b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n"
CLAIM = b'{"worker_instance":"w-1","lanes":["default"],"wait_ms":30000}'
WAITING_CLAIM = (
    b"POST /v1/workers/w/claim HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n"
    b"content-length: %d\r\n\r\n%b" % (len(CLAIM), CLAIM)
)


async def is_served(site: Site) -> bool:
    """Say whether a new connection is served rather than turned away."""
    async with connected(site) as bare:
        bare.write(PING)
        return (await bare.reply()).status == 200


async def all_ended(site: Site) -> None:
    """Wait until the server has let go of every connection."""
    await until(lambda: site.application.load.connections == 0)


async def established(stack: AsyncExitStack, site: Site, count: int) -> list[Socket]:
    """Open connections that the server has taken."""
    found = [await stack.enter_async_context(connected(site)) for _ in range(count)]
    for bare in found:
        bare.write(PING)
        assert (await bare.reply()).status == 200
    return found


async def test_one_too_many(start: Start) -> None:
    """A connection beyond the limit is told to come back, the others go on, and its place is free again later."""
    site = await start(connections=MOST)
    async with AsyncExitStack() as stack:
        held = await established(stack, site, MOST)
        reply = await ask(site, PING)
        assert (reply.status, reply.code) == (429, "resource_exhausted")
        assert reply.headers["connection"] == "close"
        assert int(reply.headers["retry-after"]) >= 1
        for bare in held:
            bare.write(PING)
            assert (await bare.reply()).status == 200
    await all_ended(site)
    assert await is_served(site)


async def test_idle_connections_make_room(start: Start) -> None:
    """A server that is full of connections nobody uses takes new ones, and ends those."""
    site, clock = await start(connections=MOST), Clock()
    async with AsyncExitStack() as stack:
        held = await established(stack, site, MOST)
        await clock.advance(SPARE_AFTER_S)
        held[0].write(PING)
        assert (await held[0].reply()).headers.get("connection") is None
        await established(stack, site, MOST - 1)
        assert not await is_served(site)
        held[0].write(PING)
        assert (await held[0].reply()).status == 200
        for bare in held[1:]:
            assert await bare.closed() == b""


async def test_long_waits_are_counted_apart(start: Start) -> None:
    """Requests that wait long take no place of those that do not, however many wait."""
    site = await start(connections=MOST)
    async with AsyncExitStack() as stack:
        for number in range(1, 4 * MOST + 1):
            waiting = await stack.enter_async_context(connected(site))
            waiting.write(WAITING_CLAIM)
            await until(lambda number=number: site.application.load.waits == number)
        await established(stack, site, MOST - 1)
        assert await is_served(site)


async def test_followers_are_counted_apart(start: Start) -> None:
    """Connections that follow a stream are waits too, and end with their clients."""
    site = await start(connections=2)
    path = f"/v1/executions/{quote(await site.create(), safe='')}/stream/tail"
    async with AsyncExitStack() as stack:
        for number in range(1, 11):
            following = await stack.enter_async_context(connected(site))
            following.write(f"GET {path} HTTP/1.1\r\nhost: a\r\naccept: text/event-stream\r\n\r\n".encode())
            await until(lambda number=number: site.application.load.waits == number)
        assert await is_served(site)
    await until(lambda: site.application.load.waits == 0)
    await all_ended(site)
    assert await is_served(site)


@pytest.mark.parametrize("part", [b"", b"GET /heal", WAITING_CLAIM[:-5], WAITING_CLAIM, PING * 3])
async def test_clients_that_vanish(start: Start, part: bytes) -> None:
    """Connections that break off at any point give their place back."""
    site = await start(connections=MOST)
    for _ in range(3 * MOST):
        async with connected(site) as bare:
            bare.write(part)
            await bare.writer.drain()
            bare.writer.transport.abort()
    await ask(site, PING)  # the server takes connections in their order, so it has taken all the others too
    await all_ended(site)
    assert site.application.load.waits == 0
    async with AsyncExitStack() as stack:
        await established(stack, site, MOST)


async def test_http_1_0(site: Site) -> None:
    """A client of the older protocol gets its answer and the end of the connection."""
    async with connected(site) as bare:
        bare.write(b"GET /healthz HTTP/1.0\r\n\r\n")
        assert (await bare.reply()).status == 200
        assert await bare.closed() == b""


async def test_http_1_0_knows_less(site: Site) -> None:
    """It has no chunks and no answers before the answer: an endless body ends with the connection."""
    head = b"POST /v1/executions HTTP/1.0\r\nexpect: 100-continue\r\ncontent-type: application/json\r\n"
    assert (await ask(site, head + b'content-length: 12\r\n\r\n{"kind":"k"}')).status == 201
    lease = await site.claim()
    await site.complete(lease)
    path = quote(lease.execution_id, safe="")
    async with connected(site) as bare:
        bare.write(
            f"GET /v1/executions/{path}/stream/tail HTTP/1.0\r\naccept: text/event-stream\r\n\r\n".encode()
        )
        head, _, events = (await bare.closed()).partition(b"\r\n\r\n")
    assert b"transfer-encoding" not in head
    assert EventParser().feed(events)[-1].name == "closed"
    assert events.startswith(b"id: ")


async def test_upgrades_are_declined(site: Site) -> None:
    """A request to change the protocol is answered in the one there is."""
    for wanted in (b"websocket", b"h2c", b"TLS/1.0"):
        head = b"GET /healthz HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: " + wanted
        assert (await ask(site, head + b"\r\n\r\n")).status == 200


@pytest.mark.parametrize(
    ("length", "body"),
    [
        (b"content-length: %d" % len(PING), PING),
        (b"content-length: 12", b'{"kind":"k"}'),
        (b"transfer-encoding: chunked", b'c\r\n{"kind":"k"}\r\n0\r\n\r\n'),
    ],
)
@pytest.mark.parametrize("apart", [False, True])
async def test_a_declined_upgrade_has_a_body(site: Site, length: bytes, body: bytes, apart: bool) -> None:
    """Java's client offers HTTP/2 with every request: the body stays the request's, and is never the next one."""
    head = b"POST /v1/executions HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: h2c\r\n"
    head += b"content-type: application/json\r\n%b\r\n\r\n" % length
    async with connected(site) as bare:
        for _ in range(2):
            bare.write(head if apart else head + body + PING)
            if apart:
                await ask(site, PING)  # the server has read the head by then
                bare.write(body + PING)
            assert (await bare.reply()).status == (400 if body == PING else 201)
            assert (await bare.reply()).json == {"status": "ok"}


async def test_an_answer_before_the_end_of_the_request(site: Site) -> None:
    """Who is answered before its body has arrived is told that the connection ends, and does not use it again."""
    host, port = site.address

    def ask_twice() -> list[int]:
        client = HTTPConnection(host, port, timeout=PATIENCE_S)
        found: list[int] = []
        for method, path, body in (("POST", "/nope", b"x" * 400_000), ("GET", "/healthz", None)):
            client.request(method, path, body)
            reply = client.getresponse()
            reply.read()
            found.append(reply.status)
        client.close()
        return found

    assert await asyncio.to_thread(ask_twice) == [404, 200]


async def test_expectations(site: Site) -> None:
    """A client that asks first is told to go on, or gets the refusal in place of it."""
    head = b"POST /v1/executions HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\nexpect: 100-continue\r\n"
    async with connected(site) as bare:
        bare.write(head + b"content-length: 12\r\n\r\n")
        assert await bare.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        bare.write(b'{"kind":"k"}')
        assert (await bare.reply()).status == 201
    reply = await ask(site, head + b"content-length: 99999999\r\n\r\n")
    assert (reply.status, reply.code) == (413, "payload_too_large")


async def test_busy_pools_leave_room_for_new_clients(start: Start) -> None:
    site, clock = await start(connections=20), Clock()
    async with AsyncExitStack() as stack:
        await established(stack, site, 18)
        assert (await ask(site, PING)).headers["connection"] == "close"
        assert await is_served(site)
        await clock.advance(SPARE_AFTER_S)
        assert "connection" not in (await ask(site, PING)).headers


def test_a_server_raises_its_limit_of_open_files() -> None:
    program = """
import asyncio, os, resource
from flowfabric.server.run import ServerSettings, serve
async def on_ready(url):
    os._exit(resource.getrlimit(resource.RLIMIT_NOFILE)[0] != 900)
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 900))
asyncio.run(serve(ServerSettings.load({}, listen="127.0.0.1:0", store="sqlite:///:memory:"), on_ready))
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_a_busy_server_takes_all_new_connections_at_once() -> None:
    """uvloop alone takes one in each round of the loop, however long that is."""

    async def count_after_ten_rounds() -> int:
        backend = await backends.connect("sqlite:///:memory:")
        async with listening(backend, ServerSettings.load({}, listen="127.0.0.1:0")) as (server, _):
            address = ("127.0.0.1", int(server.url.rpartition(":")[2]))
            with ExitStack() as stack:
                for _ in range(100):
                    stack.enter_context(socket.create_connection(address))
                for _ in range(10):
                    await asyncio.sleep(0)
                count = server.application.load.connections
        await backend.close()
        return count

    assert uvloop.run(count_after_ten_rounds()) == 100
