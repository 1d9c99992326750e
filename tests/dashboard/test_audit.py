"""The audit log as a page."""

from __future__ import annotations

import pytest
from playwright.async_api import Page, expect

from flowfabric.contract.ids import Lane
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import LaneState
from flowfabric.server.run import running
from flowfabric.server.settings import ServerSettings
from tests.dashboard import shop
from tests.dashboard.site import Site

pytestmark = pytest.mark.asyncio(loop_scope="package")

SECRET = "s" * 20


async def test_who_changed_what(site: Site, page: Page) -> None:
    """Entries are found by text, person, operation and day, and from the run that they are about."""
    run = await site.ff.submit("nobody.runs")
    await run.cancel(reason=shop.ODD[:150])
    await site.ff.stores.lane.set_state(LaneSetState(lane=Lane("audited"), state=LaneState.ACTIVE))
    await page.goto(site.at("runs", run))
    await page.get_by_text("More", exact=True).click()
    await page.get_by_role("link", name="See the audit log").click()
    rows = page.get_by_role("table").locator("tbody tr")
    await expect(rows).to_have_count(1)
    await expect(rows).to_contain_text("execution.cancel")
    await expect(rows).to_contain_text(shop.ODD[:100])
    await page.get_by_role("link", name="Clear").click()
    await page.get_by_role("link", name="lane.set_state").first.click()
    await expect(rows.filter(has_text="audited")).to_contain_text("done")
    await expect(rows.filter(has_text="execution.cancel")).to_have_count(0)
    await page.get_by_label("Until").fill("2001-01-31")
    await expect(page.get_by_role("main")).to_contain_text("No entries match")


async def test_older_entries_have_pages_of_their_own(page: Page) -> None:
    """Who may not read the log is not offered it."""
    tokens = f"ann:audit+read+operate:{SECRET}a,ben:read:{SECRET}b"
    settings = ServerSettings.load({}, listen="127.0.0.1:0", tokens=tokens)
    async with running("sqlite:///:memory:", settings, engine=False) as url:
        await page.goto(url)
        for secret, lanes in (("b", 0), ("a", 60)):
            await page.evaluate(f"sessionStorage.setItem('flowfabric.token', '{SECRET}{secret}')")
            await page.evaluate(
                """async ([token, lanes]) => {
                    const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
                    for (let at = 0; at < lanes; at++)
                        await fetch(`v1/lanes/l${at}/state`, { method: "PUT", headers, body: '{"state":"paused"}' });
                }""",
                [f"{SECRET}{secret}", lanes],
            )
            await page.reload()
            link = page.get_by_role("navigation", name="Views").get_by_role("link", name="Audit log")
            await expect(page.get_by_role("navigation", name="Views").get_by_text("Notices")).to_be_visible()
            await expect(link).to_have_count(1 if lanes else 0)
        await link.click()
        rows = page.get_by_role("table").locator("tbody tr")
        await expect(rows.first).to_contain_text("ann")
        newest = await rows.first.inner_text()
        await page.get_by_role("link", name="Older").click()
        await expect(rows.last).to_contain_text("l0")
        assert await rows.first.inner_text() != newest
