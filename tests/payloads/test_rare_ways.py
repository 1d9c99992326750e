"""Encrypted values on their less common ways: summaries, schedules, repeated batches, and pieces in a bucket."""

import asyncio
from random import Random

import msgspec
import pytest

from flowfabric import App, Client, Context, backends
from flowfabric.backends.clock import ManualClock
from flowfabric.contract.flow import FlowCreate
from flowfabric.contract.flow_graph import FlowMember, member_id
from flowfabric.contract.ids import Kind, PartitionCounts, mint_execution_id
from flowfabric.contract.payloads import Payload
from flowfabric.contract.stream import StreamReadSummary
from flowfabric.engine.timers import run_due
from flowfabric.payloads.keys import new_key
from flowfabric.payloads.settings import FROM, large_values
from flowfabric.payloads.storage import PIECE_BYTES
from flowfabric.worker import Worker
from tests.payloads.conftest import at_s3, working, write_keys
from tests.worker.rig import opened

OWN_ID = mint_execution_id(PartitionCounts())
app = App("letters")


@app.task
async def write(ctx: Context, name: str) -> None:
    await ctx.stream({"to": name, "pages": {"done": 1, "left": 2}, "note": "a"}, mode="summary")
    await ctx.stream({"pages": {"left": None}, "note": "__ff_null__"}, mode="summary")


@app.task
async def chooses(ctx: Context, name: str) -> list[str]:
    async def turn(value: str) -> str:
        return await ctx.step(ctx.unique_name("turn"), str, value)

    async def later() -> str:
        for _ in range(3):
            await asyncio.sleep(0)  # sleeps: for a round, so that the race has begun
        return await turn("b")

    async def at_once() -> str:
        return ctx.unique_name("turn")

    branches = {"a": at_once(), "late": "1h"} if len(name) > 1 else {"a": turn("a")}
    (_, chosen), other = await asyncio.gather(ctx.first(name, **branches), later())
    if not ctx.is_resumed:
        await ctx.delay("1ms")
    return [chosen, other]


@pytest.mark.parametrize(("name", "chosen"), [("r", "a"), ("r" * 475, "turn")], ids=["step", "at once"])
async def test_a_choice_outside_of_the_store_lets_no_branch_overtake(name, chosen, folder, monkeypatch):
    """That branch would take the number, and so the result, of the winner's step."""
    monkeypatch.setenv(FROM, "1")
    async with opened() as (_, backend), Worker(backend, app):
        assert await (await Client(backend).submit(chooses, name)).result(timeout="20s") == [chosen, "b"]


async def test_summaries_schedules_and_batches(keys, tmp_path, monkeypatch):
    async with working("server", app, tmp_path) as ff:
        (run,) = await ff.submit_many(write, [{"name": "Erna"}], keys=["one"])
        await run.result(timeout="60s")
        await ff.schedules.set(write, "@yearly", arguments={"name": "Erna"})
        write_keys(keys, f"{new_key('two')}\n{keys.read_text()}", monkeypatch)
        (again,) = await ff.submit_many(write, [{"name": "Erna"}], keys=["one"])
        assert (again.id, again.duplicate) == (run.id, True)
        assert (await ff.schedules.describe("write")).input.data == b'{"name":"Erna"}'
        summary = await ff.stores.stream.read_summary(StreamReadSummary(execution_id=run.id, attempt_index=0))
        assert msgspec.json.decode(summary.document) == {"to": "Erna", "pages": {"done": 1}, "note": None}


@pytest.mark.parametrize("change", ["key", "order", "key of a large input"])
async def test_a_repeated_submit_under_its_own_id_makes_no_second_run(change, keys, folder, monkeypatch):
    """The store sees other bytes for the same input."""
    name = "Erna" * (100_000 if "large" in change else 1)
    async with opened(engine=False) as (_, backend):
        ff = Client(backend)
        await ff.submit("write", name=name, to="Lac", execution_id=OWN_ID)
        if change != "order":
            write_keys(keys, f"{new_key('two')}\n{keys.read_text()}", monkeypatch)
        arguments = {"to": "Lac", "name": name} if change == "order" else {"name": name, "to": "Lac"}
        again = await ff.submit("write", **arguments, execution_id=OWN_ID)
        assert (again.id, again.duplicate) == (OWN_ID, True)


@pytest.mark.parametrize("new", ["small", "large", "member"])
async def test_a_new_run_does_not_take_the_key_of_a_removed_one_with_its_id(new, keys, folder, monkeypatch):
    clock = ManualClock()
    backend = await backends.connect("sqlite:///:memory:", clock=clock)
    try:
        ff = Client(backend)
        async with Worker(backend, app):
            await (await ff.submit(write, "Erna", execution_id=OWN_ID)).result(timeout="20s")
        write_keys(keys, f"{new_key('two')}\n{keys.read_text()}", monkeypatch)
        clock.advance(30 * 86_400_000)
        await run_due(backend)
        name, run = "Erna" * (100_000 if new == "large" else 1), OWN_ID
        if new == "member":
            member = FlowMember(name="a", kind=Kind("write"), input=Payload(b'{"name":"Erna"}'))
            await ff.stores.flow.create(FlowCreate(flow_id=OWN_ID, flow_kind=Kind("f"), members=(member,)))
            run = member_id(OWN_ID, "a")
        else:
            assert not (await ff.submit(write, name, execution_id=OWN_ID)).duplicate
        write_keys(keys, keys.read_text().splitlines()[0], monkeypatch)
        assert await ff.run(run).input() == {"name": name}
    finally:
        await backend.close()


async def test_several_pieces_in_a_bucket(keys, s3, monkeypatch):
    at_s3(s3, monkeypatch)
    data, values = Random(1).randbytes(PIECE_BYTES + 1), large_values()
    reference = await values.keep(data, "application/octet-stream", OWN_ID)
    assert (await values.get(reference)).data == data
