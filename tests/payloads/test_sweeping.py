"""Large values are removed with their run, never before, and by no other store."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from pathlib import Path
from typing import Any, cast

import pytest

import flowfabric
from flowfabric import App, Context, File
from flowfabric.contract.errors import InvalidInput, Misuse
from flowfabric.contract.payloads import Payload
from flowfabric.contract.schedule import ScheduleSet, carrier_id, registry_id
from flowfabric.engine.supervisor import Engine
from flowfabric.payloads.large import LargeValues
from flowfabric.payloads.settings import payload_codec
from flowfabric.payloads.storage import Storage, folder_of
from flowfabric.payloads.sweeping import kept_s, sweep, sweep_loop
from tests.payloads.conftest import working
from tests.payloads.test_large import SIZE, noise

GONE = flowfabric.ExecutionPolicy(retention_ms=1)
KEPT = flowfabric.ExecutionPolicy(retention_ms=3_600_000)
app = App("swept")


@app.task
async def measured(film: bytes) -> int:
    return len(film)


@app.task
async def left_behind(ctx: Context, film: File) -> str:
    return (await ctx.submit(outliving, film, noise(12))).id


@app.task
async def outliving(ctx: Context, film: File, more: bytes) -> int:
    await ctx.wait_for_signal("go on", timeout="1m")
    return film.size + len(more)


def storage() -> Storage:
    """Return the place that the test's programs use."""
    codec = payload_codec()
    assert codec is not None and codec.large is not None
    return codec.large.storage


async def until_gone(run: Any) -> None:
    """Wait until retention has removed a run."""
    with pytest.raises(flowfabric.FlowFabricError):
        while await run.state():  # noqa: ASYNC110
            await asyncio.sleep(0.05)  # sleeps: timers of the store serve retention


async def test_values_go_with_their_run(store: str, tmp_path: Path) -> None:
    if store == "server":
        pytest.skip("servers sweep by the store that they open")
    async with working(store, app, tmp_path) as ff:
        backend: Any = ff.stores.inner  # pyright: ignore
        kept = await ff.submit(measured.using(idempotency_key="k"), noise(6))
        gone = await ff.submit(measured.using(policy=GONE), noise(7))
        assert await kept.result(timeout="60s") == SIZE
        await until_gone(gone)
        assert await sweep(backend, storage(), 0) == 0, "from now on the place is this store's"
        assert await sweep(backend, storage(), 60) == 0, "what is young may yet be used"
        assert await sweep(backend, storage(), 0) == 1
        assert await kept.input() == noise(6)
        assert [folder async for folder in storage().folders() if folder == folder_of(gone.id)] == []


async def test_what_outlives_its_caller_keeps_its_values(store: str, tmp_path: Path) -> None:
    if store == "server":
        pytest.skip("servers sweep by the store that they open")
    film = tmp_path / "film"
    film.write_bytes(noise(11))
    async with working(store, app, tmp_path) as ff:
        caller = await ff.submit(left_behind.using(policy=GONE), File.at(film))
        found: list[Any] = []
        while not found:
            await asyncio.sleep(0.05)  # sleeps: workers are at it
            found = [info.execution_id async for info in ff.list(task="outliving", state="suspended")]
        await until_gone(caller)
        backend: Any = ff.stores.inner  # pyright: ignore
        assert [await sweep(backend, storage(), 0) for _ in range(2)] == [0, 0], "another run needs it"
        await ff.run(found[0]).signal("go on")
        assert await ff.run(found[0]).result(timeout="60s") == 2 * SIZE


@app.task
async def calling(ctx: Context, film: bytes) -> int:
    return await ctx.call(measured, film)


async def test_a_called_run_keeps_its_input(folder: Path, tmp_path: Path) -> None:
    """Its caller may be removed before it."""
    async with working(f"sqlite:///{tmp_path / 'store.db'}", app, tmp_path) as ff:
        caller = await ff.submit(calling.using(policy=GONE), noise(3))
        await until_gone(caller)
        for _ in range(2):
            await sweep(ff.stores.inner, storage(), 0)  # pyright: ignore
        (called,) = [info.execution_id async for info in ff.list(task="measured")]
        assert await ff.run(called).input() == noise(3)


