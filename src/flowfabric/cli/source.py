"""The app that `dev` runs: loading it, which files it is made of, and loading it again after one of them changed."""

from __future__ import annotations

import asyncio
import importlib
import os
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from flowfabric.worker import App

FOREIGN: Final = frozenset({"site-packages", "dist-packages", ".venv"})
FLOWFABRIC: Final = Path(__file__).resolve().parents[1]
"""It may be in the app's folder, and is not to be imported twice."""
LOOK_EVERY_S: Final = 1.0
SETTLE_S: Final = 0.1

Stamp = tuple[int, int]


class AppSource:
    """An app by reference. Its files are those of the modules that were imported from the app's own folder."""

    def __init__(self, reference: str) -> None:
        from flowfabric.worker.loading import is_file, split_reference

        self.reference: str = reference
        self._folder: Path = Path.cwd()
        place, _ = split_reference(reference)
        self._file: Path | None = Path(place).resolve() if is_file(place) else None
        self._module: str = self._file.stem if self._file is not None else place
        self._files: set[Path] = {self._file} if self._file is not None else set()
        self._home: Path | None = self._file.parent if self._file is not None else None

    @property
    def files(self) -> list[Path]:
        """The files that make up the app, also those of a version that does not load."""
        return sorted(self._files)

    def load(self) -> App:
        """Import the app; modules of its own that were imported before are read again.

        Raises: `Misuse` when there is none, or its code fails, with the place in it.
        """
        from flowfabric.worker.loading import AppBroken, load_app
        from flowfabric.worker.threads import refuse_green_threads

        for name, module in list(sys.modules.items()):
            if _file_of(module) in self._files:
                del sys.modules[name]
                # `from folder import name` finds it there, too, and a folder without a file of its own stays.
                folder, _, own = name.rpartition(".")
                if folder in sys.modules:
                    vars(sys.modules[folder]).pop(own, None)
        with suppress(OSError):
            os.chdir(self._folder)  # a task may have left it
        importlib.invalidate_caches()
        try:
            app = load_app(self.reference)
        except AppBroken as error:
            if error.__cause__ is not None:
                self._add(_files_of_error(error.__cause__))
            raise
        finally:
            self._note()
        refuse_green_threads()
        return app

    def _note(self) -> None:
        file = self._file
        if file is None:
            module = sys.modules.get(self._module)
            file = _file_of(module) if module is not None else None
        if file is not None:
            self._home = file.parent
            self._files.add(file)
        self._add(_file_of(module) for module in list(sys.modules.values()))

    def _add(self, paths: Iterable[Path | None]) -> None:
        """Count those in the app's folder among its files."""
        home = self._home
        if home is not None:
            self._files |= {path for path in paths if path is not None and _belongs(path, home)}


def _files_of_error(error: BaseException) -> Iterator[Path]:
    """Yield the files that kept an app from loading: no module tells of them, and one may be yet to be written."""
    for frame in traceback.extract_tb(error.__traceback__):
        yield Path(frame.filename)
    if isinstance(error, SyntaxError) and error.filename:
        yield Path(error.filename)
    if isinstance(error, ModuleNotFoundError) and error.name:
        for folder in sys.path:
            missing = Path(folder).resolve().joinpath(*error.name.split("."))
            yield from (missing.with_suffix(".py"), missing / "__init__.py")


def _file_of(module: ModuleType) -> Path | None:
    file: Any = getattr(module, "__file__", None)
    return _resolve_path(file) if isinstance(file, str) else None


@cache  # each reload looks at all modules twice, and an app may have imported many thousands
def _resolve_path(file: str) -> Path:
    return Path(file).resolve()


def _belongs(path: Path, home: Path) -> bool:
    return (
        path.suffix == ".py"
        and path.parts[: len(home.parts)] == home.parts
        and not FOREIGN.intersection(path.relative_to(home).parts)
        and not path.is_relative_to(FLOWFABRIC)
    )


class Watch:
    """Polls files for changes, which works on every platform.

    Make it before the files are read, so that no change falls in between.
    """

    def __init__(self, files: Iterable[Path]) -> None:
        self._seen: dict[Path, Stamp | None] = {}
        self.add(files)

    def add(self, files: Iterable[Path]) -> None:
        """Watch these files too; those watched already keep what was last seen of them."""
        for path in files:
            if path not in self._seen:
                self._seen[path] = _stamp(path)

    def look(self) -> list[Path]:
        """Return the files that changed since the last look, appeared or went away."""
        changed: list[Path] = []
        for path, before in self._seen.items():
            now = _stamp(path)
            if now != before:
                self._seen[path] = now
                changed.append(path)
        return changed

    async def wait_change(self) -> list[Path]:
        """Wait until files changed and return which; a burst of writes counts as one change."""
        changed = self.look()
        while not changed:
            await asyncio.sleep(LOOK_EVERY_S)
            changed = self.look()
        while True:
            await asyncio.sleep(SETTLE_S)
            more = self.look()
            if not more:
                return changed
            changed += more


def _stamp(path: Path) -> Stamp | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size
