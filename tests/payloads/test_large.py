"""Large values and files: everything that a run has may be large, on every store and in every place."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

import flowfabric
from flowfabric import App, Context, File
from flowfabric.cli.exits import next_step
from flowfabric.contract.errors import Corrupt, IdempotencyConflict, OutcomeUnknown, Unavailable
from flowfabric.contract.execution import ExecutionReadContext, ExecutionReadResult, ResultCompleted
from flowfabric.contract.flow import FlowCall, FlowMember
from flowfabric.contract.lease import LeaseClaim
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.step import StepList
from flowfabric.payloads.large import LargeValues
from tests.payloads.conftest import S3, at_s3, working

SIZE = 300_000
app = App("large")


def noise(seed: int, size: int = SIZE) -> bytes:
    """Return bytes that are the same for the same seed."""
    return random.Random(seed).randbytes(size)


@app.task
async def turned(ctx: Context, tenant: str, film: bytes) -> bytes:
    half = await ctx.step("half", lambda: film[::-1])
    again = await ctx.step("again", lambda: film)
    await ctx.sleep("a moment", "10ms")  # the handler starts again, with what it has kept
    return half + again[:0] + tenant.encode()


@app.task
async def measured(film: bytes) -> dict[str, Any]:
    return {"size": len(film), "film": film.hex()}


@app.task
async def called(ctx: Context, film: bytes) -> list[int]:
    one = await ctx.call(turned, "a", film)
    several = await ctx.map(measured, [film, one])
    return [len(one), *(each["size"] for each in several), sum(len(each["film"]) for each in several)]


async def test_all_that_a_run_has_may_be_large(store: str, tmp_path: Path) -> None:
    async with working(store, app, tmp_path) as ff:
        film = noise(1)
        run = await ff.submit(turned, "acme", film)
        assert await run.result(timeout="60s") == film[::-1] + b"acme"
        assert [step.value for step in await run.steps()][:2] == [film[::-1], film]
        assert [step.value for step in await run.steps(values=False)][:2] == [None, None]
        behind: Any = ff.stores.inner  # pyright: ignore
        kept = (await behind.execution.read_context(ExecutionReadContext(execution_id=run.id))).input.data
        assert len(kept) < 1_000 and b'"tenant":"acme"' in kept, "people and limits see what is small"
        end = await behind.execution.read_result(ExecutionReadResult(execution_id=run.id))
        assert isinstance(end, ResultCompleted) and end.result is not None and len(end.result.data) < 1_000
        journal = await behind.step.list(StepList(execution_id=run.id))
        assert all(len(step.payload.data) < 1_000 for step in journal.steps)

        run = await ff.submit(called, film)
        assert await run.result(timeout="60s") == [SIZE + 1, SIZE, SIZE + 1, 4 * SIZE + 2]


async def test_the_same_submit_is_the_same_run(store: str, tmp_path: Path) -> None:
    async with working(store, app, tmp_path) as ff:
        film = noise(3)
        runs = [await ff.submit(measured.using(idempotency_key="k"), film) for _ in range(2)]
        assert runs[0].id == runs[1].id and runs[1].duplicate
        with pytest.raises(IdempotencyConflict):
            await ff.submit(measured.using(idempotency_key="k"), noise(4))
        again = await ff.submit_many(measured, [{"film": film}, {"film": noise(5)}], keys=["k", "l"])
        assert again[0].id == runs[0].id and again[1].id != runs[0].id
        assert (await again[1].result(timeout="60s"))["size"] == SIZE


async def test_a_start_reads_only_the_steps_it_asks_for(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A handler that has stopped asking for a step does not read it again."""
    from flowfabric.payloads.settings import payload_codec

    reads: list[str] = []
    codec = payload_codec()
    assert codec is not None and codec.large is not None
    read = codec.large.storage.read

    def counted(path: str) -> Any:
        reads.append(path)
        return read(path)

    monkeypatch.setattr(codec.large.storage, "read", counted)
    quick = App("quick")

    @quick.task
    async def skipping(ctx: Context) -> int:
        if not ctx.is_resumed:
            await ctx.step("large", lambda: noise(1))
        await ctx.sleep("a moment", "1ms")
        return 1

    async with working(f"sqlite:///{tmp_path / 'store.db'}", quick, tmp_path) as ff:
        run = await ff.submit(skipping)
        assert await run.result(timeout="60s") == 1
        assert reads == []
        assert (await run.steps())[0].value == noise(1)
        assert len(reads) == 1


