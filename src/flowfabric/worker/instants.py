"""Measures time across the sleep of a machine.

Monotonic clocks stand still while a laptop sleeps or a virtual machine is suspended, and leases run out meanwhile. The
wall clock shows the gap. A wall clock that is set forward looks the same, and costs one early renewal.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

import msgspec

from flowfabric.virtual_time import loop_time


class Instant(msgspec.Struct, frozen=True, order=True, gc=False):
    """A reading of an event loop's clock. The difference of two is in seconds, and includes sleep."""

    at_s: float
    wall_lead_s: float
    """The wall clock minus the machine's monotonic one."""

    def __sub__(self, earlier: Instant) -> float:
        # Whole seconds, so that the jitter of readings does not enter virtual time.
        return self.at_s - earlier.at_s + max(0, round(self.wall_lead_s - earlier.wall_lead_s))


LONG_AGO: Final = Instant(-math.inf, 0.0)
FAR_AHEAD: Final = Instant(math.inf, 0.0)
"""For the made-up lease of a replay, which never ages."""


def read_instant(clock: Callable[[], float] = loop_time) -> Instant:
    """Return the present instant. Threads pass the clock of their worker's loop."""
    return Instant(clock(), time.time_ns() / 1e9 - time.perf_counter())
