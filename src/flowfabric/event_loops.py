"""The event loop of the commands that run for long."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Final

from flowfabric.contract.errors import Misuse

LOOP_VARIABLE: Final = "FLOWFABRIC_EVENT_LOOP"


def find_loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's factory where it is installed and wanted. Raises: `Misuse` for an unknown loop."""
    name = os.environ.get(LOOP_VARIABLE, "").strip().lower()
    if name == "asyncio":
        return None
    if name not in ("", "auto"):
        raise Misuse(f'{LOOP_VARIABLE} is "auto" or "asyncio", not {name!r}')
    try:
        from uvloop import new_event_loop  # noqa: PLC0415 -- not on every platform
    except ImportError:
        return None
    return new_event_loop
