"""A store is backed up while work is under way, lost, and brought back."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest

from flowfabric import backends
from flowfabric.contract.change import ChangePage, ChangeRead
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.ids import ExecutionId, Kind, Lane
from flowfabric.provision.postgres import MAKER, find_binaries
from flowfabric.provision.valkey import ValkeyServer
from tests.backends.working import claim, create_many
from tests.cli.running import APP, answer, environment, flowfabric
from tests.postgres import session as postgres
from tests.postgres.session import own_database
from tests.valkey import session as valkey

Lost = tuple[str, Path, Callable[[], str]]
"""A store's URL, where its backup goes, and a function that makes the backup and returns the URL of the next store."""


def programs() -> Path:
    """Return the folder of all programs of the Postgres that tests use."""
    return (find_binaries() / MAKER).resolve().parent


def path_of_programs() -> dict[str, str]:
    """Return the variable with which commands find them."""
    return {"PATH": f"{programs()}{os.pathsep}{os.environ['PATH']}"}


def save(server: ValkeyServer) -> None:
    """Have a server write its snapshot."""
    with socket.create_connection(("127.0.0.1", server.port)) as line:
        line.sendall(b"SAVE\r\n")
        assert line.recv(99) == b"+OK\r\n"


@pytest.fixture(params=["sqlite", "valkey", "valkey_log", "postgres"])
def lost(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Lost]:
    """A store of each kind."""
    if request.param == "sqlite":
        url, copy = f"sqlite:///{tmp_path}/link.db", tmp_path / "copy.db"
        (tmp_path / "link.db").symlink_to("work.db")

        def lose() -> str:
            answer("admin", "backup", copy, "--store", url)
            return url

        yield url, copy, lose
    elif request.param == "postgres":
        with own_database() as first, own_database() as second:

            def dump() -> str:
                answer("admin", "backup", tmp_path / "dump", "--store", first, variables=path_of_programs())
                return second

            yield first, tmp_path / "dump", dump
    else:
        server, fresh = (ValkeyServer(tmp_path / name, options={"appendonly": "yes"}) for name in "ab")
        with server, fresh:

            def stop() -> str:
                save(server)
                server.stop()
                return fresh.url

            yield (
                server.url,
                tmp_path / "a" / ("appendonlydir" if "log" in request.param else "dump.rdb"),
                stop,
            )


async def hold(url: str) -> ExecutionId:
    """Have a worker take one execution, and die."""
    backend = await backends.connect(url)
    try:
        (lease,) = await claim(backend, lease_ttl_ms=1_000)
        return lease.execution_id
    finally:
        await backend.close()


async def follow(url: str, after: str | None, creates: int) -> ChangePage:
    """Create some runs while another reader follows the changes, then read on from a cursor or from their start."""
    backend = await backends.connect(url)
    try:
        start = (await backend.change.read(ChangeRead())).next_cursor
        await create_many(backend, [ExecutionCreate(kind=Kind("k"), lane=Lane("other"))] * creates)
        return await backend.change.read(ChangeRead(after=after or start, wait_ms=10_000))
    finally:
        await backend.close()


def describe_functions(url: str) -> list[tuple]:
    """Return the rights and settings of a store's functions. Many run as their owner."""
    with psycopg.connect(url) as connection:
        return connection.execute(
            "SELECT proname, has_function_privilege('public', oid, 'EXECUTE'), prosecdef, proconfig FROM pg_proc "
            "WHERE pronamespace = 'ff'::regnamespace ORDER BY 1"
        ).fetchall()


def test_restored_work_goes_on(lost: Lost, tmp_path: Path) -> None:
    """What was running at the backup is named and runs again, what waited runs, and what came later is gone."""
    url, backup, lose = lost
    path = path_of_programs() if url.startswith("postgres") else {}
    made = [
        answer("submit", "greet", "-i", '{"name": "x"}', "--store", url)["execution_id"] for _ in range(2)
    ]
    held = asyncio.run(hold(url))
    next_url = lose()
    # The first Valkey server is gone by now. test_changes.py has its feed.
    cursor = None if url.startswith("valkey") else asyncio.run(follow(url, None, 2)).next_cursor
    for left in tmp_path.glob("work.db*"):
        left.unlink() if left.is_file() else shutil.rmtree(left)
    found = answer("admin", "restore", backup, "--store", next_url, variables=path)
    again = flowfabric("admin", "restore", backup, "--store", next_url, variables=path)
    assert (found["executions"], found["findings"], found["unfinished"]) == (2, 0, 2)
    assert (found["running"], found["newest_id"]) == ([held], made[1])
    assert again.returncode == 2 and "nothing is replaced" in again.stderr
    if url.startswith("postgres"):
        assert describe_functions(next_url) == describe_functions(url)
    assert cursor is None or asyncio.run(follow(next_url, cursor, 9)).trimmed
    (tmp_path / "app.py").write_text(APP, encoding="utf-8")
    worker = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "worker", "app.py", "--store", next_url], cwd=tmp_path, env=environment(),
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        for each in made:
            done = flowfabric("wait", each, "--store", next_url, "--timeout", "60s")
            assert done.returncode == 0, done.stderr
    finally:
        worker.terminate()
        worker.wait(30)


def test_a_valkey_that_ignored_its_snapshot_has_no_store(tmp_path: Path) -> None:
    """`fsck` of a server without a store refuses, and names `admin restore`."""
    with ValkeyServer(tmp_path / "a") as server:
        done = flowfabric("admin", "fsck", "--store", server.url)
    assert done.returncode == 2
    assert "there is no store at" in done.stderr and "flowfabric admin restore" in done.stderr


