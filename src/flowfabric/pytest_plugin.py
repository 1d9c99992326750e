"""The pytest plugin: the fixtures `ff` and `flowfabric_app`.

Every pytest loads this module where FlowFabric is installed, so it imports the rest when a test asks for `ff`.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable, Generator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from flowfabric.testing.lab import Lab
    from flowfabric.worker import App


FOR_LINKS: Final = {
    "FF_WAITPOINT_HMAC_SECRET": "known to everybody and good for nothing but tests",
    "FF_PUBLIC_URL": "http://localhost",
}
"""Settings for callbacks and approval links, unless the test's environment has its own."""


class _PlainFinder:
    """Finds our modules as Python does. pytest would compile them all anew, for the assertions of a plugin."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path) if name.startswith("flowfabric.") else None


sys.meta_path.insert(0, _PlainFinder)


@pytest.fixture
def flowfabric_app() -> App:
    """Return the app that `ff` runs: override it in conftest.py."""
    raise pytest.UsageError(
        "define a fixture flowfabric_app that returns your App, for example in conftest.py"
    )


@pytest.fixture
def ff(request: pytest.FixtureRequest, flowfabric_app: App) -> Generator[Lab]:
    """Run an app's tasks on a store in memory, by a clock that takes no time."""
    from flowfabric.testing.lab import Lab  # noqa: PLC0415 -- it takes time to import, and few projects' tests need it

    with pytest.MonkeyPatch.context() as patch:
        for name, value in FOR_LINKS.items():
            if not os.environ.get(name):
                patch.setenv(name, value)
        lab = Lab(flowfabric_app, is_awaited=_is_async(request.function))
        try:
            yield lab
        finally:
            lab.close()
    if lab.crashes_missed:
        pytest.fail(f"the worker was not killed: no step {lab.crashes_missed[0]!r} ran", pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Run an `async def` test that uses `ff` in the event loop of its handlers. Other plugins see a plain function."""
    arguments: dict[str, Any] = pyfuncitem.funcargs
    testing = sys.modules.get("flowfabric.testing.lab")  # others may have a fixture of the same name
    lab: Any = arguments.get("ff")
    own = pyfuncitem.obj
    if testing is None or not isinstance(lab, testing.Lab) or not _is_async(own):
        return (yield)
    # A plain wrapper, such as that of pytest-asyncio, would run it in another loop. Async ones stay: `mock.patch`.
    test = inspect.unwrap(own, stop=inspect.iscoroutinefunction)

    def run_test(**given: Any) -> None:
        __tracebackhide__ = True
        lab.run_test(test(**given))

    pyfuncitem.obj = run_test
    try:
        return (yield)
    finally:
        pyfuncitem.obj = own


def _is_async(test: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(inspect.unwrap(test))
