"""Results that the journal only points to: they are in a payload store, or with a called run.

Each is read before its turn is given. Else the other events of that turn would overtake it, and their branches would
take the numbers of its later calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contract.step import StepInfo
from flowfabric.deadlines import drop_error
from flowfabric.payloads.reading import read_step
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.branches import start_aside
from flowfabric.worker.replay.late_cancels import LateCancels
from flowfabric.worker.replay.sequencer import Sequencer
from flowfabric.worker.replay.turns import stored_turn

ReadCall = Callable[[], Awaitable[StepInfo | None]]
"""Reads the result of a call from its run. None: that run has none now."""


class LargeResults:
    """Reads them for one start of a handler."""

    def __init__(self, run: Attempt, sequencer: Sequencer, cancels: LateCancels) -> None:
        self._run: Final = run
        self._sequencer: Final = sequencer
        self._cancels: Final = cancels

    async def read_step(self, known: StepInfo) -> StepInfo:
        """Read a result from the payload store, while the handler gets nothing else."""
        with self._sequencer.hold(), self._run.fatal_errors():
            return replace(known, payload=await self._run.held.persist(read_step, known.payload))

    async def read_call(self, came: StepInfo, read: ReadCall) -> StepInfo | None:
        """Return the result of a call in its turn. It is read no sooner: all results together may not fit in memory."""

        async def read_after(earlier: asyncio.Future[None] | None) -> StepInfo | None:
            if earlier is not None:
                await earlier
            with self._sequencer.hold():
                return await read()

        if self._sequencer.take_turn(came.name, stored_turn(came)):
            return await read_after(None)
        return await self.in_turn(came, read_after(self._sequencer.wait_for_earlier(came)))

    async def in_turn(self, came: StepInfo, read: Coroutine[Any, Any, StepInfo | None]) -> StepInfo | None:
        """Wait for a turn beside a read that holds it back."""
        reading = start_aside(self._run.loop, read)
        reading.add_done_callback(drop_error)
        try:
            await self._cancels.wait_for_stored(came)
            return await reading
        finally:
            reading.cancel()
            del reading  # its error has this frame
