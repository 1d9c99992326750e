"""What every test shares: how much Hypothesis tries, and the servers of a session, started when first asked for."""

from __future__ import annotations

import gc
import math
import os
import signal
import ssl
from collections.abc import Callable, Iterator
from typing import Final

import certifi
import pytest
import structlog
from hypothesis import HealthCheck, settings

import tests.postgres.servers
import tests.postgres.session
import tests.valkey.servers
import tests.valkey.session
from flowfabric.backends import recent
from flowfabric.chance import CHANCE
from flowfabric.contract.errors import Misuse
from flowfabric.contract.field_types import fields_of
from flowfabric.contract.operations import OPERATIONS
from tests.valkey.servers import Cluster, Node

pytest_plugins = ["tests.watchdog"]

_QUIET: Final = (HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.function_scoped_fixture)

settings.register_profile(
    "default", deadline=None, max_examples=12, suppress_health_check=_QUIET, derandomize=True
)
settings.register_profile(
    "thorough", deadline=None, max_examples=2_000, suppress_health_check=_QUIET, derandomize=False
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "default"))
EXAMPLES: Final = settings().max_examples
"""How many scripts and inputs a property is tried with."""

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell ignores Ctrl-C for jobs in the background; the processes that tests start must not inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)


# The bounds of a command are read once, at its first use. That must not be in a test that has lowered a limit.
for _operation in OPERATIONS.values():
    fields_of(_operation.command)


def pytest_report_header() -> list[str]:
    """Say which servers the tests run on; without one, those that need it fail."""

    def said(version: Callable[[], tuple[int, ...]]) -> str:
        try:
            return ".".join(map(str, version()))
        except Misuse as error:
            return error.message

    return [
        f"valkey-server: {said(tests.valkey.servers.server_version)}",
        f"postgres: {said(tests.postgres.servers.server_version)}",
    ]


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give a test the same jitter in each run, and no configuration of logging: `capture_logs` leaves one behind."""
    CHANCE.seed(item.nodeid)
    if structlog.is_configured():
        structlog.reset_defaults()


def pytest_collection() -> None:
    """Make the tests without looking for garbage among them: there is none, and they are many."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Look for garbage from here on, but seldom, and not among the tests, which stay to the end."""
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)
    gc.enable()


@pytest.fixture(scope="session", autouse=True)
def servers_end() -> Iterator[None]:
    """End the session's servers with it."""
    yield
    tests.valkey.session.close()
    tests.postgres.session.close()


@pytest.fixture(scope="session", autouse=True)
def one_authority(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Trust one public authority: no test needs any, and aiohttp parses them all at import, for a fifth of a second."""
    file = tmp_path_factory.getbasetemp() / "authority.pem"
    file.write_text("".join(certifi.contents().partition(ssl.PEM_FOOTER)[:2]), encoding="ascii")
    os.environ["SSL_CERT_FILE"] = str(file)


@pytest.fixture(autouse=True)
def fresh_counts() -> Iterator[None]:
    """Cache no count: on a busy machine any may be slow, and the next one would then be stale."""
    quick_s, recent.QUICK_S = recent.QUICK_S, math.inf
    yield
    recent.QUICK_S = quick_s


@pytest.fixture
def two_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have fsck confirm a finding once and without a pause, in a store that nothing else changes."""
    monkeypatch.setattr("flowfabric.backends.fsck.LOOKS", 2)
    monkeypatch.setattr("flowfabric.backends.fsck.PAUSE_S", 0)


@pytest.fixture
def empty_node() -> Node:
    """The session's Valkey server, without data. Shared: see `tests.valkey.session`."""
    return tests.valkey.session.empty_node()


@pytest.fixture
def empty_cluster() -> Cluster[Node]:
    """The session's Valkey cluster, without data. Shared: see `tests.valkey.session`."""
    return tests.valkey.session.empty_cluster()


@pytest.fixture
def empty_postgres() -> tests.postgres.servers.Node:
    """The session's Postgres server, without data. Shared: see `tests.postgres.session`."""
    return tests.postgres.session.empty_node()
