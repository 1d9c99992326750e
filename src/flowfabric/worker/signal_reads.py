"""Reads of a run's signals. Each one returns the signals of all waitpoints, so concurrent branches share it."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Final

from flowfabric.contract.signal import SignalInfo, SignalList
from flowfabric.worker.attempt import Attempt

ByKey = Mapping[str, Sequence[SignalInfo]]
_ARRIVAL: Final = attrgetter("signal_id", "accepted_at_ms")
"""Identifies a signal. After a failover, another one may have the same id."""


class SignalReads:
    """The reads of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, run: Attempt) -> None:
        self._run: Final = run
        self._lock: Final = asyncio.Lock()
        self._next: list[ByKey] = []
        """The result of the next read, for all branches that come before it begins."""

    async def read(self, *, without_payloads: bool = False) -> ByKey:
        """Read the signals by the keys of their waitpoints."""
        command = SignalList(execution_id=self._run.lease.execution_id, without_payloads=without_payloads)
        found = defaultdict[str, list[SignalInfo]](list)
        for signal in (await self._run.reads.signal.list(command)).signals:
            found[signal.waitpoint].append(signal)
        return found

    async def at(self, key: str, known: Sequence[SignalInfo] = ()) -> Sequence[SignalInfo]:
        """Read the signals that are at a waitpoint now. No payload is read if they are the `known` ones."""
        with self._run.fatal_errors():
            if known:
                found = (await self.read(without_payloads=True)).get(key, ())
                if [*map(_ARRIVAL, found)] == [*map(_ARRIVAL, known)]:
                    return known
            shared = self._next
            async with self._lock:
                if not shared:
                    self._next = []
                    shared.append(await self.read())
            return shared[0].get(key, ())
