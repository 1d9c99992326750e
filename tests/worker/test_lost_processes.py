"""A task that kills its process harms nobody twice, and ends as what it is."""

from __future__ import annotations

import asyncio
import os
import signal
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from flowfabric import TaskFailed, connect
from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.execution import ResultCompleted, ResultFailed
from flowfabric.contract.ids import ExecutionId, Kind, Lane, WorkerId, WorkerInstance
from flowfabric.contract.lease import LeaseClaim
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import StepDone, StepsStore
from flowfabric.contract.worker import WorkerHeartbeat, WorkerRegister, notes
from flowfabric.testing import embedded
from flowfabric.testing.embedded import Embedded
from flowfabric.worker import App, Context, Worker
from flowfabric.worker.link import Source
from flowfabric.worker.task import AnyTask
from tests.cli.running import dev
from tests.worker.rig import Rig, opened, until
from tests.worker.test_processes import ended, outcome, worker_process

KILLS = """
import os, signal, time
from flowfabric import App

app = App("kills")

@app.task
def kills() -> None:
    time.sleep(0.05)
    os.kill(os.getpid(), signal.SIGKILL)

@app.task
def harmless() -> None:
    time.sleep(0.1)
"""

app = App("lost")
pool: list[str] = []
"""What a program sets up before it runs a worker."""


@app.task
async def waits(folder: str, name: str) -> int:
    """Say where it runs, then wait until it may end."""
    Path(folder, name).write_text(str(os.getpid()))
    while not Path(folder, "go").exists():  # noqa: ASYNC110 -- it waits for a file
        await asyncio.sleep(0.01)
    return os.getpid()


also_waits = app.task(name="also_waits")(waits.function)


@app.task
async def uses_the_pool() -> int:
    pool[0].upper()
    return os.getpid()


@app.task
async def ends() -> None:
    return


@app.task(max_lost_processes=1)
async def may_lose_none() -> None:
    return


@app.task(max_lost_processes=5)
async def may_lose_more() -> None:
    return


@app.task
async def rests(ctx: Context) -> None:
    await ctx.sleep("rest", "1h")


@pytest.fixture(autouse=True)
def other_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests that run at the same time take no turns, as they would with workers on one machine."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


async def test_neighbours_of_a_killer_get_done(tmp_path: Path) -> None:
    """Its process dies with all that runs there, once; then it dies alone, and fails after three in all."""
    url = f"sqlite:///{tmp_path}/a.db"
    source = tmp_path / "kills.py"
    source.write_text(KILLS)
    async with (
        opened(url) as (rig, backend),
        worker_process(url, "--processes", "2", app=str(source)) as parent,
    ):
        killer = await rig.submit("kills")
        others = [await rig.submit("harmless") for _ in range(3)]
        for execution_id in others:
            assert isinstance(await outcome(rig, execution_id), ResultCompleted)
            assert (await rig.describe(execution_id)).total_attempt_count <= 2
        result = await outcome(rig, killer)
        assert isinstance(result, ResultFailed)
        assert result.category == "process_lost"
        assert "3 processes died while running it; the last time it was killed by SIGKILL" in result.message
        attempts = (await backend.attempt.list(AttemptList(execution_id=killer))).attempts
        assert len(attempts) == 3
        parent.send_signal(signal.SIGTERM)
        assert (await ended(parent))[0] == 0


async def lose(
    ff: Embedded, task: AnyTask | str, times: int, sign: str = "", **arguments: object
) -> ExecutionId:
    """Submit work and have worker after worker lose it without a word, unless there is a sign of them."""
    execution_id = await Rig(ff.backend).submit(task, **arguments)
    await lose_again(ff, execution_id, task, range(times), sign)
    return execution_id


async def lose_again(
    ff: Embedded, execution_id: ExecutionId, task: AnyTask | str, numbers: range, sign: str = ""
) -> None:
    """Have workers of these numbers lose an execution, one after the other."""
    for number in numbers:
        instance = WorkerInstance(f"{execution_id[-8:]}:{number}")
        register = WorkerRegister(
            worker_id=WorkerId("lost"),
            worker_instance=instance,
            lanes=(Lane("default"),),
            capabilities=notes(stuck=0, blocked=(), draining=sign == "draining"),
            liveness_ttl_ms=60_000,
        )
        await ff.backend.worker.register(register)
        claim = LeaseClaim(
            worker_id=register.worker_id,
            worker_instance=instance,
            lanes=register.lanes,
            kinds=(Kind(task if isinstance(task, str) else task.name),),
            lease_ttl_ms=1_000,
        )
        (lease,) = (await ff.backend.lease.claim(claim)).leases
        assert lease.execution_id == execution_id
        if sign == "further":
            await ff.advance(seconds=0.1)
            steps = (StepDone(name=f"part {number}"),)
            await ff.backend.step.store(StepsStore(execution_id=execution_id, fence=lease.fence, steps=steps))
        await ff.advance(seconds=2)
        if sign == "alive":
            await ff.backend.worker.heartbeat(WorkerHeartbeat(worker_instance=instance))


