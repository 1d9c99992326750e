"""Encrypted values on their less common ways: summaries, schedules, repeated batches, and pieces in a bucket."""

from random import Random

import msgspec

from flowfabric import App, Context
from flowfabric.contract.ids import PartitionCounts, mint_execution_id
from flowfabric.contract.stream import StreamReadSummary
from flowfabric.payloads.keys import new_key
from flowfabric.payloads.settings import large_values
from flowfabric.payloads.storage import PIECE_BYTES
from tests.payloads.conftest import at_s3, working, write_keys

app = App("letters")


@app.task
async def write(ctx: Context, name: str) -> None:
    await ctx.stream({"to": name, "pages": {"done": 1, "left": 2}, "note": "a"}, mode="summary")
    await ctx.stream({"pages": {"left": None}, "note": "__ff_null__"}, mode="summary")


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


async def test_several_pieces_in_a_bucket(keys, s3, monkeypatch):
    at_s3(s3, monkeypatch)
    data, values = Random(1).randbytes(PIECE_BYTES + 1), large_values()
    reference = await values.keep(data, "application/octet-stream", mint_execution_id(PartitionCounts()))
    assert (await values.get(reference)).data == data
