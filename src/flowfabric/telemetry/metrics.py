"""Metrics: one Prometheus registry with bounded labels. Names of the published system are kept.

It has what this process did. What a store holds is in `flowfabric.telemetry.store_gauges`, read when it is asked for.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Any, Final

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    PlatformCollector,
    ProcessCollector,
    generate_latest,
)

REGISTRY: Final = CollectorRegistry()
ProcessCollector(registry=REGISTRY)
PlatformCollector(registry=REGISTRY)
CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
UNKNOWN_LANE: Final = "unknown"
LANES_MAX: Final = 100
"""Lanes that get a label of their own; the rest share `other`."""
DIMENSIONS_MAX: Final = 100
"""Dimensions of budgets, likewise."""

_FAST: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
_LATE: Final = (0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1_800.0)

_counter: Final = partial(Counter, registry=REGISTRY)
_histogram: Final = partial(Histogram, buckets=_FAST, registry=REGISTRY)

HTTP_REQUESTS: Final = _counter("ff_http_requests", "Requests answered.", ("method", "path", "status"))
HTTP_SECONDS: Final = _histogram(
    "ff_http_request_duration_seconds", "Time to answer a request.", ("method", "path", "status")
)
OPERATIONS: Final = _counter("ff_operations", "Operations by outcome code.", ("op", "outcome"))
OPERATION_SECONDS: Final = _histogram(
    "ff_operation_duration_seconds", "Time of an operation, long waits included.", ("op",)
)
RENEWALS: Final = _counter("ff_lease_renewal", "Lease renewals by outcome.", ("outcome",))
ATTEMPTS: Final = _counter("ff_attempt_outcome", "Attempts by how they ended.", ("lane", "outcome"))
AT_CAPACITY: Final = _counter("ff_worker_at_capacity", "Grants refused because the worker was full.")
CLAIM_SECONDS: Final = _histogram("ff_claim_from_grant_duration_seconds", "Time to use a grant.", ("lane",))
TIMER_ROUNDS: Final = _counter("ff_scanner_cycle", "Rounds of timers served, by kind.", ("scanner",))
TIMER_SECONDS: Final = _histogram(
    "ff_scanner_cycle_duration_seconds", "Time of a round of timers, by kind.", ("scanner",)
)
TIMER_LATENESS: Final = _histogram(
    "ff_timer_lateness_seconds",
    "How late the most overdue timer of a round was, by kind.",
    ("scanner",),
    buckets=_LATE,
)
TIMERS_LOOKED: Final = Gauge(
    "ff_timer_last_look_timestamp_seconds",
    "When this process last looked for timers that are due; 0 if it runs none.",
    registry=REGISTRY,
)
NO_ROOM: Final = _counter("ff_no_room", "Calls refused for lack of room, by what was full.", ("pool",))
QUOTA_HITS: Final = _counter("ff_quota_hit", "Work kept out by a quota, by what was full.", ("reason",))
BUDGET_HITS: Final = _counter(
    "ff_budget_hit", "Work kept out by a budget, and usage it refused, by what was used up.", ("dimension",)
)
LIMITS_MISSING: Final = _counter(
    "ff_limit_missing", "Work kept out because it names a limit that nobody has defined.", ("concept",)
)
SHUTDOWN_TIMEOUTS: Final = _counter("ff_shutdown_timeout", "Shutdown steps that overran their grace.")

# Prometheus sees no increase in the first sample of a series, so those of rare events begin at 0.
QUOTA_HITS.labels("concurrency")
QUOTA_HITS.labels("rate")
LIMITS_MISSING.labels("quota")
LIMITS_MISSING.labels("budget")
_OUTCOMES: Final = ("ok", "error", "timeout", "cancelled", "lost", "retry")

_lanes: set[str] = set()
_dimensions: set[str] = set()


@cache
def _series(metric: Any, *labels: object) -> Any:
    """Return a metric's series; the library's own look-up takes a lock and checks the labels each time."""
    return metric.labels(*labels)


def lane_label(lane: str) -> str:
    """Return the label of a lane; after many lanes the rest share one."""
    return _bound_label(lane, _lanes, LANES_MAX)


def _bound_label(value: str, known: set[str], most: int) -> str:
    if value in known:
        return value
    if len(known) < most:
        known.add(value)
        return value
    return "other"


def http_request(method: str, path: str, status: int, seconds: float) -> None:
    """Count a request and its time; `path` is the route's template."""
    _series(HTTP_REQUESTS, method, path, status).inc()
    _series(HTTP_SECONDS, method, path, status).observe(seconds)


def operation(name: str, outcome: str, seconds: float) -> None:
    """Count an operation such as `execution.create` and its time; `outcome` is `ok` or an error code."""
    _series(OPERATIONS, name, outcome).inc()
    _series(OPERATION_SECONDS, name).observe(seconds)


def timers_looked() -> None:
    """Note that this process has looked for timers that are due."""
    TIMERS_LOOKED.set_to_current_time()


def timer_round(kind: str, seconds: float, late_s: float) -> None:
    """Count a round of timers of one kind, and how late the most overdue of them was."""
    TIMER_ROUNDS.labels(kind).inc()
    TIMER_SECONDS.labels(kind).observe(seconds)
    TIMER_LATENESS.labels(kind).observe(late_s)


def no_room(pool: str) -> None:
    """Count a refusal for lack of room: `connections`, `waits`, `stream_ops` or `store`."""
    NO_ROOM.labels(pool).inc()


def quota_hit(reason: str) -> None:
    """Count an execution that a quota has kept out: `concurrency` or `rate`."""
    QUOTA_HITS.labels(reason).inc()


def budget_hit(dimension: str) -> None:
    """Count an execution that a budget has kept out, or usage that would have passed a hard limit."""
    BUDGET_HITS.labels(_bound_label(dimension, _dimensions, DIMENSIONS_MAX)).inc()


def limit_missing(concept: str) -> None:
    """Count an execution that waits for a `quota` or a `budget` which nobody has defined."""
    LIMITS_MISSING.labels(concept).inc()


def shutdown_timed_out() -> None:
    """Count a shutdown step that overran its grace."""
    SHUTDOWN_TIMEOUTS.inc()


def lease_renewed(outcome: str) -> None:
    """Count a renewal: `ok` or `error`."""
    _series(RENEWALS, outcome).inc()


@cache
def _attempts(label: str) -> dict[str, Counter]:
    return {outcome: ATTEMPTS.labels(label, outcome) for outcome in _OUTCOMES}


def expect_attempts(lane: str) -> None:
    """Begin the series of a lane at 0: this process may be the one that finds its leases lost."""
    _attempts(lane_label(lane))


def attempt_ended(lane: str, outcome: str) -> None:
    """Count an attempt by one of `_OUTCOMES`."""
    _attempts(lane_label(lane))[outcome].inc()


def attempt_failed(lane: str, *, is_timeout: bool, is_final: bool) -> None:
    """Count a failed attempt. A timeout counts as one even if a retry follows."""
    attempt_ended(lane, "timeout" if is_timeout else "error" if is_final else "retry")


def grant_used(lane: str, seconds: float) -> None:
    """Count the use of a grant and its time."""
    CLAIM_SECONDS.labels(lane_label(lane)).observe(seconds)


def worker_at_capacity() -> None:
    """Count a grant refused because the worker was full."""
    AT_CAPACITY.inc()


def render() -> bytes:
    """Return the registry in the Prometheus text format 0.0.4."""
    return generate_latest(REGISTRY)
