"""A worker's machine: threads for plain functions, and child processes for tasks with `process=True`.

The product's code runs at both ends of a child's socket. Only starting, killing and the socket itself are simulated.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

from flowfabric import App
from flowfabric.contract.errors import FlowFabricError
from flowfabric.worker import child_main, child_process, history_check, isolation, link, threads
from flowfabric.worker.history_check import play
from tests.simulator.history import History
from tests.simulator.loop import PROCESS, Loop, Process, Thread

SOCKET_S = 0.000_1


class Machine(Process):
    """A worker's process, with the code that is deployed there."""

    def __init__(self, name: str, app: App) -> None:
        super().__init__(name)
        self.app = app
        self.worker: Any = None
        self.is_embedded = False
        """Its worker opens the store itself, and runs timers like a server."""
        self.children: list[Child] = []
        self.is_place_taken = False
        """An attempt runs that wants to be alone on its machine."""
        self.on_death.append(lambda: [child.die() for child in self.children])


class Child(Process):
    """A child process, and both ends of its socket."""

    def __init__(self, parent: Machine) -> None:
        super().__init__(f"{parent}/{len(parent.children)}")
        parent.children.append(self)
        self._parent = parent
        self.reader = asyncio.StreamReader()
        self._take: Callable[[Any], object] | None = None
        self._early: list[Any] = []
        self._attempt: Process | None = None
        """Stands for the attempt's own event loop, whose tasks end with it."""
        self.on_death += [self._end_attempt, lambda: self._to_parent(self.reader.feed_eof)]

    def write(self, data: bytes) -> None:
        message = link.TO_PROCESS.decode(data[link.HEAD.size :])
        Loop.current.after(SOCKET_S, self._receive, message, context=self.context())

    def is_closing(self) -> bool:
        return self.is_dead

    def close(self) -> None:
        self.die()

    def sendall(self, data: bytes) -> None:
        if not self.is_dead:
            self._to_parent(self.reader.feed_data, data)

    def attach(self, take: Callable[[Any], object]) -> None:
        self._take = take
        while self._early:
            take(self._early.pop(0))

    def _to_parent(self, callback: Any, *args: Any) -> None:
        Loop.current.after(SOCKET_S, callback, *args, context=self._parent.context())

    def _receive(self, message: Any) -> None:
        if isinstance(message, link.Begin):
            self._attempt = Process(self.name)
            self._attempt.child = self
            self._attempt.start(self._run(message))
        elif self._take is not None:
            self._attempt.context().run(self._take, message)
        elif self._attempt is not None:
            self._early.append(message)

    async def _run(self, begin: Any) -> None:
        task = self._parent.app.find(begin.lease.kind)
        try:
            ended = await child_main._Running(self, self, begin, task).run()
        except FlowFabricError as error:  # as `child_main.main` does
            ended = link.Unloadable(error.message)
        self._end_attempt()
        self.sendall(link.pack(ended))

    def _end_attempt(self) -> None:
        if self._attempt is not None:
            self._attempt.die()
        self._attempt, self._take, self._early = None, None, []


class _ChildProcess(child_process._Process):
    def __init__(self) -> None:
        super().__init__()
        child = self._child = Child(PROCESS.get())
        self._streams = child.reader, child
        child.on_death.append(lambda: child._to_parent(self._note_exit, -9))

    def _kill_group(self) -> None:
        self._child.die()


def _run_in_thread(_: Any, function: Callable[[], Any]) -> Any:
    def run() -> threads.Outcome:
        try:
            return threads.Outcome(function(), None)
        except BaseException as error:
            return threads.Outcome(None, error)

    return Loop.current.run_in_executor(None, contextvars.copy_context().run, run)


@contextlib.contextmanager
def _alone_here() -> Iterator[bool]:
    machine = PROCESS.get()
    was_taken, machine.is_place_taken = machine.is_place_taken, True
    try:
        yield not was_taken
    finally:
        machine.is_place_taken = was_taken


def play_apart(saved: Any, task: Any, **how: Any) -> Any:
    """Play a run's history in a loop of its own, and keep the task's notes out of the simulation's."""
    history, loop, thread = History.current, asyncio._get_running_loop(), Thread.current()
    History().counts = history.counts.copy()
    task_here = asyncio.current_task() if loop is not None else None
    if task_here is not None:  # since Python 3.14 a thread has one current task for all loops
        asyncio._leave_task(loop, task_here)
    asyncio._set_running_loop(None)
    Thread.local.thread = None
    try:
        return contextvars.Context().run(play, saved, task, **how)
    finally:
        asyncio._set_running_loop(loop)
        if task_here is not None:
            asyncio._enter_task(loop, task_here)
        History.current, Thread.local.thread = history, thread


def take_over() -> None:
    """Make workers use simulated threads and processes."""
    history_check.play = play_apart
    threads.HandlerThreads.run = _run_in_thread
    isolation.alone_here = _alone_here
    child_process._Process = _ChildProcess
    child_process.subprocess = SimpleNamespace(DEVNULL=None, Popen=lambda *_, **__: SimpleNamespace(pid=0))
    child_process.threading = SimpleNamespace(Thread=lambda **_: _Unstarted())


class _Unstarted:
    def start(self) -> None:
        """No thread has to wait for a simulated process."""