# Files ----------------------------------------------------------------------------------------------------------------


@app.task
async def shortened(ctx: Context, film: File, to: str) -> dict[str, File]:
    await film.save(to)
    Path(to).write_bytes(Path(to).read_bytes()[:10])
    return {"short": File.at(to), "whole": film}


@app.task
def counted(films: list[File], to: str) -> tuple[int, int, File]:
    saved = films[1].save_sync(to)
    return films[0].size, saved.stat().st_size, File.at(to)


@app.task
async def handed_on(ctx: Context, film: File, to: str) -> list[Any]:
    found = await ctx.call(shortened, film, f"{to}-1")
    return list(await ctx.call(counted, [found["short"], found["whole"]], f"{to}-2"))


@app.task
async def echoed(value: Any) -> Any:
    return value


async def test_files_go_from_disk_to_disk(store: str, tmp_path: Path) -> None:
    film = tmp_path / "film"
    film.write_bytes(noise(9))
    async with working(store, app, tmp_path) as ff:
        run = await ff.submit(handed_on, File.at(film), str(tmp_path / "on"))
        short, size, file = await run.result(timeout="60s")
        assert (short, size, file.size) == (10, SIZE, SIZE)
        assert isinstance(file, File), "also where nobody has said so"
        assert (await file.save(tmp_path / "again")).read_bytes() == noise(9)
        forged = {"$flowfabric.file": {"path": "/etc/passwd", "type": "x", "proof": "0"}}
        run = await ff.submit(echoed, forged)
        assert await run.result(timeout="60s") == forged, "what looks like a file is a value like any other"


@app.task(process=True)
def doubled(film: File, to: str) -> tuple[File, bytes]:
    data = film.save_sync(to).read_bytes()
    Path(to).write_bytes(data * 2)
    return File.at(to), data


async def test_tasks_in_processes_of_their_own_have_files(folder: Path, tmp_path: Path) -> None:
    film = tmp_path / "film"
    film.write_bytes(noise(9))
    async with working(f"sqlite:///{tmp_path / 'store.db'}", app, tmp_path) as ff:
        file, _ = await (await ff.submit(doubled, File.at(film), str(tmp_path / "on"))).result(timeout="60s")
        assert (await file.save(tmp_path / "again")).read_bytes() == noise(9) * 2


async def test_models_have_files(folder: Path, tmp_path: Path) -> None:
    from pydantic import BaseModel

    class Order(BaseModel):
        name: str
        scan: File

    ordering = App("ordering")

    @ordering.task
    async def scanned(order: Order) -> Order:
        return Order(name=order.name.upper(), scan=order.scan)

    film = tmp_path / "film"
    film.write_bytes(b"scan")
    async with working(f"sqlite:///{tmp_path / 'store.db'}", ordering, tmp_path) as ff:
        order = await (await ff.submit(scanned, Order(name="a", scan=File.at(film)))).result(timeout="60s")
        assert order.name == "A"
        assert (await order.scan.save(tmp_path / "again")).read_bytes() == b"scan"


# Places that cannot be used -------------------------------------------------------------------------------------------


