"""Versions of a program's code: how a worker states its version, and the commands and replies about versions.

A worker's version is part of its instance name. Claims, leases, attempts, the lease history and the registry all carry
that name, so no record has a field for it.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from flowfabric.contract import limits
from flowfabric.contract.command import Command, PageSize
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.ids import DEFAULT_NAMESPACE, Namespace

MARK: Final = ":v-"
"""Precedes the version in an instance name."""
SHAPE: Final = "up to 24 letters, digits, dots, hyphens and underscores"
OTHER_CODE: Final = "begun_by_another_version"
"""The actor in the lease history when a run went back because it belongs to another version."""
OTHER_INPUT: Final = "input_of_another_version"
"""The actor when a worker handed a run back because it could not read the input."""
TURNED_BACK: Final = "version"
"""The reason in the lease history when the store took a lease back before a worker saw it."""

_VERSION: Final = re.compile(r"[A-Za-z0-9._-]{1,24}")
_IN_NAME: Final = re.compile(rf"{MARK}({_VERSION.pattern})(?::\d+-[0-9a-f]+)?$")


def is_version(text: str) -> bool:
    """Say whether a text can be a version."""
    return _VERSION.fullmatch(text) is not None


def version_of(instance: str | None) -> str | None:
    """Return the version in an instance name: `shop:v-1.4`, or with a process at its end `shop:v-1.4:812-9f3a`."""
    if instance is None or MARK not in instance:
        return None
    found = _IN_NAME.search(instance)
    return None if found is None else found[1]


class VersionList(Command, frozen=True, kw_only=True):
    """Count the workers and the unfinished runs of each version. Add up `runs` and `running` over all pages."""

    namespace: Namespace = DEFAULT_NAMESPACE
    cursor: str | None = None
    limit: PageSize = limits.PAGE_MAX
    """How many unfinished runs one page counts."""


class VersionInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a program's code."""

    version: str
    workers: int
    """Live workers that are not draining."""
    retired: bool
    """It begins no new runs that a worker of another version can begin."""
    runs: int
    """Unfinished runs on this page that it ran last."""
    running: int
    """How many of these are running now."""
    sole_tasks: tuple[str, ...] = ()
    """Its tasks that no unretired worker of another version takes; `*` stands for any task."""


class VersionPage(msgspec.Struct, frozen=True, kw_only=True):
    """The versions that have live workers or unfinished runs, by name."""

    versions: tuple[VersionInfo, ...]
    next_cursor: str | None


class VersionRetire(Command, frozen=True, kw_only=True):
    """Have the workers of a version finish their runs and leave new runs to other versions."""

    version: str
    namespace: Namespace = DEFAULT_NAMESPACE
    retired: bool = True
    """False lets the version begin runs again."""

    def check(self) -> None:
        super().check()
        if not is_version(self.version):
            raise InvalidInput(f"a version has {SHAPE}", field="version")


class VersionsRetired(msgspec.Struct, frozen=True, kw_only=True):
    """The retired versions of the namespace, oldest first; the latest 100 are kept."""

    retired: tuple[str, ...]
