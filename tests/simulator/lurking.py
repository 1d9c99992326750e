"""An operator that acts on a run, or on one above it, just as its task comes to something. Rare moments come first."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

from flowfabric.contract.execution import ExecutionReadInfo
from flowfabric.contract.relations import FLOW_LANE, UNDOES_TAG
from tests.simulator.history import History
from tests.simulator.loop import PROCESS, pause
from tests.simulator.persisting import try_once

OPERATIONS = ("cancel", "start_over", "start_over", "revoke", "deadline", "resume")
ON_ONE_RUN_MAX = 3


async def lurk(event: dict[str, Any], stores: Any, operator_of: Callable[[str], Any]) -> None:
    history, own, chance = History.current, PROCESS.get(), random.Random(event["x"])
    names, seen, actions = chance.sample(OPERATIONS, 2), Counter[str](), []
    callers: dict[str, str | None] = {}

    async def find_caller(run: str) -> None:
        above = await try_once(stores.execution.read_info(ExecutionReadInfo(execution_id=run)))
        while above and above.flow_id and callers[run] is None:
            above = await try_once(stores.execution.read_info(ExecutionReadInfo(execution_id=above.flow_id)))
            if above and above.lane != FLOW_LANE and UNDOES_TAG not in above.tags:
                callers[run] = above.execution_id

    async def act(run: str) -> None:
        await pause(chance.random() * chance.choice([0, 0.003, 0.01]))
        await try_once(getattr(operator_of(run), chance.choice(names))(chance, None))

    def hear(moment: str) -> None:
        notes = history.notes.get(moment)
        run = notes[-1].run if notes and "worker" in str(PROCESS.get()) else ""
        if moment in ("start", "saga") and run not in callers:
            callers[run] = None
            actions.append(own.start(find_caller(run)))
        seen[moment] += 1
        if run in callers and seen[run] < ON_ONE_RUN_MAX and chance.random() < 0.5 / seen[moment] ** 0.7:
            seen[run] += 1
            actions.append(own.start(act(chance.choice([run, callers[run] or run]))))

    history.listeners.append(hear)
    await pause(event["seconds"])
    history.listeners.remove(hear)
    await asyncio.gather(*actions)
