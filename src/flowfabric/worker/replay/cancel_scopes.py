"""The deadlines of AnyIO's cancel scopes, as timers of a handler. AnyIO itself is not imported."""

from __future__ import annotations

import asyncio
from types import FrameType
from typing import Any, Final

SUFFIX: Final = " (AnyIO)"
"""Follows the function's name in a timer's id. Released journals number a function's timers without the scopes."""
_MODULES: Final = {"anyio._backends._asyncio", "anyio._core._tasks"}


def is_of_scopes(frame: FrameType) -> bool:
    """Say whether a frame runs in a module that implements the scopes."""
    return frame.f_globals.get("__name__") in _MODULES


def sets_deadline(frame: FrameType) -> bool:
    """Say whether a frame compares a scope's deadline with the clock, and sets its timer."""
    return frame.f_code.co_qualname == "CancelScope._timeout" and is_of_scopes(frame)


def expire(scope: Any) -> None:
    """Cancel a scope by its deadline. A stored timer fires early, and the scope and `fail_after` check the clock."""
    scope.deadline = min(scope.deadline, asyncio.get_running_loop().time())
