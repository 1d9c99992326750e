"""Ends that a start has stored, and that its handler may request again. The journal in memory lacks them.

They are of steps that the handler has cancelled, and of inner steps whose outer one tries again. Both come in the turns
that later starts give them.
"""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Final

from flowfabric.contract.step import StepDone
from flowfabric.worker.in_step import is_in_step
from flowfabric.worker.replay.late_cancels import LateCancels
from flowfabric.worker.replay.sequencer import Sequencer
from flowfabric.worker.replay.turns import Turn
from flowfabric.worker.step_records import as_stored, turn_of_failure


class UnseenEnds:
    """The ones of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, sequencer: Sequencer, cancels: LateCancels) -> None:
        self._sequencer: Final = sequencer
        self._cancels: Final = cancels
        self.by_name: Final[dict[str, StepDone]] = {}
        self._inner: Final[dict[str, tuple[Turn, int]]] = {}
        """The turn and position of each inner step."""
        self.positions: Final = count(1)
        """For the entries, as they are queued."""

    def add(self, step: StepDone) -> None:
        """Keep an end that the handler has not got."""
        self.by_name[step.name] = step

    def add_stored(
        self, step: StepDone, last_number: int | None, position: int, *, is_cancelled: bool
    ) -> None:
        """Keep an end if its step was cancelled while it was stored, or is an inner one.

        The next try of an outer step gets the results in the order of storing. A cancelled write ends last.
        """
        if is_in_step():
            self._inner[step.name] = turn_of_failure(step) or (0, (last_number or 0) + is_cancelled), position
        if is_cancelled or is_in_step():
            self.add(step)

    async def take(self, name: str, late: asyncio.Future[None] | None) -> StepDone | None:
        """Return an end in its turn, or before the next one. That of an inner step stays for further tries.

        `late` stores the end of a cancelled step that still runs. There is none if that step fails.
        """
        done = self.by_name.get(name)  # the success of its outer step may drop it meanwhile
        if late is not None:
            await asyncio.wait((late,))
        elif not is_in_step():
            stored = as_stored(self.by_name[name], 0, 0)
            await (self._sequencer.rejoin(name) or self._cancels.wait_for_stored(stored))
        elif name in self._inner:
            await self._sequencer.wait(name, *self._inner[name])
        return self.by_name.get(name, done) if is_in_step() else self.by_name.pop(name, done)
