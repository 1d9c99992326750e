"""A store that takes time. That of `ff` takes none, so nothing else ever happens during a call."""

from __future__ import annotations

import asyncio
import random

from flowfabric import current_context
from flowfabric.contract.operations import OPERATIONS
from flowfabric.testing import Lab


def slow_down(ff: Lab, seed: object) -> None:
    """Delay the calls of tasks and their answers by chance. The seed also draws the longest delay."""
    chance = random.Random(f"store {seed}")
    longest_s = chance.choice([0.001, 0.03, 0.3, 0.3])

    async def travel() -> None:
        if current_context() is not None and chance.random() < 0.6:
            arrived = asyncio.Event()  # a sleep would be a timer of the task
            asyncio.get_running_loop().call_later(longest_s * chance.random(), arrived.set)
            await arrived.wait()

    def delay(operation):
        async def call(command):
            await travel()
            reply = await operation(command)
            await travel()
            return reply

        return call

    for concept, name in (each.split(".") for each in OPERATIONS):
        store = getattr(ff.backend, concept, None)
        if concept not in ("lease", "worker") and hasattr(store, name):
            setattr(store, name, delay(getattr(store, name)))
