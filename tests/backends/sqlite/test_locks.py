"""A store stays whole when its own process reads its files, or when its log is deleted."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from unittest.mock import patch

import pytest

from flowfabric.contract.errors import Unavailable
from flowfabric.contract.execution import ExecutionReadState
from tests.backends.sqlite.store import create, fingerprint, opened, url_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs locks that belong to a descriptor")

SUBMIT = """
import sys, flowfabric
from flowfabric.backends.sqlite import writer
writer.BUSY_PATIENCE_S = float(sys.argv[2])
with flowfabric.connect_sync(sys.argv[1]) as ff:
    try:
        print(ff.submit("k").id)
    except flowfabric.Unavailable as error:
        print(error)
"""
DIE_BESIDE_A_CHILD = """
import asyncio, os, sys
from flowfabric.backends import connect

def die(transaction):
    if os.fork() == 0:
        os.read(0, 1)
    os._exit(0)

async def main():
    await (await connect(sys.argv[1])).writer.write(die)

asyncio.run(main())
"""


def submit_elsewhere(path, patience_s: float = 30) -> str:
    command = [sys.executable, "-c", SUBMIT, url_of(path), str(patience_s)]
    return subprocess.check_output(command, text=True, timeout=60).strip()


async def check_stored(path, runs) -> None:
    async with opened(path) as store:
        for run in runs:
            await store.execution.read_state(ExecutionReadState(execution_id=run))
        assert (await store.maintenance.fsck()).findings == ()


async def test_another_process_leaves_the_log(tmp_path) -> None:
    async with opened(path := tmp_path / "a.db") as store:
        async with opened(path) as second:
            runs = [await create(second)]
        fingerprint(path)
        runs.append(await asyncio.to_thread(submit_elsewhere, path))
        assert (tmp_path / "a.db-wal").exists()
        runs.append(await create(store))
    await check_stored(path, runs)


@pytest.mark.parametrize("way", ["write", "alone"])
async def test_another_process_does_not_write_at_the_same_time(tmp_path, way: str) -> None:
    def read_files_meanwhile(_) -> str:
        fingerprint(path)
        return submit_elsewhere(path, 0)

    async with opened(path := tmp_path / "a.db") as store:
        assert "another process has been writing" in await getattr(store.writer, way)(read_files_meanwhile)


@pytest.mark.parametrize("missing", ["fcntl.fcntl", "fcntl.flock"])
async def test_a_store_works_without_these_locks(tmp_path, missing: str) -> None:
    with patch(missing, side_effect=OSError):
        async with opened(path := tmp_path / "a.db") as store:
            run = await create(store)
    await check_stored(path, [run])


async def test_a_forked_child_does_not_keep_the_turn(tmp_path) -> None:
    async with opened(path := tmp_path / "a.db") as store:
        command = [sys.executable, "-c", DIE_BESIDE_A_CHILD, url_of(path)]
        with await asyncio.to_thread(subprocess.Popen, command, stdin=subprocess.PIPE) as parent:
            assert await asyncio.to_thread(parent.wait) == 0
            assert await create(store)


@pytest.mark.parametrize("ending", ["wal", "shm"])
async def test_a_deleted_log_stops_changes_and_loses_none(tmp_path, ending: str) -> None:
    async with opened(path := tmp_path / "a.db") as store:
        run = await create(store)
        (tmp_path / f"a.db-{ending}").unlink()
        with pytest.raises(Unavailable, match="stop every process"):
            await create(store)
    await check_stored(path, [run])
