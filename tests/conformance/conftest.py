"""The one `backend` fixture, run on every store there is; the frozen clock; and fsck after every test.

To add a backend, add a row to `STORES`: no test changes.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import pytest

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.backends.composed import COMPOSED
from flowfabric.backends.deciding import DECIDED
from flowfabric.client.http import HttpStores
from flowfabric.contract.backend import Backend
from flowfabric.contract.ids import PartitionCounts
from flowfabric.contract.operations import OPERATIONS, STORES as STORES_OF_CONCEPTS
from flowfabric.server.run import listening
from flowfabric.server.settings import ServerSettings
from tests.conformance.world import START_MS, World
from tests.postgres import session as postgres
from tests.valkey import session as valkey

STORES: Final[dict[str, Callable[[Path, PartitionCounts], str]]] = {
    "sqlite-memory": lambda folder, partitions: "sqlite:///:memory:",
    "sqlite-file": lambda folder, partitions: f"sqlite:///{folder / 'store.db'}",
    "valkey": lambda folder, partitions: valkey.empty_node().url,
    "valkey-cluster": lambda folder, partitions: valkey.empty_cluster().url,
    "postgres": lambda folder, partitions: postgres.empty_store(partitions, manual_clock=True),
}
"""How to come by each store under test, empty, for a clock that is moved.

Given are a folder of its own, and the partitions it will be opened with. What cannot be started is an error.
"""

OTHER_STORES: Final = tuple(name for name in STORES if not name.startswith("sqlite"))
"""The stores that do not run the rules themselves."""

NATIVE_STORES: Final = tuple(name for name in OTHER_STORES if not name.endswith("cluster"))
"""Each store once that has code of its own."""

SLOW_STORES: Final = tuple(
    name for name in OTHER_STORES if name.endswith("cluster") or name.startswith("postgres")
)
"""Stores of many processes: long scripts are run on them less often."""

FEW: Final = PartitionCounts(flow=16)
"""For stores that keep each partition apart: some on every node of a cluster, and the tests stay quick."""

FIRST: Final = next(iter(STORES))
ALL: Final = os.environ.get("FLOWFABRIC_CONFORMANCE") == "all"
NATIVE: Final = frozenset({"execution.complete", "stream.append"})
"""Operations by whose names tables are run."""
REMOTE: Final = "remote"
"""Not another store but another way to the first one: through a server and the client that talks to it.

