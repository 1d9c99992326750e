"""The servers of `--store`, and their failovers: a server goes back some moments and drops its connections."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg

from tests.postgres import servers as postgres
from tests.simulator.loop import pause
from tests.valkey import servers as valkey

EmptyStore = Callable[[], str]
VALKEY_OPTIONS = {"appendonly": "no", "enable_debug_command": "yes"}


@contextmanager
def _valkey(folder: Path) -> Iterator[EmptyStore]:
    with valkey.single_node(folder, **VALKEY_OPTIONS) as node:
        yield partial(_emptied, [node], node.url)


@contextmanager
def _valkey_cluster(folder: Path) -> Iterator[EmptyStore]:
    with valkey.cluster(folder, replicas=0, **VALKEY_OPTIONS) as cluster:
        yield partial(_emptied, cluster.nodes, cluster.url)


def _emptied(nodes: Sequence[valkey.Node], url: str) -> str:
    for node in nodes:
        node.hang_up()  # a simulation may have dropped the connection
        node.empty()
    return url


@contextmanager
def _postgres(folder: Path) -> Iterator[EmptyStore]:
    numbers = count()
    with postgres.single_node(folder, synchronous_commit="off", max_connections=200) as node:
        # A simulation may have crashed the server, and with it the connection.
        yield lambda: node.hang_up() or node.create_database(f"seed_{next(numbers)}")


STORES: dict[str, Callable[[Path], AbstractContextManager[EmptyStore]]] = {
    "valkey": _valkey,
    "valkey-cluster": _valkey_cluster,
    "postgres": _postgres,
}


@contextmanager
def started(name: str) -> Iterator[EmptyStore]:
    """Start one of the `STORES`, and yield a function that returns the URL of an empty store there."""
    with TemporaryDirectory(prefix="flowfabric-simulator-") as folder:
        Path(folder).chmod(0o711)  # Postgres does not run as root
        with STORES[name](Path(folder) / name) as empty_store:
            yield empty_store


async def fail_over(url: str, chance: random.Random, lost_s: float) -> None:
    """Lose the writes of the next `lost_s` seconds, and return when the server answers again."""
    await (
        _crash_postgres(url, lost_s) if url.startswith("postgres") else _reload_valkey(url, chance, lost_s)
    )


async def _reload_valkey(url: str, chance: random.Random, lost_s: float) -> None:
    """Of a cluster, one primary goes back alone."""
    ports = [int(host.rpartition(":")[2]) for host in url.split("/")[2].split(",")]
    with valkey.Line(chance.choice(ports)) as call:
        call("SAVE")
        await pause(lost_s)
        call("MULTI")
        for kind in ("normal", "pubsub"):
            call("CLIENT", "KILL", "TYPE", kind)
        call("DEBUG", "RELOAD", "NOSAVE")
        assert call("EXEC")[-1] == b"OK"


async def _crash_postgres(url: str, lost_s: float) -> None:
    """Asynchronous commits stay in memory while the WAL writer stands still, and its death crashes the server."""
    writer = await _find_wal_writer(url)
    os.kill(writer, signal.SIGSTOP)
    await pause(lost_s)
    os.kill(writer, signal.SIGKILL)
    await _find_wal_writer(url, former=writer)


async def _find_wal_writer(url: str, former: int = 0) -> int:
    query = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter' AND pid <> %s"
    while True:
        try:
            with psycopg.connect(url) as connection:
                if row := connection.execute(query, [former]).fetchone():
                    return row[0]
        except psycopg.OperationalError:
            pass  # it recovers
        await pause(0.1)
