"""Warnings about work and time limits outside of steps that a wait cuts off, or that a later start finds over.

Only steps keep a handler running. A branch that sleeps or does I/O by itself stands still until the wait has ended,
and so does a wait whose answer that branch was to request. The warnings change no decision.
"""

from __future__ import annotations

import asyncio
import gc
import traceback
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from itertools import islice
from pathlib import PurePath
from types import FrameType
from typing import Final

from flowfabric.worker.attempt import Attempt
from flowfabric.worker.branches import Task, with_creators
from flowfabric.worker.replay.timers import Timer
from flowfabric.worker.task_output import TaskLog

_LIBRARY_FOLDERS: Final = {"site-packages", "dist-packages"}
_WAIT_FOR: Final = asyncio.wait_for.__code__
_FRAMES_TO_WAIT_FOR: Final = 3
"""It calls `create_task` through one or two forms of `ensure_future`."""
FIRST: Final = "flowfabric.worker.replay.first"
_TRACERS: Final = ("opentelemetry.", "sentry_sdk.")
"""They wrap the coroutine of every task."""
_STANDARD_LIBRARY: Final = PurePath(asyncio.__file__).parents[1]
_WAITS_FOR_BRANCHES: Final = (
    *("asyncio.locks", "asyncio.queues", "asyncio.taskgroups", "asyncio.tasks", "asyncio.timeouts"),
    "contextlib",
)
"""Modules in which a branch waits for other branches, except in `asyncio.sleep`."""
_WAITS_OF_ANYIO: Final = (
    "Event.",
    "Lock.",
    "Semaphore.",
    "Condition.",
    "CapacityLimiter.",
    "MemoryObject",
    "TaskGroup.",
)
"""The same for the classes of AnyIO."""


def warn_if_cut_off(
    run: Attempt, name: str, waiting: Collection[Task | None], limits: Iterable[Timer], library: str
) -> None:
    """Warn in the run's log of a busy branch or `library`, and of time limits around the `waiting` tasks."""
    if run.own_task is None or run.is_past:
        return
    branches = run.branches or {}
    above = set(with_creators(branches, waiting))
    sites = [timer.site for timer in limits if timer.task in above]
    if lines := [site.line for site in sites if not site.is_sleep and site.raises is None]:
        place = f" in line {max(lines)}" if max(lines) else ""
        TaskLog(run).warning(
            f"the time limit{place} does not count while the run waits for {name!r}: pass `timeout` to the wait, or "
            "use ctx.first with a time"
        )
    above.add(run.own_task)  # the creators of threads and of eager tasks may be unknown
    app = package_of(run.own_task)
    found = (
        _work_of(task, app, is_main=task is run.own_task, has_waiting_branch=task in above)
        for task in (run.own_task, *branches)
        if task not in waiting
    )
    if work := next(filter(None, found), library):
        TaskLog(run).warning(
            f"the branch at {work} stands still while the run waits for {name!r}: only steps go on beside a wait. "
            "Make it a step, or use ctx.sleep"
        )


def package_of(handler: Task) -> str:
    """Return the package of the program that a handler's own task runs."""
    modules = map(module_of, frames_of(handler))
    return next((each for each in modules if not each.startswith("flowfabric.")), "").partition(".")[0]


def find_wait_without_time(creator: FrameType) -> FrameType | None:
    """Return the frame of an `asyncio.wait_for` that has no time. It cancels its new task, and sets no timer."""
    frames = (frame for frame, _ in islice(traceback.walk_stack(creator), _FRAMES_TO_WAIT_FOR))
    found = next((frame for frame in frames if frame.f_code is _WAIT_FOR), None)
    seconds = found.f_locals["timeout"] if found is not None else None
    return found if seconds is not None and seconds <= 0 else None


def _work_of(task: Task, app: str, *, is_main: bool, has_waiting_branch: bool) -> str:
    """Name the sleep, thread or library that the program's own code awaits in a task; empty for anything else."""
    frames = [*frames_of(task)]
    if (
        not is_main
        and frames
        and module_of(frames[0]).startswith("flowfabric.")
        and module_of(frames[0]) != FIRST
    ):
        return ""  # a task of the engine, which may call the program's own stores
    last = max((at for at, frame in enumerate(frames) if is_own_code(frame, app)), default=-1)
    inner = [frame for frame in frames[last + 1 :] if module_of(frame) != FIRST]
    if not inner or any(module_of(frame).startswith("flowfabric.") for frame in inner):
        return ""
    module, place = module_of(inner[0]), ""
    if last >= 0:
        place = f" ({PurePath(frames[last].f_code.co_filename).name}:{frames[last].f_lineno})"
    if inner[0].f_code is asyncio.sleep.__code__:
        return f"asyncio.sleep{place}"
    package = module.partition(".")[0]
    if any(
        module_of(frame).startswith("anyio.") and frame.f_code.co_qualname.startswith(_WAITS_OF_ANYIO)
        for frame in inner[:2]
        if package == "anyio"
    ):
        return ""
    # Without a frame of the program it is a library's background task. An agent's loop waits for its own branches.
    if not place or module.startswith(_WAITS_FOR_BRANCHES) or (package != "asyncio" and has_waiting_branch):
        return ""
    return f"{package}.{inner[0].f_code.co_name}{place}"


def frames_of(task: Task, *, into_generators: bool = False) -> Iterator[FrameType]:
    """Yield the frames of a suspended task, outermost first."""
    awaited: object = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None)) is not None:
        if not module_of(frame).startswith(_TRACERS):
            yield frame
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "ag_await", None)
        if into_generators and type(awaited).__name__.startswith("async_generator_"):
            # The awaitable of `async for` has no attribute for its generator.
            awaited = next((each for each in gc.get_referents(awaited) if hasattr(each, "ag_frame")), None)


def module_of(frame: FrameType) -> str:
    """Return the name of a frame's module."""
    return str(frame.f_globals.get("__name__"))


def is_own_code(frame: FrameType, app: str) -> bool:
    """Say whether a frame is the program's. The package of the task may be installed as libraries are."""
    package = module_of(frame).partition(".")[0]
    return package == app or (package != "flowfabric" and not _is_library(frame.f_code.co_filename))


@cache
def _is_library(file: str) -> bool:
    path = PurePath(file)
    return path.is_relative_to(_STANDARD_LIBRARY) or not _LIBRARY_FOLDERS.isdisjoint(path.parts)
