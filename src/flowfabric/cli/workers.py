"""`flowfabric workers`: list workers with their capabilities, and declare one dead."""

from __future__ import annotations

import time
from typing import Annotated

from flowfabric.cli import known, output
from flowfabric.cli.command import Session
from flowfabric.cli.options import NamespaceName, argument, option
from flowfabric.contract.errors import Refused
from flowfabric.contract.ids import Namespace, WorkerInstance
from flowfabric.contract.worker import WorkerMarkDead


class WorkerNotFound(Refused, code="worker_not_found"):
    """No instance of this name is registered or holds a lease."""


async def list_(session: Session, namespace: NamespaceName = "default") -> None:
    """List the registered worker instances, what they run and how many leases they hold.

    STUCK counts tasks that were told to stop and run on; the worker's log names them.
    """
    found = await known.read_workers(await session.client(), namespace, with_leases=True)
    now_ms = time.time_ns() // 1_000_000
    session.show_table(
        {"workers": found, "next_cursor": None},
        ("INSTANCE", "WORKER", "STATE", "LEASES", "STUCK", "QUEUES", "TASKS", "CAPABILITIES", "HEARTBEAT"),
        [
            (
                info.worker_instance,
                info.worker_id,
                "lapsed" if not info.alive else "draining" if info.draining else "alive",
                str(info.leases),
                str(info.stuck) if info.stuck else "-",
                ",".join(info.lanes),
                ",".join(info.kinds) or "any",
                ",".join(info.capabilities) or "-",
                output.ago(info.last_heartbeat_at_ms, now_ms),
            )
            for info in found
        ],
        empty="no workers are registered: start one with `flowfabric worker app:app`",
    )


async def mark_dead(
    session: Session,
    instance: Annotated[str, argument("INSTANCE", "As `workers list` shows it.")],
    namespace: NamespaceName = "default",
    reason: Annotated[str, option("--reason TEXT", "Kept in the leases' history.")] = "marked_dead",
) -> None:
    """Declare a worker instance dead: its leases expire at once, and others take over its runs."""
    client = await session.client()
    reply = await client.stores.worker.mark_dead(
        WorkerMarkDead(
            worker_instance=WorkerInstance(instance), namespace=Namespace(namespace), reason=reason
        )
    )
    if reply.status != "marked" and not reply.leases_expired:
        names = [info.worker_instance for info in await known.read_workers(client, namespace)]
        raise WorkerNotFound(
            f"there is no worker {instance}{known.suggest(instance, names)}",
            next="`flowfabric workers list` shows the instances; those that stop or are marked dead leave it",
        )
    outcome = "marked dead" if reply.status == "marked" else "was not registered"
    session.show_line(reply, f"{instance}: {outcome}; {reply.leases_expired} leases expired")
