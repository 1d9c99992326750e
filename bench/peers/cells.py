"""One system, measured once: a drain, the times of an idle system, and a worker that is killed."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from bench.measure import process_cpu_s
from bench.peers.entrants import System
from bench.stores import Place

SYSTEMS: Final = Path(__file__).with_name("systems")
LINE: Final = 32
"""Bytes of a mark; see `systems/marks.py`."""
GIVES_UP_S: Final = 60.0
"""A measurement ends when no task has run for this long."""
DEAD_S: Final = 12.0
"""Time between a kill and the next worker: every system is set to give up a worker after 10 s."""


class Running:
    """A system with a store, for one measurement."""

    def __init__(self, system: System, where: Place, folder: Path, peers: Path, **environment: str) -> None:
        self._system: Final = system
        self._where: Final = where
        self._folder: Final = folder
        is_ours = system.module == "flowfabric_tasks"
        self._programs: Final = Path(sys.executable).parent if is_ours else peers / "bin"
        self._url: Final = where.url if is_ours else where.url.replace("valkey://", "redis://")
        self._environment: Final = {
            **os.environ,
            "PEERS_URL": self._url,
            "PEERS_DIR": str(folder),
            "PYTHONPATH": str(SYSTEMS),
            **system.environment,
            **environment,
        }
        self._worker: subprocess.Popen[bytes] | None = None
        for command in system.prepare:
            self._call(*command)
        self.client("fill", 0)

    def client(self, row: str, count: int) -> dict[str, Any]:
        """Have the client do its part."""
        return json.loads(
            self._call("python", "client.py", self._system.module, row, str(count)).splitlines()[-1]
        )

    def _call(self, program: str, *words: str) -> str:
        done = subprocess.run(
            [self._programs / program, *(word.replace("$URL", self._url) for word in words)],
            cwd=SYSTEMS, env=self._environment, capture_output=True, text=True, check=False, timeout=300,
        )  # fmt: skip
        if done.returncode:
            raise RuntimeError(f"{self._system.name}: {program} failed:\n{done.stderr[-2_000:]}")
        return done.stdout

    def start(self) -> None:
        """Start a worker."""
        program, *words = self._system.worker
        with (self._folder / "worker.log").open("ab") as log:
            self._worker = subprocess.Popen(
                [self._programs / program, *(word.replace("$URL", self._url) for word in words)],
                cwd=SYSTEMS, env=self._environment, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        """End the worker and all its processes."""
        if self._worker is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._worker.pid, how)
            self._worker.wait(30)
            self._worker = None

    def marked(self) -> int:
        """Count the marks of tasks."""
        return sum(path.stat().st_size for path in self._folder.glob("*.marks")) // LINE

    def keys(self) -> Counter[str]:
        """Count how often each task has run to its end."""
        lines = (line for path in self._folder.glob("*.marks") for line in path.read_text().splitlines())
        return Counter(line.split()[0] for line in lines)

    def until(self, count: int, *, distinct: bool = False) -> bool:
        """Wait until so many marks are there, or nothing more comes. With `distinct`, a repetition does not count."""
        last, moved = -1, time.monotonic()
        while (now := len(self.keys()) if distinct else self.marked()) < count:
            if now != last:
                last, moved = now, time.monotonic()
            if time.monotonic() - moved > GIVES_UP_S:
                return False
            time.sleep(0.005)  # sleeps: a mark has no other sign
        return True

    def cpu_s(self) -> tuple[float, float]:
        """Return the processor time of the worker's processes and of the store's."""
        assert self._worker is not None
        return sum(map(process_cpu_s, _family(self._worker.pid))), self._where.cpu_s()


def _family(pid: int) -> Iterator[int]:
    yield pid
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        for child in path.read_text().split():
            yield from _family(int(child))


@contextmanager
def running(system: System, where: Place, peers: Path, **environment: str) -> Iterator[Running]:
    """Prepare a system on an empty store, and end it."""
    with tempfile.TemporaryDirectory(prefix="peers-") as folder:
        found = Running(system, where, Path(folder), peers, **environment)
        try:
            yield found
        finally:
            found.stop()


def drain(found: Running, count: int) -> dict[str, Any]:
    """Submit tasks, then run them all; the first tenth is not counted."""
    filled = found.client("fill", count)
    found.start()
    if not found.until(count // 10):
        raise RuntimeError("no task has run")
    began, first, (worker, store) = time.perf_counter(), found.marked(), found.cpu_s()
    if not found.until(count):
        raise RuntimeError(f"{count - found.marked()} tasks have not run")
    took_s, done, (worker_end, store_end) = time.perf_counter() - began, found.marked() - first, found.cpu_s()
    return {
        "per_s": done / took_s,
        "worker_us": (worker_end - worker) / done * 1e6,
        "store_us": (store_end - store) / done * 1e6,
        "cpu_us": (worker_end - worker + store_end - store) / done * 1e6,
        **filled,
    }


def idle(found: Running, row: str, count: int) -> dict[str, Any]:
    """Measure the times of an idle system."""
    found.start()
    return found.client(row, count)


def killed(found: Running, count: int) -> dict[str, Any]:
    """Kill the worker in the middle of its tasks, start another one, and count missing and repeated tasks."""
    found.client("fill", count)
    found.start()
    found.until(count // 4)
    found.stop()
    time.sleep(DEAD_S)  # sleeps: the dead worker's claims run out
    found.start()
    found.until(count, distinct=True)
    time.sleep(1)  # sleeps: repetitions may come last
    keys = found.keys()
    return {"missing": count - len(keys), "twice": sum(times > 1 for times in keys.values())}
