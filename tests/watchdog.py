"""A pytest plugin that ends a test process when a test hangs past `pytest-timeout`.

That plugin raises an exception once, which a background task or a `finally` can swallow. It also stops its timer when
a test fails, so the teardown has no limit. Here the process then prints its stacks and exits; xdist names the test and
goes on with a new process. A process that does not end after its last test prints its stacks and exits, too.
"""

from __future__ import annotations

import faulthandler
import os
import sys
from collections.abc import Generator
from typing import Final

import pytest
from pytest_timeout import Settings, get_env_settings

_LIMIT: Final = pytest.StashKey[float]()
_STDERR: Final = pytest.StashKey[int]()
_TIMES_THE_TIMEOUT: Final = 1.25


def pytest_configure(config: pytest.Config) -> None:
    """Keep the real stderr: during a test, descriptor 2 is captured."""
    config.stash[_STDERR] = os.dup(2)


def pytest_unconfigure(config: pytest.Config) -> None:
    """Limit the exit, which waits for every thread and child that a test has left behind."""
    if limit := get_env_settings(config).timeout:
        faulthandler.dump_traceback_later(limit, exit=True, file=config.stash[_STDERR])


def _arm(item: pytest.Item) -> None:
    if _LIMIT in item.stash and not item.config.getoption("usepdb") and sys.gettrace() is None:
        faulthandler.dump_traceback_later(item.stash[_LIMIT], exit=True, file=item.config.stash[_STDERR])


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> None:
    """Start the watchdog with the test's own timer."""
    item.stash[_LIMIT] = settings.timeout * _TIMES_THE_TIMEOUT
    _arm(item)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, None, None]:
    """Start it again for the teardown: pytest stops it when a test fails."""
    _arm(item)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Name a failed test at once, so that a run which is cut off has named it."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        reason = report.longreprtext.strip().rpartition("\n")[2]
        print(f"\nfailed in {report.when}: {report.nodeid}: {reason}", file=sys.stderr, flush=True)