@app.task
async def mapping(ctx: Context, size: int, count: int) -> int:
    if count == 1:
        return await ctx.call(measured.using(policy=KEPT), noise(3, size))
    return sum(await ctx.map(measured.using(policy=KEPT), [noise(3, size)] * count))


@pytest.mark.parametrize(("size", "from_bytes"), [(200_000, ""), (600_000, str(2**20))])
@pytest.mark.parametrize("count", [0, 1, 2], ids=["workflow", "call", "calls"])
async def test_members_that_are_kept_longer_keep_their_inputs(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, size: int, from_bytes: str
) -> None:
    """The inputs lie with the workflow or the caller, also from half of a store's limit on."""
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS_FROM", from_bytes)
    monkeypatch.setenv("FF_RETENTION_MS", "1")
    async with working(f"sqlite:///{tmp_path / 'store.db'}", app, tmp_path) as ff:
        if count:
            owner = await ff.submit(mapping, size, count)
        else:
            flow = app.workflow("brief")
            flow.add(measured.using(policy=KEPT), noise(3, size))
            owner = await ff.submit(flow)
        await until_gone(ff.run(owner.id))
        assert [await sweep(ff.stores.inner, storage(), 0) for _ in range(2)] == [0, 0]  # pyright: ignore
        members = [ff.run(info.execution_id, measured) async for info in ff.list(task="measured")]
        assert [await each.input() for each in members] == [noise(3, size)] * max(count, 1)


async def test_runs_of_a_deleted_schedule_keep_their_input(store: str, tmp_path: Path) -> None:
    if store == "server":
        pytest.skip("servers sweep by the store that they open")
    async with flowfabric.connect(store, engine=Engine) as ff:
        backend: Any = ff.stores.inner  # pyright: ignore
        await ff.schedules.set(measured.using(policy=GONE), "@yearly", arguments={"film": noise(4)})
        run = await ff.schedules.trigger("measured")
        await ff.schedules.delete("measured")
        registry = registry_id("default", (await backend.capabilities()).partitions)
        await until_gone(ff.run(carrier_id(registry, "measured")))
        assert [await sweep(backend, storage(), 0) for _ in range(2)] == [0, 0]
        assert await ff.run(run.id, measured).input() == noise(4)
        await run.cancel()
        await until_gone(run)
        assert await sweep(backend, storage(), 0) == 1


async def test_a_refused_schedule_leaves_nothing(folder: Path, tmp_path: Path) -> None:
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        backend: Any = ff.stores.inner  # pyright: ignore
        large = Payload(b'"%s"' % (b"x" * SIZE))
        with pytest.raises(InvalidInput):
            await ff.stores.schedule.set(
                ScheduleSet(name="a\0 b", kind="later", expression="@yearly", input=large)
            )
        assert [await sweep(backend, storage(), 0) for _ in range(2)] == [0, 1]


async def test_a_long_upload_under_a_key_is_kept(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A bucket shows nothing of an upload before its end, so sweeps take the folder for an abandoned one."""
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        backend: Any = ff.stores.inner  # pyright: ignore
        await sweep(backend, storage(), 0)
        write = storage().write

        async def slow(path: str, pieces: Any, size: int) -> None:
            if size >= SIZE:
                await sweep(backend, storage(), 0)
            await write(path, pieces, size)

        monkeypatch.setattr(storage(), "write", slow)
        run = await ff.submit("later", film="x" * SIZE, idempotency_key="k")
        assert await sweep(backend, storage(), 0) == 0
        assert await run.input() == {"film": "x" * SIZE}


async def test_a_key_that_is_used_again_during_a_sweep(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new run's value comes into a folder that the sweep has found abandoned."""
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'earlier.db'}") as ff:
        await ff.submit("later", film="x" * SIZE, idempotency_key="k")
    (of_key,) = folder.iterdir()
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        backend: Any = ff.stores.inner  # pyright: ignore
        await sweep(backend, storage(), 0)
        files = storage().files
        runs: list[Any] = []

        async def overtaken(name: str) -> dict[str, float]:
            found = await files(name)
            if name == of_key.name and not runs:
                runs.append(await ff.submit("later", film="y" * SIZE, idempotency_key="k"))
            return found

        monkeypatch.setattr(storage(), "files", overtaken)
        assert await sweep(backend, storage(), 0) == 0
        assert await runs[0].input() == {"film": "y" * SIZE}


