"""The systems that are measured: their commands, the rows they have, and their durability."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from bench.stores import POSTGRES, SQLITE, VALKEY

PLAIN: Final = ("drain", "start", "killed")
DURABLE: Final = (*PLAIN, "steps", "signal", "calls")
STORES: Final = {
    VALKEY: "Valkey, flushed every second",
    POSTGRES: "Postgres, flushed at each commit",
    SQLITE: "SQLite, flushed at each commit",
}
"""Each store with its durability, which is the same for all systems on it."""


@dataclass(frozen=True)
class System:
    """One system as it is measured."""

    name: str
    store: str
    module: str
    worker: tuple[str, ...]
    """Its command, in the environment of the system."""
    keeps: str
    """The records that a task leaves in the store."""
    drained: int
    """Tasks of a drain: enough for a few seconds."""
    rows: tuple[str, ...] = PLAIN
    prepare: tuple[tuple[str, ...], ...] = ()
    """Commands that make its tables."""
    environment: Mapping[str, str] = field(default_factory=dict[str, str], compare=False)


def _ours(store: str, variant: str = "", in_flight: int = 16, **environment: str) -> System:
    worker = ("flowfabric", "worker", "flowfabric_tasks.py", "--store", "$URL", "--log-level", "error")
    return System(
        f"FlowFabric, {variant}" if variant else "FlowFabric",
        store,
        "flowfabric_tasks",
        (*worker, "--lease-ttl", "10s", "--concurrency", str(in_flight)),
        "run, attempts, result",
        15_000,
        rows=("drain",) if variant else DURABLE,
        environment=environment,
    )


ALL: Final = (
    _ours(VALKEY),
    _ours(VALKEY, "with a time limit", PEERS_TIMEOUT="10m"),
    System("Dramatiq", VALKEY, "dramatiq_tasks", ("dramatiq", "dramatiq_tasks", "-p", "2", "-t", "8"),
           "nothing", 10_000),
    System("Taskiq", VALKEY, "taskiq_tasks",
           ("taskiq", "worker", "taskiq_tasks:broker", "--workers", "2", "--max-async-tasks", "8",
            "--log-level", "ERROR"),
           "message, result", 6_000),
    System("Celery", VALKEY, "celery_tasks",
           ("celery", "-A", "celery_tasks", "worker", "-c", "16", "-l", "error", "--without-gossip",
            "--without-mingle"),
           "result", 2_500),
    _ours(POSTGRES),
    System("PgQueuer", POSTGRES, "pgqueuer_tasks", ("python", "pgqueuer_tasks.py", "8", "16"),
           "log entries", 10_000),
    _ours(POSTGRES, "100 in flight", 100),
    System("PgQueuer, 100 in flight", POSTGRES, "pgqueuer_tasks", ("python", "pgqueuer_tasks.py", "100", "200"),
           "log entries", 20_000, rows=("drain",)),
    System("Procrastinate", POSTGRES, "procrastinate_tasks",
           ("procrastinate", "--app", "procrastinate_tasks.app", "worker", "--concurrency", "16"),
           "job, events", 1_500),
    System("absurd", POSTGRES, "absurd_tasks", ("python", "absurd_tasks.py"), "task, runs, result", 1_000,
           rows=(*PLAIN, "steps", "signal"),
           prepare=(("absurdctl", "init", "-d", "$URL"), ("absurdctl", "create-queue", "-d", "$URL", "default"))),
    System("DBOS", POSTGRES, "dbos_tasks", ("python", "dbos_tasks.py"), "workflow, result", 600,
           rows=DURABLE, prepare=(("dbos", "migrate", "-s", "$URL"),)),
    _ours(SQLITE),
    System("Huey", SQLITE, "huey_tasks", ("huey_consumer", "huey_tasks.huey", "-k", "thread", "-w", "16", "-q"),
           "result", 3_000),
)  # fmt: skip
