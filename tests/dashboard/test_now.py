"""The opening page: whether all is well, and what to do if not."""

from __future__ import annotations

import pytest
from playwright.async_api import Page, expect

from flowfabric.contract.ids import Lane
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import LaneState, PublicState
from tests.dashboard.site import Site, confirm

pytestmark = pytest.mark.asyncio(loop_scope="package")


async def test_what_to_do(site: Site, page: Page) -> None:
    """What is stuck, has failed or asks people is said first, each with the button that helps."""
    run = await site.ended("card.refund", order=7)
    await site.ff.stores.lane.set_state(LaneSetState(lane=Lane("night"), state=LaneState.PAUSED))
    await site.ff.submit("nobody.runs", lane="night")
    asking = await site.ff.submit("news.publish", text="good news")
    while await asking.state() is not PublicState.SUSPENDED:
        pass
    await page.goto(f"{site.url}/")
    await expect(page.get_by_role("heading", level=1)).to_contain_text("stuck")
    await expect(page.get_by_role("link", name="Approvals")).to_contain_text("1")
    todo = page.get_by_role("region", name="To do").get_by_role("listitem")
    await todo.filter(has_text="Queue night is paused").get_by_role("button", name="Resume the queue").click()
    await confirm(page, "Resume it")
    await expect(todo.filter(has_text="Queue night is paused")).to_have_count(0)
    await expect(todo.filter(has_text="No worker runs nobody.runs").first).to_be_visible()
    await todo.filter(has_text="card.refund").get_by_role("button", name="Rerun").click()
    await confirm(page, "Rerun")
    await expect(page.get_by_role("status")).to_contain_text("started again")
    assert (await run.describe()).replay_count == 1
    people = page.get_by_role("region", name="Waiting for approval")
    await expect(people).to_contain_text("GOOD NEWS")
    await people.get_by_role("button", name="Approve review").click()
    await confirm(page, "Approve")
    await expect(people).to_contain_text("1 of 2 people have approved")
    await asking.cancel()
