"""Gauges of what a store holds. They are the same in every process that reads them: take the maximum, not the sum."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from prometheus_client import CollectorRegistry, Metric, generate_latest
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

PAIRS_MAX: Final = 200
"""Pairs of lane and kind that get labels of their own; the rest share `other`."""
OTHER: Final = "other"


class Executions(NamedTuple):
    """Executions of one kind that are in one state in a lane."""

    state: str
    lane: str
    kind: str
    number: int
    oldest_at_s: float


class Workers(NamedTuple):
    """The workers of a namespace."""

    namespace: str
    by_state: dict[str, int]
    slots: int
    leases: int
    stuck: int


class StoreGauges(Collector):
    """The last reading of one store; replaced as a whole."""

    def __init__(self) -> None:
        self._pairs: set[tuple[str, str]] = set()
        self._read_at_s = 0.0
        self._empty_at_s: dict[tuple[str, str], float] = {}
        """For each lane and kind with waiting runs, when it was last read without any."""
        self._found: tuple[Metric, ...] = _families()
        self._registry = CollectorRegistry()
        self._registry.register(self)

    def collect(self) -> Iterable[Metric]:
        """Return the gauges."""
        return self._found

    def render(self) -> bytes:
        """Return them in the Prometheus text format 0.0.4."""
        return generate_latest(self._registry)

    def replace(
        self,
        *,
        is_up: bool,
        is_writable: bool = True,
        executions: Iterable[Executions] = (),
        workers: Iterable[Workers] = (),
    ) -> None:
        """Take what was read; of a store that is down, nothing is known."""
        families = up, writable, counts, oldest, registered, slots, leases, stuck = _families()
        up.add_metric((), float(is_up))
        writable.add_metric((), float(is_writable))
        for (state, lane, kind), (count, oldest_at_s) in self._sum_by_labels(tuple(executions)).items():
            counts.add_metric((state, lane, kind), count)
            oldest.add_metric((state, lane, kind), oldest_at_s)
        for found in workers:
            for state, number in found.by_state.items():
                registered.add_metric((found.namespace, state), number)
            slots.add_metric((found.namespace,), found.slots)
            leases.add_metric((found.namespace,), found.leases)
            stuck.add_metric((found.namespace,), found.stuck)
        self._found = families

    def bound_waits(self, groups: Iterable[Executions], read_at_s: float) -> list[Executions]:
        """Return a reading with no wait from before the last one in which its lane and kind had none.

        A store knows only a run's place in line, which it keeps while it sleeps or waits for a person or a retry.
        """
        found: list[Executions] = []
        empty_at_s: dict[tuple[str, str], float] = {}
        for group in groups:
            since_s = 0.0
            if group.state == "waiting":
                pair = (group.lane, group.kind)
                since_s = empty_at_s[pair] = self._empty_at_s.get(pair, self._read_at_s)
            found.append(group._replace(oldest_at_s=max(group.oldest_at_s, since_s)))
        self._read_at_s, self._empty_at_s = read_at_s, empty_at_s
        return found

    def _sum_by_labels(self, groups: tuple[Executions, ...]) -> dict[tuple[str, str, str], tuple[int, float]]:
        """Add up what shares its labels. A pair keeps its own for as long as there are executions of it."""
        present = {(group.lane, group.kind) for group in groups}
        self._pairs &= present
        self._pairs.update(sorted(present - self._pairs)[: PAIRS_MAX - len(self._pairs)])
        found: dict[tuple[str, str, str], tuple[int, float]] = {}
        for group in groups:
            pair = (group.lane, group.kind)
            labels = (group.state, *(pair if pair in self._pairs else (OTHER, OTHER)))
            count, oldest_at_s = found.get(labels, (0, group.oldest_at_s))
            found[labels] = (count + group.number, min(oldest_at_s, group.oldest_at_s))
        return found


def _families() -> tuple[GaugeMetricFamily, ...]:
    by_group, by_namespace = ("state", "lane", "kind"), ("namespace",)
    return (
        GaugeMetricFamily("ff_store_up", "Whether the store answers.", labels=()),
        GaugeMetricFamily("ff_store_writable", "Whether the store takes changes.", labels=()),
        GaugeMetricFamily("ff_executions", "Runs; those that succeeded are not counted.", labels=by_group),
        GaugeMetricFamily(
            "ff_executions_oldest_timestamp_seconds", "Since when the oldest could have run.", labels=by_group
        ),
        GaugeMetricFamily(
            "ff_workers", "Registered workers: alive, draining, or lapsed.", labels=("namespace", "state")
        ),
        GaugeMetricFamily("ff_worker_slots", "Tasks that live workers run at once.", labels=by_namespace),
        GaugeMetricFamily("ff_worker_leases", "Runs that live workers hold.", labels=by_namespace),
        GaugeMetricFamily(
            "ff_worker_stuck_handlers", "Tasks that were told to stop and run on.", labels=by_namespace
        ),
    )
