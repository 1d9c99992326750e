"""Limits in the dashboard."""

from __future__ import annotations

import pytest
from playwright.async_api import Page, expect

from flowfabric.contract.budget import BudgetCreate, BudgetReportUsage
from tests.dashboard import shop
from tests.dashboard.site import Site, confirm

pytestmark = pytest.mark.asyncio(loop_scope="package")


async def test_limits(site: Site, page: Page) -> None:
    """Limits say how full they are and who has the slots; a higher one lets the next run start."""
    shop.opened.clear()
    budgets = site.ff.stores.budget
    await budgets.create(BudgetCreate(budget_id="paper", hard={"sheets": 9}, reset_interval_ms=86_400_000))
    await budgets.report_usage(
        BudgetReportUsage(budget_id="paper", usage={"sheets": 3}, spender=shop.ODD[:100])
    )
    runs = [await site.ff.submit("press.print") for _ in range(2)]
    await page.goto(site.at("limits"))
    quota = page.get_by_role("row").filter(has_text="press.print")
    await expect(quota).to_contain_text("1 of 1 running")
    await expect(quota.get_by_role("link")).to_have_count(1)
    paper = page.get_by_role("article", name="paper")
    await expect(paper).to_contain_text("3 of 9")
    await expect(paper).to_contain_text("2 reserved")
    await expect(paper).to_contain_text("Resets in 23 h")
    await expect(paper.get_by_role("figure")).to_contain_text("sheets over time")
    await page.goto(site.at("runs?state=waiting&kind=press.print"))
    await expect(page.get_by_role("row").last).to_contain_text("All slots of press.print are in use")
    await page.get_by_role("row").last.get_by_role("link", name="press.print").click()
    why = page.get_by_role("region", name="Why it is not running")
    await expect(why).to_contain_text("1 of 1")
    await why.get_by_role("link").last.click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Running")
    await page.goto(site.at("limits"))
    await quota.get_by_role("button", name="Change kind:press.print").click()
    await page.get_by_label("Runs at once").fill("2")
    await confirm(page, "Change")
    await expect(quota).to_contain_text("2 of 2 running")
    await expect(paper).to_contain_text("4 reserved")
    shop.opened.set()
    for run in runs:
        await run.result(timeout="30s")
    await expect(quota).to_contain_text("0 of 2 running")
    await paper.get_by_role("link", name="paper").click()
    await page.get_by_role("link", name="Submitted by").click()
    await expect(page.get_by_role("row").last).to_contain_text(shop.ODD[:100])
    assert await page.locator("#odd, main script").count() == 0
    assert (
        await page.evaluate("document.documentElement.scrollWidth - document.documentElement.clientWidth")
        == 0
    )


async def test_a_budget_for_each_tenant(own_site: Site, page: Page) -> None:
    """The sum of all tenants is not measured against the limit of one."""
    await own_site.ff.budgets.set("ink", {"ml": 9}, per="tenant")
    for tenant in ("acme", "zeta"):
        await own_site.ff.budgets.report("ink", {"ml": 6}, value=tenant)
    await page.goto(own_site.at("limits/ink"))
    await expect(page.get_by_role("main")).to_contain_text("12 in all, 9 for each tenant")
    assert await page.locator(".meter, .burn .limit").count() == 0
    await page.get_by_role("link", name="Value of tenant").click()
    await expect(page.get_by_role("row").filter(has_text="zeta")).to_contain_text("6")
