"""The rest of the demonstration's day: work that runs, waits for people or is stuck, and more every few seconds."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from typing import TYPE_CHECKING

import flowfabric
from flowfabric.cli.demo import shop
from flowfabric.cli.demo.shop import chance
from flowfabric.contract.budget import BudgetCreate
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.ids import Lane
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import LaneState

if TYPE_CHECKING:
    from flowfabric import Client


async def follow(url: str) -> None:
    """Keep a shop busy until cancelled."""
    async with flowfabric.connect(url) as client:
        await _begin(client)
        for number in itertools.count():
            await asyncio.sleep(chance.uniform(5, 15))
            with suppress(FlowFabricError):  # the next customer tries again
                await client.submit(shop.notify, to=f"customer-{number}@example.org")
                if number % 8 == 0:
                    await client.submit(shop.research, question=shop.QUESTION)
                if number % 30 == 12:
                    await client.submit(shop.fulfil, order=8_900 + number, fails=True)


async def _begin(client: Client) -> None:
    """Submit the runs that are under way when the dashboard opens."""
    stores = client.stores
    await stores.budget.create(
        BudgetCreate(budget_id="hotel-adler", hard={"tokens": 20_000}, reset_interval_ms=86_400_000)
    )
    await stores.lane.set_state(LaneSetState(lane=Lane("newsletter"), state=LaneState.PAUSED))
    await client.submit(shop.fulfil, order=8_812, fails=True)
    await client.submit(shop.price, article="chair-oak", cents=99_00)
    await client.submit(shop.month())
    await client.submit(shop.fair, town="Leipzig")
    for pause in (20.0, 35.0):
        await client.submit(shop.research, question=shop.QUESTION, pause=pause, tags={"agent.name": "buyer"})
    for name in ("summer.mov", "oak-tables.mov", "opening.mov", "van.mov"):
        await client.submit(shop.encode, name=name)
    for number in range(9):
        await client.submit(shop.translate, page=f"page {number}")
    for number in range(9):
        await client.submit("scene.render", scene=number)
    for number in range(40):
        await client.submit(shop.newsletter, to=f"reader-{number}@example.org")
    await client.submit(shop.notify, to="ada@example.org", about="your order", delay="3h")
