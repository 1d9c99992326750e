"""The blocking client in a program that gevent has patched, as under `gunicorn --worker-class gevent`."""

from __future__ import annotations

import asyncio
import sys

import pytest

from tests.client.conftest import Served

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import sys, gevent, flowfabric
from django.utils.asyncio import async_unsafe

query = async_unsafe(lambda: None)

def request(ff):
    for _ in range(5):
        query()
        assert ff.submit("count").state() == "waiting"
    query()

with flowfabric.connect_sync(sys.argv[1]) as one, flowfabric.connect_sync(sys.argv[1]) as other:
    gevent.joinall([gevent.spawn(request, ff) for ff in 5 * (one, other)], raise_error=True)
    print(len(list(one.list())))
query()
"""


@pytest.mark.parametrize("way", ["address", "name", "store"])
async def test_no_other_greenlet_sees_its_loop(served: Served, tmp_path, way: str) -> None:
    """Django refuses queries beside a running loop, and asyncio a second one."""
    urls = {
        "address": served.url,
        "name": f"http://localhost:{served.port}",
        "store": f"sqlite:///{tmp_path}/store.db",
    }
    pipe = asyncio.subprocess.PIPE
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PROGRAM, urls[way], stdout=pipe, stderr=pipe
    )
    try:
        assert await asyncio.wait_for(program.communicate(), 20) == (b"50\n", b"")
    finally:
        if program.returncode is None:
            program.kill()
            await program.wait()
