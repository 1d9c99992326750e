"""Large requests and replies get through a slow line, instead of timing out together for ever."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric.client.endpoint import parse_endpoint
from flowfabric.client.transport import LARGE_BYTES, Request, Transport, Trouble
from tests.clock import Clock

TIMEOUT_S = 100
HEAD = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: %d\r\n\r\n"


@pytest.fixture
async def line():
    """A function that begins a request, and a queue with the server's end of each."""
    arrived, ends = asyncio.Queue(), []

    def send(size):
        request = Request(method="POST", path="/", body=b"x" * size)
        return asyncio.create_task(transport.exchange(request, TIMEOUT_S))

    async def serve(reader, writer):
        await reader.read(1)
        ends.append(writer)
        arrived.put_nowait(writer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        transport = Transport(parse_endpoint(url), token=None, user_agent="test")
        yield send, arrived
        await transport.close()
        for each in ends:
            each.close()


@pytest.mark.parametrize("piece", [LARGE_BYTES, 10])
async def test_only_large_pieces_renew_the_timeout(line, piece):
    (send, arrived), clock = line, Clock()
    call = send(0)
    server = await arrived.get()
    server.write(HEAD % (5 * piece))
    for _ in range(5):
        await clock.advance(TIMEOUT_S / 3)
        server.write(b"x" * piece)
    if piece == LARGE_BYTES:
        assert len((await call).body) == 5 * piece
    else:
        with pytest.raises(Trouble, match="no reply within"):
            await call


async def test_large_requests_take_turns_after_a_timeout(line):
    (send, arrived), clock = line, Clock()

    async def count_sent(seconds, size=LARGE_BYTES):
        """Begin four requests at once, and answer after so long."""
        calls = [send(size) for _ in range(4)]
        await clock.advance(0)
        assert not any(each.exception().sent for each in calls if each.done())
        ends = [await arrived.get() for each in calls if not each.done()]
        await clock.advance(seconds)
        for each in ends:
            each.write(HEAD % 0)
        await asyncio.gather(*calls, return_exceptions=True)
        return len(ends)

    assert await count_sent(TIMEOUT_S) == 4
    assert await count_sent(0, size=10) == 4
    assert [await count_sent(seconds) for seconds in (TIMEOUT_S / 2, 0, 0, 0)] == [1, 1, 2, 4]
