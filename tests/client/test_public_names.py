"""What `import flowfabric` gives, and what it costs."""

from __future__ import annotations

import importlib
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import flowfabric
from flowfabric.contract.errors import BY_CODE
from flowfabric.contract.operations import OPERATIONS


def test_importing_the_package_imports_nothing_else() -> None:
    """Names are imported when used: the bare import loads neither the contract nor an HTTP library."""
    script = (
        "import sys, flowfabric\n"
        "heavy = ('flowfabric.', 'aiohttp', 'msgspec', 'asyncio')\n"
        "loaded = [m for m in sys.modules if m.startswith(heavy) and m != 'flowfabric.version']\n"
        "assert not loaded, loaded\n"
        "flowfabric.connect\n"
        "assert 'aiohttp' not in sys.modules and 'rich' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True, timeout=30)


@pytest.mark.parametrize("name", flowfabric.__all__)
def test_every_public_name_exists(name: str) -> None:
    """Each name in `__all__` can be imported and is listed by dir()."""
    assert getattr(flowfabric, name) is not None
    assert name in dir(flowfabric)


def _released() -> dict[str, list[str]]:
    _, *blocks = Path(__file__).with_name("released_names.txt").read_text(encoding="utf-8").split("\n\n")
    return {module: names.split() for module, _, names in (block.partition(":") for block in blocks)}


@pytest.mark.parametrize(("module", "names"), _released().items(), ids=_released())
def test_every_released_name_still_imports(module: str, names: list[str]) -> None:
    """The public names, the records of operations, the errors and the imports of the manual stay where they are."""
    exec(f"from {module} import {', '.join(names)}", {})


def test_records_of_operations_are_in_the_module_of_their_concept() -> None:
    """The reference's sentence about `client.stores` holds for every command and reply."""
    for operation in OPERATIONS.values():
        module = importlib.import_module(f"flowfabric.contract.{operation.concept}")
        for kind in (operation.command, *operation.replies):
            assert getattr(module, kind.__name__) is kind


def test_what_a_handler_is_annotated_with_is_public() -> None:
    """A plain function's context can be named from the package, like that of an async one."""
    from flowfabric.worker import Context, SyncContext

    assert (flowfabric.Context, flowfabric.SyncContext) == (Context, SyncContext)


def test_unknown_names_are_attribute_errors() -> None:
    """A name that does not exist is an AttributeError as for any module."""
    with pytest.raises(AttributeError, match="nonsense"):
        _ = flowfabric.nonsense


def test_the_version_is_the_projects() -> None:
    """The version that programs see is that of the installed project."""
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))[
        "project"
    ]
    assert flowfabric.__version__ == project["version"]


@pytest.mark.parametrize(
    "name", ["TaskFailed", "TaskCancelled", "TaskExpired", "TaskSkipped", "ResultTimeout"]
)
def test_how_runs_end_has_codes_of_its_own(name: str) -> None:
    """The client's errors are FlowFabric errors whose codes no operation refuses with, and they survive pickling."""
    import pickle

    kind = getattr(flowfabric, name)
    assert issubclass(kind, flowfabric.FlowFabricError)
    assert BY_CODE.get(kind.code) in (None, kind)
    error = pickle.loads(pickle.dumps(kind("why", execution_id="x")))
    assert (type(error), error.message, error.details["execution_id"]) == (kind, "why", "x")


class Declined(flowfabric.PermanentError):
    __slots__ = ("card",)

    def __init__(self, card: str) -> None:
        super().__init__(card)
        self.card = card


def test_errors_of_tasks_survive_pickling() -> None:
    """Else a process pool that gets one breaks or hangs."""
    import pickle

    for error in (
        flowfabric.StepFailed("pay", "ValueError", "why", flowfabric.PermanentError.failure_class, "card"),
        flowfabric.SignalTimeout("review"),
        flowfabric.PermanentError("why", category="card"),
    ):
        copy = pickle.loads(pickle.dumps(error))
        assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))
    assert pickle.loads(pickle.dumps(Declined("4242"))).card == "4242"
