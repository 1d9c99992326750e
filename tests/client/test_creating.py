"""Submitting to a store that is opened directly, over a connection that dies."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import flowfabric
from flowfabric import Client
from flowfabric.client.creating import Creating
from flowfabric.contract.errors import LaneNotAccepting, OutcomeUnknown, ResourceExhausted
from flowfabric.contract.execution import (
    ExecutionCreate,
    ExecutionCreated,
    ExecutionCreateMany,
    ExecutionDuplicate,
    ExecutionsCreated,
    ItemRefused,
)
from flowfabric.contract.ids import Kind
from flowfabric.provision.valkey import ValkeyServer
from tests.client.conftest import Served
from tests.proxy import proxied

Submit = Callable[[Client], Awaitable[list[str]]]


async def _one(client: Client) -> list[str]:
    return [(await client.submit("resize", number=1)).id]


async def _many(client: Client) -> list[str]:
    return [run.id for run in await client.submit_many("resize", [{"number": number} for number in range(5)])]


async def _workflow(client: Client) -> list[str]:
    run = await client.submit(flowfabric.App("images").workflow("all").add("resize", number=1))
    return [run.id, *[info.execution_id async for info in client.list() if info.flow_id == run.id]]


@pytest.mark.parametrize("submit", [_one, _many, _workflow])
async def test_a_lost_answer_is_asked_for_again(tmp_path: Path, submit: Submit) -> None:
    """What was sent when the connection died is there once, under the id that its submitter is told."""
    with ValkeyServer(tmp_path) as server:
        async with (
            proxied(server.port) as proxy,
            flowfabric.connect(f"valkey://127.0.0.1:{proxy.port}/0") as client,
        ):
            sent = asyncio.Event()

            def hold_first_answer(data: bytes) -> None:
                if b"_execution_create" in data and not sent.is_set():
                    proxy.pass_replies.clear()
                    sent.set()

            proxy.on_request = hold_first_answer
            submitting = asyncio.ensure_future(submit(client))
            await asyncio.wait_for(sent.wait(), 10)
            proxy.cut()
            proxy.pass_replies.set()
            told = await submitting
            assert sorted([info.execution_id async for info in client.list()]) == sorted(told)


async def test_a_busy_store_does_not_make_an_answer_known() -> None:
    """Who asks again and is not let in goes on asking: that answer says nothing of what was sent before."""
    async with flowfabric.connect("sqlite:///:memory:") as client:
        troubles = [OutcomeUnknown("cut"), ResourceExhausted("all connections are in use")]

        async def create(command: ExecutionCreate) -> ExecutionCreated | ExecutionDuplicate:
            reply = await client.stores.execution.create(command)
            if troubles:
                raise troubles.pop(0)
            return reply

        reply = await Creating(client.stores)(create, ExecutionCreate(kind=Kind("resize")))
        assert [info.execution_id async for info in client.list()] == [reply.execution_id]


async def test_a_closed_queue_does_not_make_an_answer_known() -> None:
    async with flowfabric.connect("sqlite:///:memory:") as client:
        troubles = [OutcomeUnknown("cut"), LaneNotAccepting()]

        async def create(_: ExecutionCreate) -> None:
            raise troubles.pop(0)

        with pytest.raises(OutcomeUnknown, match="cut"):
            await Creating(client.stores)(create, ExecutionCreate(kind=Kind("resize")))


@pytest.mark.parametrize("over_server", [False, True])
async def test_an_item_without_an_answer_is_asked_for_again(
    served: Served, monkeypatch: pytest.MonkeyPatch, over_server: bool
) -> None:
    """Where a cluster can say of some items only that they were created, the others are there once all the same."""
    create_many = served.backend.execution.create_many

    async def one_is_lost(command: ExecutionCreateMany) -> ExecutionsCreated:
        first, *others = (await create_many(command)).results
        if isinstance(first, ExecutionCreated):
            first = ItemRefused(code="outcome_unknown", message="cut", retryable=True, details={})
        return ExecutionsCreated(results=(first, *others))

    monkeypatch.setattr(served.backend.execution, "create_many", one_is_lost)
    async with flowfabric.connect(served.url) as server:
        client = server if over_server else Client(served.backend, creating=Creating(served.backend))
        told = await _many(client)
        assert sorted([info.execution_id async for info in client.list()]) == sorted(told)
