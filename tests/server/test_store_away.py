"""Servers and workers that start while their store is away: they wait for it, and say so."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from flowfabric.backends import away, connect
from flowfabric.contract.errors import FlowFabricError, Misuse, Unavailable
from flowfabric.server import run
from flowfabric.server.settings import ServerSettings
from tests.cli.running import environment
from tests.server.conftest import MEMORY
from tests.server.talking import PATIENCE_S
from tests.valkey.servers import single_node

APP = """
from flowfabric import App
app = App("shop")

@app.task
async def greet() -> str:
    return "hello"
"""


async def answered(session: aiohttp.ClientSession, url: str, status: int) -> str:
    """Return what comes with this status, as soon as it does."""
    async with asyncio.timeout(2 * PATIENCE_S):
        while True:
            try:
                async with session.get(url) as reply:
                    if reply.status == status:
                        return await reply.text()
            except aiohttp.ClientConnectionError:
                pass
            await asyncio.sleep(0.1)  # sleeps: a process tells nobody when it listens


async def test_they_wait_for_their_store(tmp_path: Path, unused_tcp_port: int) -> None:
    """The process lives and is not ready; once the store is there, both work, and nobody has started them again."""
    (tmp_path / "app.py").write_text(APP)
    program = [sys.executable, "-m", "flowfabric"]
    with single_node(tmp_path / "store") as node:
        node.stop()
        store = ["--store", node.url]
        processes = [
            subprocess.Popen([*program, *words, *store], cwd=tmp_path, env=environment({}))
            for words in (["serve", "--listen", f"127.0.0.1:{unused_tcp_port}"], ["worker", "app.py"])
        ]
        url = f"http://127.0.0.1:{unused_tcp_port}"
        try:
            async with aiohttp.ClientSession() as session:
                await answered(session, f"{url}/livez", 200)
                assert "waits for its store" in await answered(session, f"{url}/readyz", 503)
                node.start()
                await answered(session, f"{url}/readyz", 200)
                async with session.post(f"{url}/v1/executions", json={"kind": "greet"}) as reply:
                    run = (await reply.json())["execution_id"]
                assert "hello" in await answered(
                    session, f"{url}/v1/executions/{run}/result/raw?wait_ms=20000", 200
                )
        finally:
            for process in processes:
                process.terminate()
            codes = [process.wait(60) for process in processes]
        assert codes == [0, 0]


async def test_servers_are_waited_for_and_files_are_not(monkeypatch: pytest.MonkeyPatch) -> None:
    """However often opening a store gives up; what waiting cannot mend ends it."""
    monkeypatch.setattr(away, "PAUSE_S", 0.0)
    errors: list[FlowFabricError] = []

    async def opening() -> str:
        if errors:
            raise errors.pop()
        return "opened"

    errors += [Unavailable("not yet")] * 5
    assert await away.when_there("valkey://127.0.0.1:1/0", opening) == "opened" and not errors
    errors += [Misuse("wrong password"), Unavailable("not yet")]
    with pytest.raises(Misuse):
        await away.when_there("postgresql://127.0.0.1:1/x", opening)
    errors += [Unavailable("no such folder")]
    with pytest.raises(Unavailable):
        await away.when_there("sqlite:///x/y.db", opening)


async def test_tokens_are_replaced_during_the_wait(tmp_path: Path, unused_tcp_port: int) -> None:
    """A reload does not end the server, and a token that was removed meanwhile is refused."""
    tokens, url = tmp_path / "tokens", f"http://127.0.0.1:{unused_tcp_port}"
    tokens.touch(mode=0o600)
    tokens.write_text("the-token-that-has-leaked")
    with single_node(tmp_path / "store") as node:
        node.stop()
        process = subprocess.Popen(
            [sys.executable, "-m", "flowfabric", "serve", "--store", node.url, "--token-file", tokens],
            env=environment({"FF_LISTEN_ADDR": f"127.0.0.1:{unused_tcp_port}"}),
        )
        try:
            async with aiohttp.ClientSession() as session:
                await answered(session, f"{url}/livez", 200)
                tokens.write_text("the-token-that-replaces-it")
                process.send_signal(signal.SIGHUP)
                node.start()
                await answered(session, f"{url}/readyz", 200)
                for token, status in (
                    ("the-token-that-has-leaked", 401),
                    ("the-token-that-replaces-it", 200),
                ):
                    headers = {"authorization": f"Bearer {token}"}
                    async with session.get(f"{url}/v1/executions", headers=headers) as reply:
                        assert reply.status == status
                process.send_signal(signal.SIGHUP)
                await answered(session, f"{url}/readyz", 200)
        finally:
            process.terminate()
            code = process.wait(20)
        assert code == 0


async def test_a_waiting_server_can_be_stopped(tmp_path: Path, unused_tcp_port: int) -> None:
    """It ends at once, as one that serves does."""
    with single_node(tmp_path / "store") as node:
        node.stop()
        process = subprocess.Popen(
            [sys.executable, "-m", "flowfabric", "serve", "--store", node.url],
            env=environment({"FF_LISTEN_ADDR": f"127.0.0.1:{unused_tcp_port}"}),
        )
        async with aiohttp.ClientSession() as session:
            await answered(session, f"http://127.0.0.1:{unused_tcp_port}/livez", 200)
        process.terminate()
        assert process.wait(20) == 0


@pytest.mark.parametrize("is_store_first", [False, True])
async def test_a_stop_counts_as_the_store_comes_back(
    monkeypatch: pytest.MonkeyPatch, unused_tcp_port: int, is_store_first: bool
) -> None:
    """The signal reaches the server that answers meanwhile, which takes a while to end."""
    is_back, shutdown = asyncio.Event(), run._Server.shutdown

    async def open_late(_: ServerSettings) -> Any:
        await is_back.wait()
        return store

    async def shut_down(server: Any, sockets: Any) -> None:
        if is_back.is_set():
            signal.raise_signal(signal.SIGTERM)
        is_back.set()
        await shutdown(server, sockets)

    async def on_ready(_: str) -> None:
        monkeypatch.undo()
        raise AssertionError("it serves")

    store = await connect(MEMORY)
    monkeypatch.setattr(run, "OPENING_S", 0)
    monkeypatch.setattr(run, "_open", open_late)
    monkeypatch.setattr(run._Server, "shutdown", shut_down)
    serving = asyncio.create_task(run.serve(ServerSettings(port=unused_tcp_port), on_ready))
    async with aiohttp.ClientSession() as session:
        await answered(session, f"http://127.0.0.1:{unused_tcp_port}/livez", 200)
    if is_store_first:
        is_back.set()
    else:
        signal.raise_signal(signal.SIGTERM)
    await serving
    with pytest.raises(FlowFabricError, match="closed"):
        await store.ping()
