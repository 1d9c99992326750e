"""Tasks and the state of their process: decimal's context, pickles, options of the interpreter, and patched threads."""

from __future__ import annotations

import copy
import decimal
import pickle
import subprocess
import sys

import pytest

from flowfabric import App, Client, connect_sync
from flowfabric.worker import Worker

app = App("state")

APP = """
import asyncio, sys, flowfabric
from flowfabric.worker import Worker
app = flowfabric.App("flags")

@app.task(process=True)
def flags() -> list[int]:
    return [sys.flags.utf8_mode, sys.flags.dont_write_bytecode]

async def main():
    async with flowfabric.connect("sqlite:///a.db") as ff, Worker(ff.stores, app):
        pass

if __name__ == "__main__":
    asyncio.run(main())
"""
DEV = ["-m", "flowfabric", "dev", "app:app"]
WORKER = ["-m", "flowfabric", "worker", "app:app", "--store", "sqlite:///a.db"]


@app.task
def third() -> str:
    found = decimal.Decimal(1) / 3
    decimal.getcontext().prec = 2
    return str(found)


@app.task
async def third_async() -> str:
    return third()


async def test_a_precision_stays_in_its_run(backend) -> None:
    with decimal.localcontext(prec=5):
        async with Worker(backend, app):
            for task in (third, third_async) * 2:
                assert await (await Client(backend).submit(task)).result(timeout=20) == "0.33333"


def test_a_task_is_pickled_and_copied_like_a_function() -> None:
    assert pickle.loads(pickle.dumps(third)) is copy.deepcopy(third) is third
    with pytest.raises(pickle.PicklingError):  # its options would be lost
        pickle.dumps(third.using(priority=1))


def test_processes_get_the_options_of_the_interpreter(tmp_path) -> None:
    (tmp_path / "app.py").write_text(APP)
    command = [sys.executable, "-Xutf8", "-B", *WORKER, "--reload"]
    with connect_sync(f"sqlite:///{tmp_path}/a.db") as ff, subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            assert ff.submit("flags").result(timeout=60) == [1, 1]
        finally:
            worker.terminate()


@pytest.mark.parametrize("arguments", [WORKER, DEV, ["app.py"]], ids=["worker", "dev", "program"])
def test_green_threads_are_refused(tmp_path, arguments: list[str]) -> None:
    (tmp_path / "app.py").write_text(f"from gevent import monkey\nmonkey.patch_all()\n{APP}")
    done = subprocess.run(
        [sys.executable, *arguments], cwd=tmp_path, capture_output=True, timeout=60, check=False
    )
    assert done.returncode and b"a worker needs real threads" in done.stderr
    assert b"During handling" not in done.stderr
