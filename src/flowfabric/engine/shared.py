"""The timers of a store that programs open themselves: one engine for all workers of a process, unless it has one."""

from __future__ import annotations

from typing import Final
from weakref import WeakKeyDictionary

import msgspec

from flowfabric.contract.backend import Backend
from flowfabric.engine.supervisor import ENGINES, Engine

GRACE_S: Final = 5.0


class _SharedEngine(msgspec.Struct):
    engine: Engine
    users: int


_SHARED: Final[WeakKeyDictionary[Backend, _SharedEngine]] = WeakKeyDictionary()


async def begin_timers(backend: Backend, *, after_outage: bool = False) -> bool:
    """Run a store's timers from now on, together with others that want them; say whether `end_timers` is to follow."""
    shared = _SHARED.get(backend)
    if shared is None:
        if backend in ENGINES:
            return False
        shared = _SHARED[backend] = _SharedEngine(Engine(backend, after_outage=after_outage or None), 0)
        await shared.engine.start()
    shared.users += 1
    return True


async def end_timers(backend: Backend) -> None:
    """Want them no more; the last one stops them."""
    shared = _SHARED[backend]
    shared.users -= 1
    if not shared.users:
        del _SHARED[backend]
        await shared.engine.stop(GRACE_S)