@pytest.mark.parametrize("cut", [0, 3])
def test_an_append_only_file_that_is_cut_short_is_named(tmp_path: Path, cut: int) -> None:
    with ValkeyServer(tmp_path / "a") as server:
        asyncio.run(delay_some(server.url, 2))
    (log,) = (folder := tmp_path / "a" / "appendonlydir").glob("*.incr.aof")
    os.truncate(log, log.stat().st_size - cut)
    with ValkeyServer(tmp_path / "b") as fresh:
        done = flowfabric("admin", "restore", folder, "--store", fresh.url)
    assert "restored" in done.stdout
    assert ("ends in the middle of a write" in done.stderr) == bool(cut)


def test_no_backup_changes_nothing(tmp_path: Path) -> None:
    """A file that is no backup, and a log left from the lost store, are refused before anything is written."""
    (tmp_path / "text").write_text("not a store")
    (tmp_path / "old.db-wal").write_text("left")
    for name, said in (("new.db", "is not a FlowFabric store"), ("old.db", "old.db-wal exists")):
        done = flowfabric("admin", "restore", tmp_path / "text", "--store", f"sqlite:///{tmp_path}/{name}")
        assert done.returncode == 2 and said in done.stderr
    assert sorted(each.name for each in tmp_path.iterdir()) == ["old.db-wal", "text"]


async def delay_some(url: str, count: int) -> None:
    backend = await backends.connect(url)
    try:
        for _ in range(count):
            await backend.execution.create(ExecutionCreate(kind=Kind("k"), delay_until_ms=4 * 10**12))
        await backend.timers.read_due(1)  # it waits until the hints are written
    finally:
        await backend.close()


def test_a_cluster_needs_the_dump_of_each_primary(tmp_path: Path) -> None:
    cluster = valkey.empty_cluster()
    asyncio.run(delay_some(cluster.url, 150))
    dumps = []
    for node in cluster.primaries():
        node.call("SAVE")
        dump = shutil.move(node.folder / "dump.rdb", tmp_path / f"{node.port}.rdb")
        dumps.insert(0 if node.call("KEYS", "{w}:meta") else len(dumps), dump)
    for some, status, text in (
        (dumps, 0, "restored 150 runs"),
        (dumps[:-1], 1, "are in none of the backups"),
        (dumps[1:], 2, "holds no FlowFabric store"),
    ):
        done = flowfabric("admin", "restore", *some, "--store", valkey.empty_node().url)
        assert (done.returncode, text in done.stdout + done.stderr) == (status, True), done


@pytest.mark.parametrize("command", [("FLUSHALL",), ("SET", "{fp:1}:of-another-backup", "")])
async def test_a_valkey_that_differs_from_the_backup_gets_no_store(command: tuple, tmp_path: Path) -> None:
    """It has lost keys in a crash, or has some from an interrupted restore of another backup."""
    target, disturbances = valkey.empty_node(), [command]

    def disturb(*_: int) -> None:
        while disturbances:
            target.call(*disturbances.pop())

    with ValkeyServer(tmp_path) as source:
        await delay_some(source.url, 5)
        with pytest.raises(Misuse, match="differs from the backup"):
            await backends.restore(target.url, copies=[source.url], progress=disturb)
        assert not await backends.has_store(target.url)
        target.empty()
        assert await backends.restore(target.url, copies=[source.url]) == 0


async def test_no_store_is_made_among_the_keys_of_an_interrupted_restore(tmp_path: Path) -> None:
    url = valkey.empty_cluster().url

    def interrupt(*_: int) -> None:
        raise InterruptedError

    with ValkeyServer(tmp_path) as source:
        await delay_some(source.url, 5)
        with pytest.raises(InterruptedError):
            await backends.restore(url, copies=[source.url], progress=interrupt)
        for opens in (backends.connect, backends.is_older):
            with pytest.raises(Misuse, match="was interrupted"):
                await opens(url)
        assert not await backends.has_store(url)
        assert await backends.restore(url, copies=[source.url]) == 0
        await delay_some(url, 1)


@pytest.mark.parametrize(
    "form",
    [
        "postgresql:///{name}?host={host}&port={port}&user={user}&password={password}",
        "postgres://?database={name}&host={host}&port={port}&user={user}&password={password}",
        "postgresql://{user}:{password}@{host}/{name}?port={port}&options=-c%20work_mem%3D8MB&pool_size=2",
    ],
)
def test_a_backup_takes_any_url_of_its_store(form: str, tmp_path: Path) -> None:
    """The URL of a Unix socket has no host either."""
    at = urlsplit(postgres.empty_node().url)
    url = form.format(
        name=at.path[1:], host=at.hostname, port=at.port, user=at.username, password=at.password
    )
    answer("migrate", "--store", url)
    assert answer("admin", "backup", tmp_path / "dump", "--store", url, variables=path_of_programs())["bytes"]


def test_a_restore_under_another_schema_changes_nothing(tmp_path: Path) -> None:
    url, dump, variables = postgres.empty_node().url, tmp_path / "dump", path_of_programs()
    answer("migrate", "--store", url)
    answer("admin", "backup", dump, "--store", url, variables=variables)
    with own_database() as other:
        done = flowfabric("admin", "restore", dump, "--store", f"{other}?schema=x", variables=variables)
        assert done.returncode == 2 and "?schema=ff" in done.stderr
        with psycopg.connect(other) as connection:
            assert connection.execute("SELECT to_regnamespace('ff')").fetchone() == (None,)
