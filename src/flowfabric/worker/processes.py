"""Several worker processes under one parent: started, restarted when they crash, told to drain, reloaded on changes.

Children get signals from the parent only (each has a session of its own, so Ctrl-C in a terminal is one signal, not
two) and drain by themselves when the parent is gone, because their standard input ends then.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Final

from flowfabric.backends.losses import PROCESS_LOST
from flowfabric.backends.registered import all_workers
from flowfabric.backends.urls import has_credentials
from flowfabric.client.tokens import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE
from flowfabric.contract.errors import FlowFabricError, Misuse
from flowfabric.contract.ids import Namespace
from flowfabric.contract.worker import WorkerMarkDead
from flowfabric.deadlines import within
from flowfabric.signals import install_signals
from flowfabric.telemetry import log
from flowfabric.worker.child_process import python_command, say_exit
from flowfabric.worker.entry import (
    DONE,
    MISUSE,
    ON_PURPOSE,
    REFUSED,
    UNREACHABLE,
    URL_VARIABLE,
    WorkerSettings,
    open_stores,
)
from flowfabric.worker.identity import instance_ending, mint_mark
from flowfabric.worker.loading import watched_files

_LOG: Final = log.get_logger("flowfabric.worker")

PROCESSES_MAX: Final = 256
RESTART_FIRST_S: Final = 0.5
RESTART_MAX_S: Final = 30.0
HEALTHY_AFTER_S: Final = 60.0
LOOK_EVERY_S: Final = 1.0
REPORT_DEADLINE_S: Final = 5.0
KILL_GRACE_S: Final = 30.0
"""How long after its drain timeout a child may take before it is killed."""

HOPELESS: Final = frozenset({ON_PURPOSE + MISUSE, ON_PURPOSE + REFUSED})
"""Exit codes that a restart cannot change."""


async def supervise(settings: WorkerSettings) -> int:
    """Run `settings.processes` workers until told to stop; return the exit code."""
    if not 1 <= settings.processes <= PROCESSES_MAX:
        raise Misuse(f"processes must be 1 to {PROCESSES_MAX}, not {settings.processes}")
    supervisor = _Supervisor(settings)
    restore = install_signals(supervisor.on_signal)
    try:
        return await supervisor.run()
    finally:
        restore()


class _Supervisor:
    def __init__(self, settings: WorkerSettings) -> None:
        self._settings = settings
        self._children: set[asyncio.subprocess.Process] = set()
        self._signalled: set[int] = set()
        """Children that were told to stop."""
        self._reporting: set[asyncio.Task[None]] = set()
        self._marks: dict[int, str] = {}
        """The marks in the names of their instances, by process id."""
        self._signals = 0
        self._exit_code = DONE
        self._generation = 0
        self._news: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Ends when it is told to stop, or files changed; then there is another."""

    @property
    def _is_stopping(self) -> bool:
        return self._signals > 0

    def _notify(self) -> None:
        self._news.set_result(None)
        self._news = asyncio.get_running_loop().create_future()

    def on_signal(self) -> None:
        """Pass a signal on: the first drains, the second hurries, the third kills."""
        self._signals += 1
        for child in tuple(self._children):
            if child.returncode is None:
                self._signalled.add(child.pid)
                child.send_signal({1: signal.SIGTERM, 2: signal.SIGINT}.get(self._signals, signal.SIGKILL))
        self._notify()

    async def run(self) -> int:
        keepers = [
            asyncio.create_task(self._keep(number), name=f"flowfabric-process-{number}")
            for number in range(self._settings.processes)
        ]
        watcher = asyncio.create_task(self._watch_files()) if self._settings.reload else None
        try:
            await asyncio.gather(*keepers)
            leftover = [asyncio.ensure_future(self._reap(child)) for child in tuple(self._children)]
            if leftover:
                await asyncio.wait(leftover)
            await asyncio.gather(*self._reporting)
        finally:
            if watcher is not None:
                watcher.cancel()
            for child in tuple(self._children):
                if child.returncode is None:
                    child.kill()
        return self._exit_code

    async def _keep(self, number: int) -> None:
        """Keep one worker process running."""
        crashes = 0
        while not self._is_stopping:
            generation = self._generation
            begun = time.monotonic()
            try:
                child = await self._start(number)
            except OSError as error:  # there is no process or memory to be had just now, and the others go on
                crashes += 1
                pause = _pause_after(crashes)
                _LOG.warning("process_not_started", number=number, error=str(error), again_in_s=pause)
                await self._pause(pause, generation)
                continue
            _LOG.info("process_started", number=number, pid=child.pid)
            code = await self._wait_or_reload(child, generation)
            if code is None:
                continue  # it drains by itself while its successor works
            if self._is_stopping:
                return
            if code in HOPELESS and not self._settings.reload:
                self._exit_code = code - ON_PURPOSE
                self.on_signal()
                return
            crashes = 0 if time.monotonic() - begun > HEALTHY_AFTER_S else crashes + 1
            pause = _pause_after(crashes)
            _LOG.info("process_starts_again", number=number, in_s=pause)
            await self._pause(pause, generation)

    async def _start(self, number: int) -> asyncio.subprocess.Process:
        mark = mint_mark()
        environment = dict(os.environ)
        token = self._settings.token
        if token is not None:
            for name in (TOKEN_VARIABLE, TOKEN_FILE_VARIABLE):
                environment.pop(name, None)
            environment[TOKEN_FILE_VARIABLE if isinstance(token, Path) else TOKEN_VARIABLE] = str(token)
        if has_credentials(self._settings.url):
            environment[URL_VARIABLE] = self._settings.url
        child = await asyncio.create_subprocess_exec(
            *python_command(),
            "-m",
            "flowfabric.worker",
            *arguments_of(self._settings, number),
            "--mark",
            mark,
            stdin=asyncio.subprocess.PIPE,
            start_new_session=True,
            env=environment,
        )
        self._children.add(child)
        self._marks[child.pid] = mark
        if self._is_stopping:
            self._signalled.add(child.pid)
            child.send_signal(signal.SIGTERM)  # the signal came while it was being started
        return child

    async def _reap(self, child: asyncio.subprocess.Process) -> int:
        code = await child.wait()
        self._children.discard(child)
        mark = self._marks.pop(child.pid, None)
        was_signalled = child.pid in self._signalled
        self._signalled.discard(child.pid)
        is_on_purpose = code - ON_PURPOSE in (DONE, MISUSE, UNREACHABLE, REFUSED)
        if not was_signalled:
            _LOG.warning("process_ended", pid=child.pid, code=code - ON_PURPOSE if is_on_purpose else code)
        if mark is not None and not is_on_purpose:
            reason = "killed while it drained" if was_signalled else f"{PROCESS_LOST}: {say_exit(code)}"
            ending = instance_ending(child.pid, mark)
            reporting = asyncio.create_task(report_death(self._settings, ending, reason))
            self._reporting.add(reporting)
            reporting.add_done_callback(self._reporting.discard)
        return code

    async def _wait_or_reload(self, child: asyncio.subprocess.Process, generation: int) -> int | None:
        """Wait for a child to end and return its exit code; None when files changed and it was told to drain."""
        ended = asyncio.ensure_future(self._reap(child))
        while not (ended.done() or self._is_stopping):
            if self._generation != generation:
                self._signalled.add(child.pid)
                child.send_signal(signal.SIGTERM)
                return None
            await asyncio.wait((ended, self._news), return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait((ended,), timeout=self._settings.drain_timeout_s + KILL_GRACE_S)
        if not ended.done():
            child.kill()
        return await ended

    async def _pause(self, pause_s: float, generation: int) -> None:
        """Pause, unless it is told to stop or files change."""
        if not self._is_stopping and self._generation == generation:
            await asyncio.wait((self._news,), timeout=pause_s)

    async def _watch_files(self) -> None:
        seen = _stamps(self._settings.app)
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            now = await asyncio.to_thread(_stamps, self._settings.app)
            if now != seen:
                changed = sorted(
                    str(path) for path in now.keys() | seen.keys() if now.get(path) != seen.get(path)
                )
                seen = now
                self._generation += 1
                self._notify()
                _LOG.info("app_reloads", changed=changed[:5])


async def report_death(settings: WorkerSettings, ending: str, reason: str) -> None:
    """Tell the store that a process has died, so that others take over its runs at once, and know why."""
    namespace = Namespace(settings.namespace)
    try:
        async with (
            within(REPORT_DEADLINE_S),
            open_stores(settings.url, token=settings.token, timers=False) as stores,
        ):
            for found in await all_workers(stores.worker.list, namespace):
                if found.worker_instance.endswith(ending):
                    command = WorkerMarkDead(
                        worker_instance=found.worker_instance, namespace=namespace, reason=reason
                    )
                    await stores.worker.mark_dead(command)
    except (FlowFabricError, TimeoutError, OSError) as error:
        _LOG.warning(
            "process_death_unreported", error=str(error) or f"no answer within {REPORT_DEADLINE_S:g} s"
        )


def _pause_after(crashes: int) -> float:
    return min(RESTART_MAX_S, RESTART_FIRST_S * 2.0 ** min(crashes - 1, 10)) if crashes else 0.0


def _stamps(reference: str) -> dict[Path, tuple[int, int]]:
    found: dict[Path, tuple[int, int]] = {}
    for path in watched_files(reference):
        try:
            status = path.stat()
        except OSError:
            continue
        found[path] = (status.st_mtime_ns, status.st_size)
    return found


def arguments_of(settings: WorkerSettings, number: int) -> list[str]:
    """Write settings as arguments of `python -m flowfabric.worker`; secrets go by the environment.

    `number` is which of the processes they are for.
    """
    arguments = [settings.app, "--supervised"]
    if not has_credentials(settings.url):
        arguments += ["--url", settings.url]
    for option, value in {
        "--namespace": settings.namespace,
        "--concurrency": settings.concurrency,
        "--lease-ttl": settings.lease_ttl_s,
        "--drain-timeout": settings.drain_timeout_s,
        "--log-level": settings.log_level,
        "--log-format": settings.log_format,
    }.items():
        arguments += [option, str(value)]
    if settings.worker_id is not None:
        arguments += ["--worker-id", settings.worker_id]
    for lane in settings.lanes:
        arguments += ["--queue", lane]
    for capability in settings.capabilities:
        arguments += ["--capability", capability]
    if not settings.timers:
        arguments.append("--no-timers")
    if settings.metrics_address is not None:
        host, port = settings.metrics_address
        arguments += ["--metrics-address", f"{host}:{port and port + number}"]
    return arguments
