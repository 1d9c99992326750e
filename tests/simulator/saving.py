"""Reading runs as `flowfabric check` does. `reader_checks` plays the histories afterwards."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping
from typing import Any

from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.worker.history import read_history
from tests.simulator.drawer import Event
from tests.simulator.history import History
from tests.simulator.outcome import list_runs
from tests.simulator.persisting import try_once


def draw(seed: str) -> list[Event]:
    """Return some instants at which all runs are read, in a fifth of the scenarios."""
    chance = random.Random(f"{seed}/saving")
    times = chance.sample(range(2, 60), 8) if chance.random() < 0.2 else ()
    return [{"act": "save_all", "t": at + 0.5} for at in times]


async def save_history(run: Any, stores: Any) -> None:
    state = await run.state()
    found = await read_history(stores, run.id, await stores.now_ms())
    if state == await run.state() and state not in TERMINAL_STATES:
        History.current.note("saved", run.id, history=found)


async def save_all(clients: Mapping[str, Any]) -> None:
    stores = clients["default"].stores
    runs = await try_once(list_runs(stores)) or ()
    begun = (each for each in runs if each.started_at_ms and each.public_state not in TERMINAL_STATES)
    await asyncio.gather(
        *(try_once(save_history(clients[each.namespace].run(each.execution_id), stores)) for each in begun)
    )
