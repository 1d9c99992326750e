"""Proxies before a server that take only small bodies: what can be sent in pieces is, the rest is refused by name."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

import msgspec
import pytest

import flowfabric
from flowfabric import Client, SubmitManyFailed, Unavailable
from flowfabric.client.joining import REFUSAL_KNOWN_S
from flowfabric.contract import wire
from flowfabric.contract.errors import Forbidden, PayloadTooLarge
from flowfabric.contract.execution import ExecutionReadContext
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import Payload
from flowfabric.contract.stream import FrameInput, StreamAppend, StreamRead
from tests.client.conftest import Served
from tests.client.cutting import Cut, CuttingProxy, cutting
from tests.client.working import claim_one
from tests.clock import Clock

BODY_MAX = 20_000


@pytest.fixture
async def proxy(served: Served) -> AsyncGenerator[CuttingProxy]:
    """A proxy that takes 20 KB at once."""
    async with cutting(served.port) as running:
        running.body_max = BODY_MAX
        yield running


@pytest.fixture
async def client(proxy: CuttingProxy) -> AsyncGenerator[Client]:
    """A client through it."""
    async with flowfabric.connect(proxy.url) as ff:
        yield ff


async def test_pieces_get_smaller(proxy: CuttingProxy, client: Client) -> None:
    """A batch that is refused goes in smaller pieces, in order; the next one in such pieces at once, for a while."""
    clock = Clock()
    batch = [{"n": n, "text": "x" * 200} for n in range(500)]
    runs = await client.submit_many("count", batch)
    for n in (0, 250, 499):
        read = await client.stores.execution.read_context(ExecutionReadContext(execution_id=runs[n].id))
        assert msgspec.json.decode(read.input.data)["n"] == n
    first, *others = proxy.refused
    assert first > 100_000 and 0 < len(others) < 5
    await client.submit_many("count", batch)
    assert proxy.refused == [first, *others]
    await clock.advance(REFUSAL_KNOWN_S)
    proxy.body_max = None
    proxy.seen.clear()
    await client.submit_many("count", batch)
    assert proxy.seen == ["POST /v1/executions/batch"]


async def test_one_item_too_large(client: Client) -> None:
    """An item that does not fit by itself is refused with its size, and takes no other along."""
    batch = [{"text": "x" * (BODY_MAX if n == 7 else 10)} for n in range(50)]
    with pytest.raises(SubmitManyFailed) as caught:
        await client.submit_many("count", batch)
    (refused,) = caught.value.exceptions
    assert isinstance(refused, PayloadTooLarge)
    assert refused.details["index"] == 7
    assert str(refused.details["size_bytes"]) in refused.message
    assert [n for n, run in enumerate(caught.value.runs) if run is None] == [7]


async def test_calls_that_travel_together(proxy: CuttingProxy, client: Client) -> None:
    """They do so in smaller groups after a refusal; one that is too large by itself hears its size."""
    refused: list[int] = []
    for _ in range(4):
        runs = await asyncio.gather(*(client.submit("count", text="x" * 2_000) for _ in range(30)))
        assert len({run.id for run in runs}) == 30
        refused.append(len(proxy.refused))
    assert 0 < refused[0] < refused[-1] == refused[-2]
    assert proxy.seen.count("GET /v1/capabilities") == 1
    with pytest.raises(PayloadTooLarge, match=r"proxy .* 2\d{4} bytes"):
        await client.submit("count", text="x" * BODY_MAX)


async def test_frames(proxy: CuttingProxy, client: Client) -> None:
    """Frames that are too many for one request are appended by several, each once, in their order."""
    run = await client.submit("count")
    lease = await claim_one(client.stores)
    frames = tuple(FrameInput(sequence=n, payload=Payload(b'"%b"' % (b"%d" % n * 900))) for n in range(1, 61))
    append = StreamAppend(execution_id=lease.execution_id, attempt_index=0, fence=lease.fence, frames=frames)
    assert (await client.stores.stream.append(append)).last_sequence == 60
    assert 0 < len(proxy.refused) < 5
    assert (await client.stores.stream.append(append)).duplicates == 60
    page = await client.stores.stream.read(StreamRead(execution_id=ExecutionId(run.id), attempt_index=0))
    assert [frame.sequence for frame in page.frames] == list(range(1, 61))


async def test_nobody_there() -> None:
    """Where no server answers, thousands of items are one refusal, which says so."""
    async with flowfabric.connect("http://127.0.0.1:1") as ff:
        with pytest.raises(Unavailable, match="no server answers"):
            await ff.submit_many("count", [{"n": n} for n in range(5_000)])


async def test_pieces_after_a_lost_reply_are_the_same_runs(proxy: CuttingProxy, client: Client) -> None:
    """The batch is carried out, and its repetition meets a lower limit."""

    def lower_limit(line: str, _: bytes) -> None:
        if "batch" in line:
            proxy.body_max = BODY_MAX

    proxy.body_max, proxy.intercept = None, lower_limit
    proxy.cut("/executions/batch", Cut.REPLY)
    runs = await client.submit_many("count", [{"n": n, "text": "x" * 2_000} for n in range(20)])
    assert proxy.refused
    assert sorted([each.execution_id async for each in client.list()]) == sorted(run.id for run in runs)


@pytest.mark.parametrize("is_split", [False, True])
async def test_a_refusal_after_a_lost_reply(proxy: CuttingProxy, client: Client, is_split: bool) -> None:
    """The token has lost its scope meanwhile. The error does not say to submit stored runs again."""
    body = wire.encode_error(Forbidden(scope="submit"))
    head = b"HTTP/1.1 403 Forbidden\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n"

    def refuse(line: str, _: bytes) -> bytes | None:
        if "batch" in line and is_split and proxy.count("batch") > 1:
            proxy.body_max = BODY_MAX
        return head % len(body) + body if proxy.count("batch") > 2 and "batch" in line else None

    proxy.body_max, proxy.intercept = None, refuse
    proxy.cut("/executions/batch", Cut.REPLY, times=2)
    with pytest.raises(SubmitManyFailed) as caught:
        await client.submit_many("count", [{"n": n, "text": "x" * 2_000} for n in range(20)])
    (error,) = caught.value.exceptions
    assert "the 20 from item 0 on may have been submitted" in error.message
    made = [each.execution_id async for each in client.list()]
    assert (sorted(error.details["execution_ids"]), bool(proxy.refused)) == (sorted(made), is_split)
