"""A stopping worker hands runs back between steps. A step that its drain timeout cuts off would be paid for twice.

A step does not begin if its function has lately taken longer than the drain has left. From then on its run begins no
step, and its timers stand still, or a time limit would expire around a step that is only held back. When the run's
other steps are stored, it gets the cancel that the end of the drain would have sent.

Timers of threads and of some libraries cannot be stopped. So a plain function gets its cancel at once, which cuts no
step off, and an async one as soon as it cancels a held step. An end of its own before the cancel does not count.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from flowfabric.worker.leases import DRAINING

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps

DURATIONS_KEPT: Final = 32
LOOK_EVERY_S: Final = 0.05


class Drain:
    """The end of a process's drain, and the latest durations of its steps by task and function."""

    def __init__(self) -> None:
        self.ends_at_s: float | None = None
        """On the event loop's clock; None until the worker stops."""
        self.on_begin: Final[list[Callable[[], None]]] = []
        self._durations_ms: Final = defaultdict[tuple[str, str], deque[int]](
            partial(deque[int], maxlen=DURATIONS_KEPT)
        )

    def begin(self, ends_at_s: float) -> None:
        """Note that the worker stops."""
        self.ends_at_s = ends_at_s
        for call in self.on_begin:
            call()

    def note(self, task: str, function: object, duration_ms: int) -> None:
        """Note the duration of a successful step."""
        self._durations_ms[task, _name_of(function)].append(duration_ms)

    def would_cut(self, task: str, function: object, now_s: float) -> bool:
        """Say whether a step that begins now may outlast the drain."""
        durations_ms = self._durations_ms.get((task, _name_of(function)))
        if self.ends_at_s is None or not durations_ms:
            return False
        return now_s + max(durations_ms) / 1_000 >= self.ends_at_s


def _name_of(function: Any) -> str:
    inner: object = function.func if function.__class__ is partial else function
    name = getattr(inner, "__qualname__", None)  # a proxy has any attribute
    return name if isinstance(name, str) else type(inner).__qualname__


class Handover:
    """Holds the new steps of an attempt back, and cancels it when no other one runs."""

    def __init__(self, steps: Steps) -> None:
        self._held = 0
        self._cancelled: Final = asyncio.Event()
        steps.run.loop.call_soon(self._look, steps)

    async def hold(self) -> None:
        """Wait for the cancel."""
        self._held += 1
        try:
            await self._cancelled.wait()
        finally:
            self._held -= 1

    def _look(self, steps: Steps) -> None:
        run = steps.run
        if steps.running > self._held and run.own_task and not run.ended and run.why_cancelled is None:
            run.loop.call_later(LOOK_EVERY_S, self._look, steps)
        else:
            run.cancel(DRAINING)
            self._cancelled.set()


async def stop_if_late(steps: Steps, function: object) -> None:
    """Raise the drain's cancel in place of a new step that is left to the next worker."""
    run = steps.run
    if run.handover is None and run.drain and run.drain.would_cut(run.lease.kind, function, run.loop.time()):
        run.handover = Handover(steps)
    if run.handover is not None:
        try:
            await run.handover.hold()
        except asyncio.CancelledError:
            run.cancel(DRAINING)
            raise
        raise asyncio.CancelledError(run.reason_for_task)