async def test_what_vanished_with_its_workers_runs_without_its_like(tmp_path: Path) -> None:
    """After two silent losses in a row an execution runs in a process of its own, one at a time on the machine."""
    async with embedded() as ff:
        rig = Rig(ff.backend)
        lost = [await lose(ff, task, 2, folder=str(tmp_path), name=task.name) for task in (waits, also_waits)]
        async with Worker(ff.backend, app, lease_ttl="1h"), Worker(ff.backend, app, lease_ttl="1h"):

            async def one_waits() -> bool:
                said = [(await rig.describe(execution_id)).progress for execution_id in lost]
                return any("waits for its turn" in (found.message or "") for found in said if found)

            await until(one_waits)
            await rig.submit(waits, folder=str(tmp_path), name="neighbour")
            await until(lambda: len(list(tmp_path.iterdir())) == 2)
            (tmp_path / "go").touch()

            async def all_ended() -> bool:
                states = [(await rig.describe(execution_id)).public_state for execution_id in lost]
                if set(states) == {PublicState.DELAYED, PublicState.COMPLETED}:
                    await ff.advance(seconds=1)  # its turn has come, and it looks again after a while
                return states == [PublicState.COMPLETED] * 2

            await until(all_ended)
            for execution_id in lost:
                result = await rig.result(execution_id)
                assert isinstance(result, ResultCompleted)
                assert waits.decode_result(result.result) != os.getpid()
    assert (tmp_path / "neighbour").read_text() == str(os.getpid())


async def test_what_needs_its_program_gets_it_after_all() -> None:
    """A new process lacks what the program set up: work that fails there for it is done in the program's."""
    pool.append("set up")
    async with embedded() as ff:
        execution_id = await lose(ff, uses_the_pool, 2)
        async with Worker(ff.backend, app, lease_ttl="1h"):
            result = await Rig(ff.backend).result(execution_id)
    assert isinstance(result, ResultCompleted)
    assert uses_the_pool.decode_result(result.result) == os.getpid()


async def test_dev_outlives_what_killed_it_twice(tmp_path: Path) -> None:
    """Work that took `dev` along with server and store runs apart from then on, and ends as failed."""
    (tmp_path / ".flowfabric").mkdir()
    async with embedded(url=f"sqlite:///{tmp_path}/.flowfabric/dev.db") as ff:
        killer = await lose(ff, "kills", 2)
    with dev(tmp_path, app=KILLS) as running:
        async with connect(running.url) as client:
            with pytest.raises(TaskFailed, match=r"3 processes died while running it.*SIGKILL"):
                await client.run(killer).result(timeout=60)


@pytest.mark.parametrize(
    ("task", "losses", "sign", "outcome"),
    [
        (ends, 3, "", ResultFailed),
        (ends, 5, "alive", ResultCompleted),
        (ends, 5, "draining", ResultCompleted),
        (may_lose_none, 1, "", ResultFailed),
        (may_lose_more, 4, "", ResultCompleted),
        (may_lose_more, 5, "", ResultFailed),
    ],
)
async def test_silent_losses_count_unless_something_explains_them(
    task: AnyTask, losses: int, sign: str, outcome: type
) -> None:
    """The limit holds for whole workers that vanish, but not for those that lived on, or were to stop."""
    async with embedded() as ff:
        execution_id = await lose(ff, task, losses, sign)
        await ff.advance(seconds=60)
        async with Worker(ff.backend, app, lease_ttl="1h"):
            result = await Rig(ff.backend).result(execution_id)
    assert isinstance(result, outcome)
    if isinstance(result, ResultFailed):
        assert result.category == "process_lost"
        assert result.message.startswith(f"{losses} process")


async def test_losses_are_counted_from_the_last_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """A handler that came as far as a wait did not kill its process: what was lost before counts no more."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    async with embedded() as ff:
        rig = Rig(ff.backend)
        execution_id = await lose(ff, rests, 2)
        async with Worker(ff.backend, app, lease_ttl="1h"):
            await rig.until_state(execution_id, PublicState.SUSPENDED)
        await ff.advance(hours=1)
        await lose_again(ff, execution_id, rests, range(2, 4))
        await ff.advance(seconds=60)
        async with Worker(ff.backend, app, lease_ttl="1h"):
            assert isinstance(await rig.result(execution_id), ResultCompleted)


async def test_losses_are_counted_from_the_last_finished_step() -> None:
    """A run that gets further on each worker is not given up, however many it loses; one that gets no further is."""
    async with embedded() as ff:
        further = await lose(ff, may_lose_more, 6, "further")
        stuck = await lose(ff, ends, 1, "further")
        await lose_again(ff, stuck, ends, range(1, 4))
        await ff.advance(seconds=60)
        async with Worker(ff.backend, app, lease_ttl="1h"):
            assert isinstance(await Rig(ff.backend).result(further), ResultCompleted)
            assert isinstance(await Rig(ff.backend).result(stuck), ResultFailed)


async def test_workers_that_lost_their_store_have_time_to_say_so() -> None:
    """After a store's absence leases run out before their workers are heard of again: nothing fails for that."""
    async with embedded() as ff:
        execution_id = await lose(ff, ends, 3)
        async with Worker(ff.backend, app, lease_ttl="1h"):
            rig = Rig(ff.backend)

            async def is_put_off() -> bool:
                return (await rig.describe(execution_id)).public_state is PublicState.DELAYED

            await until(is_put_off)
            for number in range(3):
                instance = WorkerInstance(f"{execution_id[-8:]}:{number}")
                await ff.backend.worker.heartbeat(WorkerHeartbeat(worker_instance=instance))
            await ff.advance(seconds=60)
            assert isinstance(await rig.result(execution_id), ResultCompleted)


part = App("part")


@part.task
async def uses_the_whole(ctx: Context) -> str:
    return ctx.resource(str)


@app.resource
async def address() -> AsyncIterator[str]:
    yield "of the whole"


app.include(part)


@pytest.mark.parametrize("source", [None, Source(app=f"{__name__}:app")])
async def test_a_suspect_keeps_the_resources_of_other_apps(source: Source | None) -> None:
    async with embedded() as ff:
        execution_id = await lose(ff, uses_the_whole, 2)
        async with Worker(ff.backend, app, lease_ttl="1h", source=source):
            result = await outcome(Rig(ff.backend), execution_id)
    assert result.result.data == b'"of the whole"'
