"""Every page and dialog passes the checks of `checks.py`, on a small store of its own that has one of everything."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import dataclass

import pytest
import pytest_asyncio
from playwright.async_api import Page, expect

import flowfabric
from flowfabric import TaskFailed
from flowfabric.client.approving import approval_link
from flowfabric.contract.budget import BudgetCreate, BudgetReportUsage
from flowfabric.contract.ids import Kind, Lane
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.schedule import ScheduleSet
from flowfabric.contract.states import LaneState, PublicState
from flowfabric.server.run import listening
from flowfabric.server.settings import ServerSettings
from flowfabric.worker import Worker
from tests.dashboard import shop
from tests.dashboard.checks import check
from tests.dashboard.site import Site
from tests.worker.rig import opened

pytestmark = pytest.mark.asyncio(loop_scope="package")

PAGES = {
    "now": ("Waiting for approval", ["Start a worker", "Resume the queue", "Rerun 1 run of card.charge"]),
    "runs?kind=card.charge": ("order 6", []),
    "runs?state=waiting": ("Queue night is paused", ["Cancel parcel.weigh"]),
    "runs/{waiting}": ("Edit and run again", []),
    "runs/{failed}": ("try 1", []),
    "runs/{caller}": ("1 needs approval", ["Approve review", "Reject review", "Send a signal to review"]),
    "runs/{agent}?span=step+think": ("Forty-two.", ["Rerun from here"]),
    "runs/nonsense": ("There is nothing at this address", []),
    "approvals": ("GOOD NEWS", []),
    "failures": ("card of order 6", []),
    "flows": ("order.audit", []),
    "flows/{stopped}": ("First of 2", ["Rerun failed members"]),
    "flows/{going}": ("No worker runs parcel.weigh", ["Cancel"]),
    "schedules": ("weekly", ["Run now: weekly", "Pause weekly"]),
    "schedules/weekly": ("Latest runs", ["Remove"]),
    "schedules?edit=new&kind=card.charge": ("Input of each run", []),
    "limits": ("ml over time", ["Change kind:press.print", "Close for a while: kind:press.print"]),
    "limits/ink": ("Spent by", ["Change ink", "Reset ink"]),
    "lanes": ("Last heartbeat", ["Drain queue default", "Declare"]),
    "notices": ("Notices are not set up yet", []),
    "audit": ("schedule.set", []),
    "start": ("card.charge", ["Search"]),
    "start?kind=card.charge": ("Write the input as JSON", []),
}
"""By address: a text of the complete page, and the buttons that open its dialogs."""


@dataclass
class Filled:
    """The server, the ids of the addresses, and a link for an approval."""

    site: Site
    ids: dict[str, str]
    link: str


@pytest_asyncio.fixture(scope="module", loop_scope="package")
async def filled() -> AsyncGenerator[Filled]:
    """A server with failed, waiting and suspended runs, workflows, a schedule and limits."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
        async with opened() as (_, backend), Worker(backend, shop.app):
            settings = ServerSettings.load({}, listen="127.0.0.1:0")
            async with listening(backend, settings) as (server, _), flowfabric.connect(server.url) as ff:
                yield await _fill(Site(server.url, ff))


async def _fill(site: Site) -> Filled:
    ff, stores = site.ff, site.ff.stores
    await stores.lane.set_state(LaneSetState(lane=Lane("night"), state=LaneState.PAUSED))
    await stores.schedule.set(ScheduleSet(name="weekly", kind=Kind("parcel.weigh"), expression="@weekly"))
    await stores.budget.create(BudgetCreate(budget_id="ink", hard={"ml": 9}, soft={"ml": 5}))
    await stores.budget.report_usage(BudgetReportUsage(budget_id="ink", usage={"ml": 9}))
    stopped, going = shop.app.flow("order.audit"), shop.app.flow("order.ship")
    stopped.race([shop.render, shop.render], order=1)
    runs = {
        "stopped": await ff.submit(stopped.add(shop.refund, order=2)),
        "going": await ff.submit(going.add(shop.send)),
        "caller": await ff.submit("paper.week"),
        "waiting": await ff.submit("invoice.render", order=1, lane="night"),
        "asking": await ff.submit("news.publish", text=shop.ODD),
        "failed": await site.ended("card.charge", order=6),
        "agent": await site.ended("agent.think"),
    }
    with suppress(TaskFailed):
        await runs["stopped"].result(timeout="30s")
    while await runs["asking"].state() is not PublicState.SUSPENDED:
        pass
    link = await approval_link(stores, runs["asking"].id, "review", shop.ODD[:40])
    return Filled(site, {name: run.id for name, run in runs.items()}, link)


@pytest.mark.parametrize("address", PAGES)
async def test_page_and_its_dialogs(filled: Filled, shared_page: Page, address: str) -> None:
    """Enter opens each dialog; Escape closes it and returns the focus to its button."""
    text, buttons = PAGES[address]
    page = shared_page
    await page.keyboard.press("Escape")  # a failed test may have left its dialog
    # Any page may have been open before, also one with the same text.
    for each, shown in (("runs/nonsense", "There is nothing at this address"), (address, text)):
        await page.goto(filled.site.at(each.format(**filled.ids)))
        await expect(page.get_by_role("main")).to_contain_text(shown)
    await check(page, address)
    for name in buttons:
        button = page.get_by_role("button", name=name).first
        await button.press("Enter")
        await expect(page.get_by_role("dialog")).to_be_visible()
        await check(page, name)
        await page.keyboard.press("Escape")
        await expect(button).to_be_focused()


async def test_search_without_a_match(filled: Filled, page: Page) -> None:
    """It says so outside of the list of options."""
    await page.goto(filled.site.at("notices"))
    await page.get_by_role("button", name="Search").press("Enter")
    await page.keyboard.type("zzzz")
    await expect(page.get_by_role("dialog").get_by_role("status")).to_contain_text("No match")
    await check(page, "search")


async def test_page_of_an_approval_link(filled: Filled, page: Page) -> None:
    """It has the dashboard's colours, though it loads no other file."""
    await page.goto(filled.link)
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Do you approve review?")
    await check(page, "approval link")


async def test_page_of_the_api(filled: Filled, page: Page) -> None:
    """Its words are the API's own."""
    await page.goto(f"{filled.site.url}/docs")
    await page.get_by_role("searchbox").fill("lane.list")
    lanes = page.locator("details").filter(has_text="GET/v1/lanes").first
    await lanes.locator("summary").first.press("Enter")
    await lanes.get_by_role("button", name="Send").press("Enter")
    await expect(lanes).to_contain_text("200 OK")
    await check(page, "API", words=False)
