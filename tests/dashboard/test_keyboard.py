"""The keyboard in lists, charts and graphs, and the focus while a page changes."""

from __future__ import annotations

import pytest
from playwright.async_api import Page, expect

from flowfabric.contract.flow import FlowCreate, FlowCreated
from flowfabric.contract.flow_graph import After, FlowMember
from flowfabric.contract.ids import Kind
from flowfabric.contract.schedule import ScheduleSet
from tests.dashboard.site import Site, short

pytestmark = pytest.mark.asyncio(loop_scope="package")


async def test_a_list_by_keys(site: Site, page: Page) -> None:
    """Arrows go from row to row. A cancelled row passes the focus to the next row's link, never to its button."""
    last, second, first = [await site.ff.submit("keys.list", number=number) for number in range(3)]
    await page.goto(site.at("runs?state=waiting&kind=keys.list"))
    await page.get_by_role("button", name=f"Cancel keys.list {short(first)}").focus()
    await page.keyboard.press("ArrowDown")
    await expect(page.get_by_role("button", name=f"Cancel keys.list {short(second)}")).to_be_focused()
    await page.keyboard.press("Enter")
    await page.get_by_role("dialog").get_by_label("Reason").press("Enter")
    await expect(page.locator("tbody tr")).to_have_count(2)
    await expect(page.get_by_role("row").filter(has_text=short(last)).get_by_role("link")).to_be_focused()
    await page.keyboard.press("ArrowUp")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("main")).to_contain_text(f"Id{short(first)}")
    for run in (first, last):
        await run.cancel()


async def test_the_focus_stays_when_a_row_above_goes(site: Site, page: Page) -> None:
    """Schedules are drawn anew without the first; the focused button stays the same element."""
    for name in ("keys-a", "keys-b"):
        await site.ff.stores.schedule.set(
            ScheduleSet(name=name, kind=Kind("keys.list"), expression="@yearly")
        )
    await page.clock.install()
    await page.goto(site.at("schedules"))
    pause = page.get_by_role("button", name="Pause keys-b")
    await pause.focus()
    await site.ff.schedules.delete("keys-a")
    await page.clock.fast_forward(61_000)
    await expect(page.get_by_role("link", name="keys-a")).to_have_count(0)
    await expect(pause).to_be_focused()
    await site.ff.schedules.delete("keys-b")


async def test_the_focus_stays_when_a_banner_goes(site: Site, page: Page) -> None:
    """The run ends while its timeline has the focus."""
    run = await site.ff.submit("paper.proof")
    await page.goto(site.at("runs", run))
    await expect(page.get_by_role("region", name="Waits for")).to_be_visible()
    rows = page.get_by_role("group", name="Attempts and steps")
    await rows.focus()
    await run.signal("ink")
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Completed")
    await expect(rows).to_be_focused()


async def test_a_chart_by_keys(site: Site, page: Page) -> None:
    """Arrows choose a slice of time, and Enter lists its runs."""
    await site.ended("invoice.render", order=1)
    await page.goto(site.at("now"))
    chart = page.get_by_role("slider", name="Last hour")
    await chart.press("Home")
    await page.keyboard.press("ArrowRight")
    await expect(chart).to_have_attribute("aria-valuenow", "1")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("main")).to_contain_text("No runs match")
    assert "from=" in page.url


async def test_tab_leads_through_a_wide_graph(site: Site, page: Page) -> None:
    """Only cards near the visible part are drawn, and still each gets the focus in its turn."""
    names = [f"part {number:02}" for number in range(16)]
    members = tuple(
        FlowMember(name=name, kind=Kind("keys.part"), after=(After(names[place - 1]),) if place else ())
        for place, name in enumerate(names)
    )
    flow = await site.ff.stores.flow.create(FlowCreate(flow_kind=Kind("keys.chain"), members=members))
    assert isinstance(flow, FlowCreated)
    await page.goto(site.at(f"flows/{flow.flow_id}"))
    graph = page.get_by_role("group", name="Members and their dependencies")
    await expect(graph).to_contain_text(names[0])
    await expect(graph).not_to_contain_text(names[-1])
    await graph.focus()
    for name in names:
        card = graph.locator(f'a[title^="{name}"]')
        await expect(card).to_be_attached()
        await page.keyboard.press("Tab")
        await expect(card).to_be_focused()
        await expect(card).to_be_in_viewport()
    await site.ff.run(flow.flow_id).cancel()