async def test_a_program_with_another_place_says_so(
    tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"sqlite:///{tmp_path / 'store.db'}"
    async with working(url, app, tmp_path) as ff:
        run = await ff.submit(measured, noise(8))
        await run.result(timeout="60s")
    other = tmp_path / "other"
    other.mkdir()
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS", str(other))
    async with flowfabric.connect(url) as ff:
        with pytest.raises(Corrupt, match="keeps large payloads in another place"):
            await ff.run(run.id).result()


async def test_small_arguments_of_an_input_that_goes_as_a_whole_are_seen(
    folder: Path, tmp_path: Path
) -> None:
    """No argument is large by itself. Limits count by the small ones."""
    arguments = {f"page{n}": "x" * 4_000 for n in range(100)} | {"tenant": "acme"}
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        run = await ff.submit("book", **arguments)
        kept = await ff.stores.inner.execution.read_context(ExecutionReadContext(execution_id=run.id))
        assert len(kept.input.data) < 5_000 and b'"tenant":"acme"' in kept.input.data
        assert await run.input() == arguments


async def test_a_folder_that_is_not_mounted_is_named(folder: Path, tmp_path: Path) -> None:
    """Nothing is written in its place, which other programs would not see."""
    folder.rmdir()
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        with pytest.raises(
            Unavailable, match=f"kept in {folder}, which cannot be used now: .* mount it"
        ) as raised:
            await ff.submit("measured", film="x" * SIZE)
        assert "FLOWFABRIC_PAYLOADS" in next_step(raised.value)
        assert not folder.exists()
        folder.mkdir()
        assert await (await ff.submit("measured", film="x" * SIZE)).input() == {"film": "x" * SIZE}


@pytest.mark.parametrize("outlives", [False, True])
async def test_a_call_has_an_unknown_outcome_if_the_folder_goes_after_it(folder, tmp_path, outlives) -> None:
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        stores, away = ff.stores, tmp_path / "away"
        await ff.submit("caller")
        claim = LeaseClaim(worker_id="w", worker_instance="w-1", lanes=("default",))
        (lease,) = (await stores.lease.claim(claim)).leases

        async def call_and_unmount(command):
            called = await stores.inner.flow.call(command)
            folder.rename(away)
            return called

        member = FlowMember(name="c", kind="measured", input=Payload(b'{"film":"%s"}' % (b"x" * SIZE)))
        call = FlowCall(
            execution_id=lease.execution_id, fence=lease.fence, name="c", members=(member,), outlives=outlives
        )
        with pytest.raises(OutcomeUnknown, match="the call has begun"):
            await stores.carry_out(call_and_unmount, call)
        away.rename(folder)
        child = ff.run((await stores.flow.call(call)).child_id)
        assert await child.input() == {"film": "x" * SIZE}


async def test_a_bucket_that_is_away_is_named_and_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    server = S3()
    server.start()
    at_s3(server, monkeypatch)
    growing = App("growing")

    @growing.task
    async def grown(size: int) -> bytes:
        await asyncio.to_thread(server.stop)
        return noise(10, size)

    try:
        async with working(f"sqlite:///{tmp_path / 'store.db'}", growing, tmp_path) as ff:
            run = await ff.submit(grown, SIZE)
            while "call_repeated" not in caplog.text:  # noqa: ASYNC110
                await asyncio.sleep(0.05)  # sleeps: the worker tries to write the result
            with pytest.raises(Unavailable, match="large payloads are kept in s3://payloads"):
                await ff.submit("grown", text="x" * SIZE)
            assert await run.state() == "active", "it keeps its lease meanwhile"
            await asyncio.to_thread(server.start)
            assert await run.result(timeout="60s") == noise(10, SIZE)
    finally:
        server.stop()


async def test_equal_values_have_equal_references() -> None:
    """Calls compare their inputs as bytes. A content type that a task's process has sent is another object."""
    large, run = LargeValues(AsyncMock()), "{fp:1}:00000000-0000-4000-8000-000000000001"
    own, sent = [
        await large.keep(b"1", each, run) for each in (JSON_CONTENT_TYPE, JSON_CONTENT_TYPE.encode().decode())
    ]
    assert msgspec.json.encode(own) == msgspec.json.encode(sent)
