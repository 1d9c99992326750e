"""An event loop in a program whose threads gevent has turned into greenlets.

asyncio notes its running loop for the whole thread of the system, which all greenlets share. Django would refuse their
queries, and no second loop could start. So the note is swapped at each switch to and from the loop's greenlet.
asyncio has no public way for that.
"""

from __future__ import annotations

import asyncio
import sys
from asyncio.events import _get_running_loop, _set_running_loop
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

_Running = tuple[asyncio.AbstractEventLoop | None, Any]
"""A loop and its current task."""

_SET_ASIDE: Final[WeakKeyDictionary[Any, _Running]] = WeakKeyDictionary()
"""By greenlet: its own while it waits, and that of the rest of the thread while it runs."""
_TRACED_HUBS: Final[WeakSet[Any]] = WeakSet()


def keep_loop_to_itself() -> None:
    """Hide the event loop that the current thread is about to run from other greenlets, if the thread is one."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return
    greenlet, hub = sys.modules["greenlet"], sys.modules["gevent"].get_hub()
    _SET_ASIDE[greenlet.getcurrent()] = _swap(None, None)
    if hub not in _TRACED_HUBS:
        _TRACED_HUBS.add(hub)
        greenlet.settrace(partial(_on_switch, greenlet.gettrace()))


def _on_switch(former_trace: Any, event: str, origin_and_target: tuple[Any, Any]) -> None:
    for each in origin_and_target:
        if each in _SET_ASIDE:
            _SET_ASIDE[each] = _swap(*_SET_ASIDE[each])
    if former_trace is not None:
        former_trace(event, origin_and_target)


def _swap(loop: asyncio.AbstractEventLoop | None, task: Any) -> _Running:
    former = _get_running_loop()
    former_task = _swap_task(former, None)
    _set_running_loop(loop)
    _swap_task(loop, task)
    return former, former_task


def _swap_task(loop: asyncio.AbstractEventLoop | None, task: Any) -> Any:
    """Since Python 3.14 the current task is noted for the thread, too."""
    tasks: Any = asyncio.tasks
    return tasks._swap_current_task(loop, task) if loop is not None and sys.version_info >= (3, 14) else None
