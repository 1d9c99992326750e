"""Code that reads a clock after its timer, and finds that its time is over, as the watchdogs of LangGraph do.

A stored timer fires early by that clock. The code would set another timer for the rest, and miss its turn. So the
entry marks the timer if its task has then raised `TimeoutError`, or has called `asyncio.wait_for` without time. At a
later start the next timer of that task and function is over at once, and takes no number.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Sequence
from typing import Final

from flowfabric.worker.branches import Task, is_retrieved
from flowfabric.worker.replay.timers import Site, Timer, TimerId


class ClockWatches:
    """The marked timers of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self) -> None:
        self.marked: Final[set[TimerId]] = set()
        self._over: Final[dict[Task, str]] = {}
        """The functions in which tasks have just got a marked timer again."""

    def note_no_time(self, expired: Sequence[Timer], site: Site | None) -> None:
        """Note that the current task calls `asyncio.wait_for` without time. `expired` are the unstored timers."""
        task = asyncio.current_task()
        last = next((each for each in reversed(expired) if each.task is task), None)
        if site is not None and not self.take(site) and last is not None and last.id[0] == site.function:
            self.marked.add(last.id)

    def find_marked(self, expired: Sequence[Timer]) -> list[TimerId]:
        """Return the marked ones of timers that are about to be stored."""
        last = {timer.task: timer for timer in expired}.values()
        return [timer.id for timer in last if timer.id in self.marked or _has_raised_after(timer)]

    def replay(self, timer: Timer, acted: asyncio.Future[None]) -> None:
        """Note that a marked timer fires again. `acted` is done when the handler blocks."""
        if (task := timer.task) is not None:
            self._over[task] = timer.site.function
            acted.add_done_callback(lambda _: self._over.pop(task, None))

    def take(self, site: Site) -> bool:
        """Say whether the time of a timer that the current task sets is over."""
        task = asyncio.current_task() if self._over else None
        return task is not None and self._over.pop(task, None) == site.function


def _has_raised_after(timer: Timer) -> bool:
    task = timer.task
    if not (timer.site.is_sleep and task and task.done() and not task.cancelled() and is_retrieved(task)):
        return False
    error = task.exception()
    frames = [*traceback.walk_tb(error.__traceback__)] if type(error) is TimeoutError else []
    return bool(frames) and frames[-1][0].f_code.co_qualname == timer.site.function
