"""Finding the app to run: `module:app`, `module`, `app.py` or `app.py:app`, with errors that say what to do.

A file is loaded as a top-level module of its own name, with its folder on the path, as `python app.py` would.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import os
import re
import sys
import sysconfig
import traceback
from pathlib import Path
from types import ModuleType
from typing import Any, Final, cast

from flowfabric.contract.errors import FlowFabricError, Misuse
from flowfabric.event_loops import LOOP_VARIABLE
from flowfabric.worker.app import App
from flowfabric.worker.errors import place_of
from flowfabric.worker.options import suggest
from flowfabric.worker.task import AnyTask, Task

WATCHED_FILES_MAX: Final = 2_000
_SKIPPED: Final = frozenset(
    {"site-packages", "dist-packages", "node_modules", "__pycache__", "build", "dist"}
)
_ADVICE: Final = (
    (r"uvloop\.Loop", f"set {LOOP_VARIABLE}=asyncio"),
    (
        "running event loop|loop is (already )?running|from an async context",
        "an app is imported both inside and outside of event loops, so move this into an @app.resource or a task",
    ),
)


class AppBroken(Misuse):
    """The app's own code raised an error while it was loaded."""


def load_app(reference: str) -> App:
    """Import the app that a reference names.

    Raises: Misuse when there is none or it has no tasks; AppBroken when its code fails, with the place in it.
    """
    place, name = split_reference(reference)
    found = _choose(reference, import_place(reference, place), name)
    if not len(found):
        raise Misuse(f"{reference} has no tasks: decorate a function with @app.task")
    return found


def find_task(module: ModuleType, kind: str) -> AnyTask | None:
    """Return the task of this name that a module has, by itself or in an app."""
    for value in tuple(vars(module).values()):
        if isinstance(value, Task) and kind in (value.name, *value.formerly):
            return cast("AnyTask", value)
        if isinstance(value, App) and (task := value.find(kind)) is not None:
            return task
    return None


def is_findable(task: AnyTask) -> bool:
    """Say whether another process finds a task in the module that made it, and does nothing else there."""
    module = sys.modules.get(task.module)
    if module is None or find_task(module, task.name) is not task:
        return False
    return task.module != "__main__" or _is_guarded(Path(getattr(module, "__file__", None) or ""))


def _is_guarded(program: Path) -> bool:
    """Say whether a program looks at `__name__` before it begins to work, so that it can be imported, too."""
    try:
        body = ast.parse(program.read_bytes()).body
    except (OSError, SyntaxError, ValueError):  # typed in, or changed since
        return False
    tests = (statement.test for statement in body if isinstance(statement, ast.If))
    return any(
        isinstance(part, ast.Name) and part.id == "__name__" for test in tests for part in ast.walk(test)
    )


def split_reference(reference: str) -> tuple[str, str]:
    """Return (module or file, name of the app or nothing)."""
    place, colon, name = reference.rpartition(":")
    if not colon or "/" in name or name.endswith(".py"):
        return reference, ""
    return place, name


def resolve(reference: str) -> str:
    """Return a reference that means the same in every folder, as far as it names a file."""
    place, name = split_reference(reference)
    if not is_file(place):
        return reference
    return f"{Path(place).resolve()}:{name}" if name else str(Path(place).resolve())


def is_file(place: str) -> bool:
    """Say whether the first part of a reference names a file rather than a module."""
    return place.endswith(".py") or "/" in place


def watched_files(reference: str) -> list[Path]:
    """List the Python files near an app without importing it: those in its folder and below, at most 2,000."""
    place, _ = split_reference(reference)
    if is_file(place):
        home = Path(place).resolve().parent
    else:
        home = Path.cwd().joinpath(*place.split(".")[:-1])
    found: list[Path] = []
    # Folders may go away while they are looked through.
    for folder, folders, files in os.walk(home):
        folders[:] = sorted(name for name in folders if name not in _SKIPPED and not name.startswith("."))
        found += [
            Path(folder, name) for name in sorted(files) if name.endswith(".py") and not name.startswith(".")
        ]
        if len(found) >= WATCHED_FILES_MAX:
            break
    return sorted(found[:WATCHED_FILES_MAX])


