"""A blocking client at the end of its program, and in signal handlers."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

START = """
import atexit, signal, sys, threading, flowfabric
def connect():
    return flowfabric.connect_sync(sys.argv[1])
"""
PROGRAMS = {
    "left open": """
class Owner:
    def __del__(self):
        self.ff.close()
def dependency():
    with connect() as ff:
        yield ff
owner, unfinished = Owner(), dependency()
owner.ff = next(unfinished)
owner.ff.submit("a")
runs = owner.ff.list()
print(next(runs).kind)
""",
    "exit handlers": """
ff = connect()
ff.ping()
atexit.register(ff.close)
atexit.register(lambda: print(ff.submit("a").describe().kind))
""",
    "a thread outlasts the main one": """
def submit():
    threading.main_thread().join()
    with connect() as ff:
        print(ff.submit("a").describe().kind)
threading.Thread(target=submit).start()
""",
    "a signal at each line of a call": """
def interrupt(*_):
    signal.raise_signal(signal.SIGUSR1)
    return interrupt
with connect() as ff:
    run = ff.submit("a")
    signal.signal(signal.SIGUSR1, lambda *_: run.state())
    sys.settrace(interrupt)
    info = run.describe()
    sys.settrace(None)
    print(info.kind)
""",
}


@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.parametrize("target", ["store", "server"])
async def test_the_program_ends_quietly(name: str, target: str, served, tmp_path) -> None:
    if "outlasts" in name and (3, 12) <= sys.version_info < (3, 12, 3):
        pytest.skip("this Python starts no thread after the main one has ended")
    url = served.url if target == "server" else f"sqlite:///{tmp_path}/a.db"
    command = [sys.executable, "-c", START + PROGRAMS[name], url]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (0, "a\n", "")
