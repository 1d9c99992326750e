"""Clients in the copies of a process: after a fork by Python, and after one without its hooks, as by uWSGI."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

import flowfabric

PROGRAM = """
import asyncio, concurrent.futures.thread, os, sys
hooks = []
os.register_at_fork = lambda after_in_child, **_: hooks.append(after_in_child)
import flowfabric
url, way = sys.argv[1:]
ff = flowfabric.connect_sync(url)
ff.submit("count")
if way == "closed":
    ff.close()
for called in (hooks, []) * 2:
    if os.fork() == 0:
        for hook in called:
            hook()
        try:
            with ff if way == "same" else flowfabric.connect_sync(url) as own:
                print(own.submit("count").id, flush=True)
        except flowfabric.Misuse as error:
            print("refused" if "forked" in str(error) else error, flush=True)
        os._exit(0)
    os.wait()
if way != "closed":
    ff.submit("count")
    ff.close()
"""


async def submit_in_children(url: str, way: str) -> list[str]:
    command = [sys.executable, "-c", PROGRAM, url, way]
    return (await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=60)).split()


async def check_own_runs(url: str, way: str) -> None:
    runs = set(await submit_in_children(url, way))
    async with flowfabric.connect(url) as ff:
        assert len(runs) == 4 and runs < {info.execution_id async for info in ff.list()}


async def test_children_connect_to_a_server_again(served) -> None:
    await check_own_runs(served.url, "same")


@pytest.mark.parametrize("store", ["empty_node", "empty_postgres"])
async def test_children_connect_to_a_store_again(store: str, request) -> None:
    await check_own_runs(request.getfixturevalue(store).url, "same")


async def test_children_open_a_file_that_was_closed(tmp_path) -> None:
    await check_own_runs(f"sqlite:///{tmp_path}/a.db", "closed")


@pytest.mark.parametrize(("name", "way"), [("{}/a.db", "same"), ("{}/a.db", "new"), (":memory:", "same")])
async def test_an_open_sqlite_store_is_refused(tmp_path, name: str, way: str) -> None:
    assert await submit_in_children(f"sqlite:///{name.format(tmp_path)}", way) == ["refused"] * 4