def import_place(reference: str, place: str) -> ModuleType:
    """Import the module or file that the first part of a reference names.

    Raises: as `load_app`.
    """
    if is_file(place):
        path = Path(place).resolve()
        if not path.is_file():
            raise Misuse(
                f"there is no file {place}: give an existing one, or a module such as package.module:app"
            )
        folder, name = str(path.parent), path.stem
    else:
        folder, name = str(Path.cwd()), place
    if folder not in sys.path:
        sys.path.insert(0, folder)
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is not None and (name == error.name or name.startswith(f"{error.name}.")):
            raise Misuse(
                f"there is no module {name}: run this where the module is, or give a file such as app.py"
            ) from error
        raise _explain_failure(reference, error) from error
    except Misuse as error:
        error.message += place_of(error, but_not_in=error.message)
        raise
    except FlowFabricError:
        raise
    except (Exception, SystemExit) as error:
        raise _explain_failure(reference, error) from error
    if is_file(place) and Path(module.__file__ or "").resolve() != Path(place).resolve():
        raise Misuse(
            f"{place} cannot be loaded: Python has another module {name} already",
            next="give the file another name",
        )
    return module


def _explain_failure(reference: str, error: BaseException) -> AppBroken:
    if (place := _find_other_encoding(reference, error)) is not None:
        return AppBroken(
            f"{reference} cannot be loaded: {place} is not UTF-8, which Python reads: have your editor save it as UTF-8"
        )
    if isinstance(error, SyntaxError) and error.filename:
        return AppBroken(
            f"{reference} cannot be loaded: {error.msg} ({error.filename}:{error.lineno}): repair it and try again"
        )
    own = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if "importlib" not in frame.filename and frame.filename != __file__
    ]
    libraries = tuple(sysconfig.get_path(each) for each in ("stdlib", "purelib", "platlib"))
    own = [frame for frame in own if not frame.filename.startswith(libraries)] or own
    where = f" ({own[-1].filename}:{own[-1].lineno})" if own else ""
    meant = suggest(error, inspect.signature(App.task).parameters)
    advice = next((each for sign, each in _ADVICE if re.search(sign, str(error))), "repair it and try again")
    return AppBroken(f"{reference} cannot be loaded: {type(error).__name__}: {error}{meant}{where}: {advice}")


def _find_other_encoding(reference: str, error: BaseException) -> str | None:
    """Name the file, and the line if it is known, that Python could not read as text."""
    if isinstance(error, SyntaxError) and re.search("codec can't decode|^Non-UTF-8", str(error.msg)):
        return f"{error.filename}:{error.lineno}"
    if isinstance(error, SyntaxError | ValueError) and "null bytes" in str(error):  # such as UTF-16 has
        return next((str(path) for path in watched_files(reference) if b"\0" in path.read_bytes()), None)
    return None


def _choose(reference: str, module: ModuleType, name: str) -> App:
    if name:
        named: Any = getattr(module, name, None)
        if isinstance(named, App):
            return named
        raise Misuse(f"{module.__name__} has no app named {name}: define it with {name} = App({name!r})")
    apps = {key: value for key, value in vars(module).items() if isinstance(value, App)}
    if "app" in apps:
        return apps["app"]
    distinct = list({id(value): value for value in apps.values()}.values())
    if len(distinct) == 1:
        return distinct[0]
    if not distinct:
        raise Misuse(f'{reference} defines no app: add `from flowfabric import App` and `app = App("name")`')
    names = sorted(apps)
    raise Misuse(
        f"{reference} defines several apps ({', '.join(names)}): name one, as in {reference}:{names[0]}"
    )
