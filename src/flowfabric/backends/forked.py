"""Stores in a process that was forked from the one that opened them: every call is refused there.

Their threads do not exist in the child, and their connections are the parent's: a call would wait for ever, or speak
in the middle of what the parent says.
"""

from __future__ import annotations

import os
import weakref
from typing import Any, Final, TypeVar

from flowfabric.contract.errors import Misuse
from flowfabric.contract.operations import STORES

_MEMBERS: Final = (*STORES, "timers", "maintenance", "capabilities", "ping", "now_ms", "another", "follow")

Opened = TypeVar("Opened")


class _Refusing:
    """Stands for everything that a store can be asked."""

    def __getattr__(self, name: str) -> Any:
        self()

    def __call__(self, *_: object, **__: object) -> Any:
        raise Misuse(
            "this store was opened before the process forked, and is of no use here: open it again, in a process that "
            'was started afresh (by subprocess, or multiprocessing with "spawn")'
        )


_opened: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
_left_behind: Final[list[Any]] = []
"""The parent's objects. Closing them here would disturb the parent."""


def keep_from_forks(stores: Opened) -> Opened:
    """Return these stores, which will refuse to be used in a process that is forked from now on."""
    _opened.add(stores)
    return stores


def _after_in_child() -> None:
    for stores in tuple(_opened):
        members: dict[str, Any] = stores.__dict__
        _left_behind.append(members.copy())
        for name in _MEMBERS:
            if hasattr(stores, name):
                setattr(stores, name, _Refusing())
        stores.close = _nothing
    _opened.clear()


async def _nothing() -> None:
    return


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_in_child)
