"""Gets a transaction through while other threads of its process compute.

`sqlite3` lets go of the interpreter's lock for each statement and row, and each computing thread then keeps it for the
switch interval, 5 ms. Beside eight of them, 200 frames would lock the file for half a minute. So the interval is short
while a transaction is late. Keeping it short would double the cost of a step.
"""

from __future__ import annotations

import sys
import threading
import time
from typing import Final

LATE_S: Final = 0.05
SHORT_INTERVAL_S: Final = 0.000_05
_LOOK_S: Final = 0.01


class Pacer:
    """Watches the transactions of one store, each in a `with` block."""

    def __init__(self) -> None:
        self._began: Final[dict[int, float]] = {}
        """By thread."""
        self._is_needed: Final = threading.Event()
        self._is_closed: Final = threading.Event()
        self._thread: Final = threading.Thread(target=self._watch, name="flowfabric-pacer", daemon=True)

    def start(self) -> None:
        """Start its thread."""
        self._thread.start()

    def close(self) -> None:
        """End its thread; this blocks."""
        self._is_closed.set()
        self._is_needed.set()
        self._thread.join()

    def __enter__(self) -> None:
        self._began[threading.get_ident()] = time.monotonic()
        if not self._is_needed.is_set():
            self._is_needed.set()

    def __exit__(self, *_: object) -> None:
        del self._began[threading.get_ident()]

    def _watch(self) -> None:
        while not self._is_closed.wait(max(_LOOK_S, self._find_time_left())):
            # Another store, or the program, may have shortened it.
            if self._find_time_left() <= 0 and (usual_s := sys.getswitchinterval()) > 2 * SHORT_INTERVAL_S:
                sys.setswitchinterval(SHORT_INTERVAL_S)
                while self._find_time_left() <= 0 and not self._is_closed.wait(_LOOK_S):
                    pass
                sys.setswitchinterval(usual_s + 1e-7)  # it is rounded down to microseconds
            self._is_needed.clear()
            if not self._began and not self._is_closed.is_set():
                self._is_needed.wait()

    def _find_time_left(self) -> float:
        """Return the seconds until the oldest transaction is late."""
        now = time.monotonic()
        return min(self._began.copy().values(), default=now) + LATE_S - now