@pytest.mark.parametrize("first", ["original", "copy"])
async def test_two_stores_in_one_place_remove_nothing(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    """A copy may be restored to try something, and knows no later runs; no program knows which one is the copy."""
    monkeypatch.setattr("flowfabric.payloads.sweeping.SETTLES_S", 0.0)
    original, copy = tmp_path / "store.db", tmp_path / "copy.db"
    async with flowfabric.connect(f"sqlite:///{original}") as ff:
        for _ in range(2):
            await sweep(ff.stores.inner, storage(), 0)  # pyright: ignore
    shutil.copy(original, copy)
    async with (
        flowfabric.connect(f"sqlite:///{original}") as ff,
        flowfabric.connect(f"sqlite:///{copy}") as other,
    ):
        mine, others = ff.stores.inner, other.stores.inner  # pyright: ignore
        run = await ff.submit("later", film="x" * SIZE)
        one, two = (mine, others) if first == "original" else (others, mine)
        assert await sweep(one, storage()) == 0
        for each in (two, one, two):
            with pytest.raises(Misuse, match="remove the folder store there"):
                await sweep(each, storage(), 0)
        assert await run.input() == {"film": "x" * SIZE}
        shutil.rmtree(folder / "store")
        for _ in range(2):
            assert await sweep(mine, storage(), 0) == 0
        assert len([info async for info in ff.list()]) == 1, "it hides"


async def test_a_store_notices_that_a_copy_sweeps(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if the copy has always just done so when the original looks."""
    monkeypatch.setattr("flowfabric.payloads.sweeping.SETTLES_S", 0.0)
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        token = folder / "store" / "token"
        token.parent.mkdir()
        token.write_text("of-a-copy")
        os.utime(token, (time.time() + 100,) * 2)
        codec = payload_codec()
        assert codec is not None and codec.large is not None
        monkeypatch.setattr("flowfabric.payloads.sweeping.EVERY_S", 0.01)
        looking = asyncio.create_task(sweep_loop(ff.stores.inner, codec.large, 3_600))  # pyright: ignore
        for _ in range(1_000):
            if (token.parent / "disputed").exists():
                break
            await asyncio.sleep(0.01)  # sleeps: the loop is at it
        looking.cancel()
        assert (token.parent / "disputed").exists()


async def test_values_stay_for_a_time_after_their_run(folder: Path, tmp_path: Path) -> None:
    """So a backup of the store can be restored for so long."""
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        backend: Any = ff.stores.inner  # pyright: ignore
        await sweep(backend, storage(), 100)
        left = folder / "7-00000000-0000-4000-8000-000000000000"
        left.mkdir()
        (left / "value").write_bytes(b"x")
        of_key = left / "for-7-00000000-0000-4000-8000-000000000001"
        of_key.write_bytes(b"1")
        for path in (left / "value", of_key, left):
            os.utime(path, (0, 0))
        assert await sweep(backend, storage(), 100) == 0, "nobody knows since when the run is gone"
        assert await sweep(backend, storage(), 100) == 0
        assert of_key.exists(), "the backup may have the run that this names"
        os.utime(left / "gone", (time.time() - 101,) * 2)
        assert await sweep(backend, storage(), 100) == 1
        assert not left.exists()


@pytest.mark.parametrize("is_cut", [False, True])
async def test_a_submit_that_is_cut_off_keeps_its_input(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_cut: bool
) -> None:
    """A time limit ends the submit when the run exists, and before a file names that run."""
    local, submitted = App("cut"), asyncio.Event()
    keep = LargeValues.keep_also_for

    async def keep_late(*args: Any) -> None:
        submitted.set()
        await (asyncio.Event().wait() if is_cut else keep(*args))

    @local.task(keep="1ms")
    async def hasty(ctx: Context) -> None:
        submit = asyncio.create_task(ctx.submit(patient, noise(1)))
        await (submitted.wait() if is_cut else submit)
        submit.cancel()

    @local.task(keep="1ms")
    async def patient(ctx: Context, film: bytes) -> None:
        await ctx.wait_for_signal("go on")

    monkeypatch.setattr(LargeValues, "keep_also_for", keep_late)
    async with working(f"sqlite:///{tmp_path / 'store.db'}", local, tmp_path) as ff:
        backend: Any = ff.stores.inner  # pyright: ignore
        await until_gone(await ff.submit(hasty))
        (left,) = [ff.run(each.execution_id) async for each in ff.list()]
        await sweep(backend, storage(), 0)
        assert await sweep(backend, storage(), 0) == 0
        await left.signal("go on")
        await until_gone(left)
        assert await sweep(backend, storage(), 0) == 1


async def test_the_time_begins_when_the_last_run_is_gone(folder: Path, tmp_path: Path) -> None:
    """Not when a value was written for a run that was yet to be created, nor when an earlier run had gone."""
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        backend: Any = ff.stores.inner  # pyright: ignore
        await sweep(backend, storage(), 100)
        young = folder / "7-00000000-0000-4000-8000-000000000000"
        young.mkdir()
        (young / "value").write_bytes(b"x")
        run = await ff.submit("later", film="x" * SIZE, idempotency_key="k")
        (marker,) = folder.rglob(f"for-{folder_of(run.id)}")
        (marker.parent / "gone").write_bytes(b"1")
        assert await sweep(backend, storage(), 100) == 0
        assert list(folder.rglob("gone")) == []


async def test_servers_of_one_store_may_sweep_at_once(folder: Path, tmp_path: Path) -> None:
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        backend: Any = ff.stores.inner  # pyright: ignore
        await sweep(backend, storage(), 0)
        for _ in range(10):
            await asyncio.gather(*(sweep(backend, storage(), 0) for _ in range(4)))


async def test_a_value_is_written_again_after_its_removal(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program may submit the same under the same key long after the first run is gone."""
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        for _ in range(2):
            monkeypatch.setattr("flowfabric.payloads.large.WRITTEN_KNOWN_S", 0.0)
            run = await ff.submit("later", film="x" * SIZE, idempotency_key="k")
            assert await run.input() == {"film": "x" * SIZE}
            for path in folder.iterdir():
                shutil.rmtree(path)


async def test_repeated_submits_leave_nothing(folder: Path, tmp_path: Path) -> None:
    async with flowfabric.connect(f"sqlite:///{tmp_path / 'store.db'}") as ff:
        runs = [await ff.submit("later", film="x" * SIZE, idempotency_key="k") for _ in range(3)]
        assert len({run.id for run in runs}) == 1
        for _ in range(2):
            await sweep(ff.stores.inner, storage(), 0)  # pyright: ignore
        assert [path.name for path in folder.rglob("for-*")] == [f"for-{folder_of(runs[0].id)}"]
        assert await runs[0].input() == {"film": "x" * SIZE}


def test_a_server_does_not_start_with_a_time_that_is_none(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for text, seconds in (("", 3_600), ("7d", 604_800), (" 30m ", 3_600)):
        monkeypatch.setenv("FLOWFABRIC_PAYLOADS_KEPT", text)
        assert kept_s() == seconds
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS_KEPT", "7 fortnights")
    with pytest.raises(Misuse, match="FLOWFABRIC_PAYLOADS_KEPT is a length of time"):
        Engine(cast("Any", None))
