"""Calls as clients make them: once, or until a server answers."""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Awaitable, Callable
from typing import Any

from flowfabric.contract.errors import FlowFabricError, ResourceExhausted, Unavailable
from tests.simulator.history import History
from tests.simulator.loop import pause


async def try_once(work: Awaitable[Any]) -> Any:
    """Return the result of a call, or None if it is refused or fails."""
    try:
        return await work
    except FlowFabricError:
        return None
    except Exception:
        History.current.violate("a client raises a foreign error", traceback.format_exc())
        return None


async def persist(call: Callable[[], Awaitable[Any]]) -> Any:
    """Repeat a call until a server answers. Return its result, or None if it is refused."""

    async def repeat() -> Any:
        while True:
            with contextlib.suppress(Unavailable, ResourceExhausted):
                return await call()
            await pause(0.5)

    return await try_once(repeat())
