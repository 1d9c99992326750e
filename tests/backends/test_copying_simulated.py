"""The store of a simulation goes through all kinds of stores while its runs go on, and arrives whole.

`FLOWFABRIC_COPY_SEEDS=50` tries more seeds.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.backends.copying import copy_store
from flowfabric.contract.backend import Backend
from flowfabric.contract.errors import Refused
from flowfabric.contract.ids import PartitionCounts
from tests.conformance.world import World
from tests.postgres import session as postgres
from tests.simulator.test_simulator import simulate
from tests.valkey import session as valkey

SEEDS = range(14, 14 + int(os.environ.get("FLOWFABRIC_COPY_SEEDS", "1")))
"""The first one has a small scenario."""
NAMESPACES = ("default", "other")
OF_A_RUN = (
    "execution.describe",
    "execution.read_context",
    "execution.read_result",
    "attempt.list",
    "lease.history",
    "step.list",
    "stream.tail",
)
OF_A_NAMESPACE = ("schedule.list", "execution.count")
"""Not limits: a look at them frees the slots of lost leases, and so changes the copy."""
LEFT_BEHIND = {"event_id", "next_at_ms", "oldest_at_ms", "waiting", "problem"}
"""Numbers that each store finds in its own way, and fields that depend on workers."""


def leaves(found: Any, path: str = "") -> set[str]:
    """Return each value of a reply with its path."""
    if not isinstance(found, (dict, list, tuple)):
        return {f"{path} = {found!r}"}
    parts = found.items() if isinstance(found, dict) else enumerate(found)
    return {
        leaf for name, part in parts if name not in LEFT_BEHIND for leaf in leaves(part, f"{path}/{name}")
    }


async def everything(store: Backend, clock: ManualClock) -> set[str]:
    world = World(store, clock)

    async def read(name: str, *subject: str, **fields: Any) -> Any:
        concept, _, verb = name.partition(".")
        try:
            reply = await getattr(getattr(world, concept), verb)(*subject, **fields)
        except Refused as refusal:
            return refusal.code
        return msgspec.to_builtins(reply)

    found = {(each, name): await read(name, namespace=each) for each in NAMESPACES for name in OF_A_NAMESPACE}
    # Stores order the runs of one millisecond in their own ways.
    for wait in await world.pages("suspension.list", "suspensions"):
        found[wait.execution_id, "suspension.list"] = msgspec.to_builtins(wait)
    for flow in await world.pages("flow.list", "flows"):
        found[flow.flow_id, "flow.list"] = msgspec.to_builtins(flow)
    for run in await world.pages("execution.list", "executions"):
        found |= {(run.execution_id, name): await read(name, run.execution_id) for name in OF_A_RUN}
        if run.flow_id is not None:
            found[run.flow_id, "flow.describe"] = await read("flow.describe", flow_id=run.flow_id)
    return leaves(found)


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_busy_store_is_copied_again_and_again(seed: int, tmp_path: Path) -> None:
    await asyncio.to_thread(simulate, "--seed", seed, "--snapshots", tmp_path)
    files = sorted(tmp_path.glob("*.db"))
    assert len(files) > 1
    clock = ManualClock(start_ms=int(files[0].stem))
    urls = [
        valkey.empty_node().url,
        postgres.empty_node(PartitionCounts(), manual_clock=True).url,
        f"sqlite:///{tmp_path}/last",
    ]
    runs: set[str] = set()
    for file in files:
        async with AsyncExitStack() as stack:
            stores = [await backends.connect(url, clock=clock) for url in (f"sqlite:///{file}", *urls)]
            for store in stores:
                stack.push_async_callback(store.close)
            listed = await World(stores[0], clock).pages("execution.list", "executions")
            times = [
                (await stores[0].maintenance.side.load(run.execution_id)).record.last_mutation_at_ms
                for run in listed
            ]
            # A clock of the simulation may have been ahead.
            clock.set(max(int(file.stem), clock.now_ms(), *times))
            earlier, runs = (
                runs,
                {run async for page in stores[0].maintenance.side.shelves.runs() for run in page},
            )
            if earlier - runs:
                pytest.skip("retention or a failover has removed runs, and the copy has them still")
            expected, findings = (
                await everything(stores[0], clock),
                (await stores[0].maintenance.fsck()).findings,
            )
            for source, copy in pairwise(stores):
                assert (await copy_store(source, copy)).changed == 0
                found = await everything(copy, clock)
                differing = [*sorted(expected - found)[:5], "but the copy has", *sorted(found - expected)[:5]]
                assert not found ^ expected, "\n".join([file.name, type(copy).__name__, *differing])
                assert set((await copy.maintenance.fsck()).findings) <= set(findings)