Tests that are run for one case take it, too; those run for many cases do when `FLOWFABRIC_CONFORMANCE=all`. Tests of
a `local` or `closing` store do not: a request is bounded as a whole and makes no name known, and a client waits for a
server that went away.
"""
RULED: Final = frozenset({*DECIDED, *COMPOSED} - NATIVE)
"""Operations for which no store has code of its own."""
RULED_CONCEPTS: Final = frozenset(
    concept
    for concept in STORES_OF_CONCEPTS
    if all(name in RULED for name in OPERATIONS if name.startswith(f"{concept}."))
)
ALIKE: Final = ("sqlite-file", "valkey-cluster", REMOTE)
"""The code of other stores, opened or reached in another way: a test takes one of them, and the next test another."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run each test on every store, and in one of the ways that are like another."""
    if "access" not in metafunc.fixturenames:
        return
    ways = [*STORES]
    definition = metafunc.definition
    one_case = definition.get_closest_marker("parametrize") is None
    if not {"closing", "local"}.intersection(metafunc.fixturenames) and (one_case or ALL):
        ways.append(REMOTE)
    if not ALL and definition.get_closest_marker("every_store") is None:
        # Where no store has code of its own, one of them shows that it carries out what the rules decide.
        is_ruled = _is_ruled(definition.path)
        among = ways[1:] if is_ruled else [way for way in ways if way in ALIKE]
        taken = among[crc32(definition.nodeid.encode()) % len(among)]
        ways = [way for way in ways if way not in among or way == taken]
        if one_case and (is_ruled or taken in ("sqlite-file", REMOTE)):  # it passes through the same code
            ways.remove(FIRST)
        if (
            one_case
            and not is_ruled
            and taken == "valkey-cluster"
            and not _differs_on_cluster(definition.path)
        ):
            ways.remove("valkey")
    metafunc.parametrize("access", ways, indirect=True)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run all cases in memory, and elsewhere one of each behaviour, another one on each store.

    All cases of what a store has code of its own for are run there, too: tables marked `every_store`, and those of
    native operations. The rules decide the rest, the same ones for every store; and another way to a store has no code
    for any of them.
    """
    if ALL:
        return
    tables: dict[tuple[str, str], list[pytest.Item]] = {}
    for item in items:
        callspec = getattr(item, "callspec", None)
        if callspec is not None and callspec.params.get("access", FIRST) != FIRST:
            name = item.nodeid.partition("[")[0]
            tables.setdefault((name, callspec.params["access"]), []).append(item)
    left_out: set[pytest.Item] = set()
    for (_, access), cases in tables.items():
        kept = cases[[*STORES, REMOTE].index(access) % len(cases)]
        is_alike = access in ALIKE
        left_out.update(case for case in cases if case is not kept and (is_alike or not _is_native(case)))
    if left_out:
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]


def _is_ruled(file: Path) -> bool:
    """Say whether the tests of a file, named after an operation or a concept, are of something that rules decide."""
    name = f"{file.parent.name}.{file.stem.removeprefix('test_')}"
    return file.parent.name in RULED_CONCEPTS or name in RULED


def _differs_on_cluster(file: Path) -> bool:
    """Say whether a single Valkey server has code of its own for the tests of a file."""
    return file.stem.startswith(("test_claim", "test_create", "test_complete", "test_fairness"))


def _is_native(item: Any) -> bool:
    """Say whether stores have code of their own for what a case is about."""
    return item.get_closest_marker("every_store") is not None or any(
        isinstance(value, str) and value in NATIVE for value in item.callspec.params.values()
    )


@pytest.fixture(autouse=True)
def secret(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tokens of waitpoints are signed with a secret of the process."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)


@pytest.fixture
def clock() -> ManualClock:
    """A clock that stands still until it is moved."""
    return ManualClock(start_ms=START_MS)


@pytest.fixture
def access(request: pytest.FixtureRequest) -> str:
    """Which store is under test, or that it is reached through a server."""
    return request.param


def emptied(store: str, partitions: PartitionCounts = FEW) -> str:
    """Return the URL of one of the `OTHER_STORES`, empty from now on, to be opened with these partitions."""
    return STORES[store](Path(), partitions)


@asynccontextmanager
async def opened(access: str, folder: Path, clock: ManualClock) -> AsyncIterator[World]:
    """Open an empty store; through a server, if that is how it is to be reached."""
    url = STORES[FIRST if access == REMOTE else access](folder, FEW)
    partitions = FEW if access in OTHER_STORES else None
    backend = await backends.connect(url, clock=clock, partitions=partitions)
    try:
        if access != REMOTE:
            yield World(backend, clock)
            return
        settings = ServerSettings.load({}, listen="127.0.0.1:0")
        async with listening(backend, settings) as (server, _):
            stores = HttpStores(server.url)
            try:
                yield World(backend, clock, stores)
            finally:
                await stores.close()
    finally:
        await backend.close()


@pytest.fixture
def folder(request: pytest.FixtureRequest, access: str) -> Path:
    """A folder of its own, if the store is a file: to make one takes longer than many a test."""
    return request.getfixturevalue("tmp_path") if access == "sqlite-file" else Path()


@pytest.fixture
async def world(access: str, folder: Path, clock: ManualClock) -> AsyncIterator[World]:
    """A store, its clock, and short ways to use them; after the test every stored invariant must hold."""
    async with opened(access, folder, clock) as found:
        yield found
        report = await found.backend.maintenance.fsck()
        assert not report.findings, report.findings


@pytest.fixture
def local(world: World) -> World:
    """The store itself, for what no request can say: payloads as large as it takes, and that a name is known."""
    return world


@pytest.fixture
def backend(world: World) -> Backend:
    """The store itself."""
    return world.backend


@pytest.fixture
async def closing(access: str, folder: Path, clock: ManualClock) -> AsyncIterator[World]:
    """A store for tests that close it themselves; nothing is checked afterwards."""
    async with opened(access, folder, clock) as found:
        yield found
