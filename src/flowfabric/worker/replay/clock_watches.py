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
from flowfabric.worker.replay.timers import Site, Timer, TimerId, Timers, site_of, timer_behind


class ClockWatches:
    """The marked timers of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, timers: Timers) -> None:
        self._timers: Final = timers
        self.marked: Final[set[TimerId]] = set()
        self._over: Final[dict[Task, str]] = {}
        """The functions in which tasks have just got a marked timer again."""

    def note_no_time(self, expired: Sequence[Timer], site: Site | None) -> None:
        """Note that the current task calls `asyncio.wait_for` without time. `expired` are the unstored timers."""
        task = asyncio.current_task()
        last = next((each for each in expired if each.task is task and self._timers.is_latest(each)), None)
        if site is not None and not self.take(site) and last is not None and last.id[0] == site.function:
            self.marked.add(last.id)

    def find_marked(self, expired: Sequence[Timer]) -> list[TimerId]:
        """Return the marked ones of timers that are about to be stored."""
        self.marked.update(
            each.id for each in expired if _has_raised_after(each) and self._timers.is_latest(each)
        )
        return [each.id for each in expired if each.id in self.marked]

    def find_behind(self, error: BaseException, expired: Sequence[Timer]) -> Timer | None:
        """Return the time limit that has raised this error, or the marked timer after which it was raised."""
        found = timer_behind(error, expired)
        if found is not None or not self.marked or type(error) is not TimeoutError:
            return found
        marked = [each for each in reversed(expired) if each.id in self.marked]
        site = site_of([*traceback.walk_tb(error.__traceback__)][::-1])
        if site is not None:
            return next((each for each in marked if each.site.function == site.function), None)
        return next((each for each in marked if _error_of(each.task) is error), None)

    def replay(self, timer: Timer, acted: asyncio.Future[None]) -> None:
        """Note that a marked timer fires again. `acted` is done when the handler blocks."""
        if (task := timer.task) is not None:
            self._over[task] = timer.site.function
            acted.add_done_callback(lambda _: self._over.pop(task, None))

    def take(self, site: Site) -> bool:
        """Say whether the time of a timer that the current task sets is over."""
        task = asyncio.current_task() if self._over else None
        return task is not None and self._over.pop(task, None) == site.function


def _error_of(task: Task | None) -> BaseException | None:
    """Return the error of a task if it was read. An unread one keeps asyncio's warning."""
    return task.exception() if task and task.done() and not task.cancelled() and is_retrieved(task) else None


def _has_raised_after(timer: Timer) -> bool:
    error = _error_of(timer.task) if timer.site.is_sleep else None
    frames = [*traceback.walk_tb(error.__traceback__)] if type(error) is TimeoutError else []
    return bool(frames) and frames[-1][0].f_code.co_qualname == timer.site.function
