"""The servers of `--store`, and their faults."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg

from tests.postgres import servers as postgres
from tests.simulator.history import History
from tests.simulator.loop import now, pause
from tests.valkey import servers as valkey

EmptyStore = Callable[[], str]
VALKEY_OPTIONS = {"appendonly": "no", "enable_debug_command": "yes"}
_END_CONNECTIONS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid() AND (state = 'active' OR random() < 0.3)
"""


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


async def failover(url: str, chance: random.Random, _: float) -> None:
    """Lose the writes of some moments, and return when the server answers again."""
    lost_s = chance.choice([0.02, 0.2, 3.0])
    if _is_postgres(url):
        # Asynchronous commits stay in memory while the WAL writer stands still, and its death crashes the server.
        writer = await _find_wal_writer(url)
        os.kill(writer, signal.SIGSTOP)
        await pause(lost_s)
        os.kill(writer, signal.SIGKILL)
        await _find_wal_writer(url, former=writer)
        return
    with _any_primary(url, chance) as call:
        call("SAVE")
        await pause(lost_s)
        call("MULTI")
        for kind in ("normal", "pubsub"):
            call("CLIENT", "KILL", "TYPE", kind)
        call("DEBUG", "RELOAD", "NOSAVE")
        assert call("EXEC")[-1] == b"OK"


async def store_away(url: str, chance: random.Random, seconds: float) -> None:
    """Hold back all writes, which then happen late."""
    if _is_postgres(url):
        with psycopg.connect(url) as connection:
            connection.execute("SET lock_timeout = '50ms'")  # a transaction of this very process may hold it
            with suppress(psycopg.errors.LockNotAvailable):
                connection.execute("LOCK ff.execution IN EXCLUSIVE MODE")
                await pause(seconds)
    else:
        with _any_primary(url, chance) as call:
            call("CLIENT", "PAUSE", int(seconds * 1_000), "WRITE")
        await pause(seconds)


async def unknown_commits(url: str, chance: random.Random, seconds: float) -> None:
    """Drop connections again and again, also with calls under way."""
    until = now() + seconds
    while now() < until:
        if _is_postgres(url):
            with psycopg.connect(url) as connection:
                connection.execute(_END_CONNECTIONS)
        else:
            with _any_primary(url, chance) as call:
                call("CLIENT", "KILL", "TYPE", chance.choice(["normal", "normal", "pubsub"]))
        await pause(chance.uniform(0, 1))


async def full_disk(url: str, chance: random.Random, seconds: float) -> None:
    """Refuse writes: Valkey is out of memory, and Postgres is read-only."""
    if _is_postgres(url):
        for change in ("SET default_transaction_read_only = on", "RESET default_transaction_read_only"):
            with psycopg.connect(url, autocommit=True) as connection:
                connection.execute(f"ALTER SYSTEM {change}")
                connection.execute("SELECT pg_reload_conf()")
            await pause(seconds if change.startswith("SET") else 0.1)
    else:
        with _any_primary(url, chance) as call:
            call("CONFIG", "SET", "maxmemory", 1)
            await pause(seconds)
            call("CONFIG", "SET", "maxmemory", 0)


async def slow_store(url: str, chance: random.Random, seconds: float) -> None:
    """Move slots of a cluster to other primaries, a few keys at a time."""
    until, ports = now() + seconds, _ports_of(url)
    while len(ports) > 1 and now() < until:
        await _move_slot(*chance.sample(ports, len(ports)))
        await pause(0.05)


async def _move_slot(source_port: int, target_port: int, *others: int) -> None:
    with valkey.Line(source_port) as source, valkey.Line(target_port) as target:
        if (key := source("RANDOMKEY")) is None:
            return
        slot, heir = source("CLUSTER", "KEYSLOT", key), target("CLUSTER", "MYID")
        target("CLUSTER", "SETSLOT", slot, "IMPORTING", source("CLUSTER", "MYID"))
        source("CLUSTER", "SETSLOT", slot, "MIGRATING", heir)
        while keys := source("CLUSTER", "GETKEYSINSLOT", slot, 3):
            here, there = ({*call("CLUSTER", "GETKEYSINSLOT", slot, 10_000)} for call in (source, target))
            if twice := here & there:
                History.current.violate("a key of a moving slot is on both primaries", twice)
            source("MIGRATE", valkey.HOST, target_port, "", 0, 5_000, "REPLACE", "KEYS", *keys)
            await pause(0.01)
    for port in (target_port, source_port, *others):
        with valkey.Line(port) as call:
            call("CLUSTER", "SETSLOT", slot, "NODE", heir)


FAULTS = {each.__name__: each for each in (failover, store_away, unknown_commits, full_disk, slow_store)}
"""These replace the faults of the simulated store. One is in effect at a time, and of a cluster it hits one primary."""


def _is_postgres(url: str) -> bool:
    return url.startswith("postgres")


def _ports_of(url: str) -> list[int]:
    return [int(host.rpartition(":")[2]) for host in url.split("/")[2].split(",")]


def _any_primary(url: str, chance: random.Random) -> valkey.Line:
    return valkey.Line(chance.choice(_ports_of(url)))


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
