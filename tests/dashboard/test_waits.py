"""An operator who follows what runs wait for keeps the trail."""

from __future__ import annotations

import pytest
from playwright.async_api import Page, expect

from flowfabric.contract.ids import Lane
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import LaneState, PublicState
from tests.dashboard import shop
from tests.dashboard.site import Site, confirm, short

pytestmark = pytest.mark.asyncio(loop_scope="package")


async def test_a_chain_of_runs_shows_its_ends(site: Site, page: Page) -> None:
    """What a run waits for in the end is on its page, with the buttons that help; the way back is the former list."""
    run = await site.ff.submit("paper.week")
    await page.goto(site.at("runs?kind=paper.week"))
    await page.get_by_role("link", name="paper.week").click()
    waits = page.get_by_role("region", name="Waits for")
    await expect(waits).to_contain_text("1 needs approval, 1 waits for a worker")
    await expect(waits).to_contain_text("No worker runs nobody.prints")
    await expect(waits.get_by_role("button", name="Start a worker")).to_be_visible()
    await expect(waits.get_by_role("link", name="news.publish")).to_be_visible()
    await waits.get_by_role("button", name="Approve review").click()
    dialog = page.get_by_role("dialog")
    await expect(dialog).to_contain_text("GOOD NEWS")
    await dialog.get_by_label("Your name").fill("anna")
    await confirm(page, "Approve")
    await expect(waits).to_contain_text("1 of 2 people have approved")
    await waits.get_by_role("link", name="paper.plan").click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("paper.plan")
    await page.get_by_role("main").get_by_role("link", name="Runs", exact=True).click()
    await expect(page.get_by_label("Task")).to_have_value("paper.week")
    await run.cancel()


async def test_a_failure_that_was_made_good_is_a_line(site: Site, page: Page) -> None:
    """Only what still stands in the way is shown as a failure."""
    run = await site.ff.submit("paper.proof")
    while await run.state() is not PublicState.SUSPENDED:
        pass
    await page.goto(site.at("runs", run))
    await expect(page.get_by_role("main")).to_contain_text("Attempt 1 failed and was tried again")
    await expect(page.get_by_role("region", name="Failure")).to_have_count(0)
    await run.cancel()


async def test_what_was_cancelled_leaves_the_list(site: Site, page: Page) -> None:
    """At once, though the pointer rests on the list and keeps its other rows in their places."""
    runs = [await site.ff.submit("nobody.reads", number=number) for number in range(3)]
    await page.goto(site.at("runs?state=waiting&kind=nobody.reads"))
    rows = page.locator("tbody tr")
    await expect(rows).to_have_count(3)
    await rows.first.get_by_role("button").click()
    await confirm(page, "Cancel 1 run")
    await rows.first.hover()
    await expect(rows).to_have_count(2)
    for run in runs:
        await run.cancel()


async def test_lists_tell_runs_of_a_task_apart(site: Site, page: Page) -> None:
    """By the arguments that the task shows, and by these they are found; else by the first that are plain."""
    for customer in ("Ada", "Grace"):
        await site.ff.submit(shop.cut, sheets=5, customer=customer)
    await site.ended("invoice.render", order=4182)
    await page.goto(site.at("runs"))
    rows = page.get_by_role("row")
    await expect(rows.filter(has_text="paper.cut")).to_contain_text(["customer Grace", "customer Ada"])
    await expect(rows.filter(has_text="order 4182")).to_contain_text("invoice.render")
    await page.goto(site.at("runs?tag=input.customer%3DAda"))
    await expect(page.locator("tbody tr")).to_have_count(1)


async def test_shown_arguments_of_runs_submitted_by_name(site: Site, page: Page) -> None:
    """The list shows them without tags. A changed copy gets tags of its own input, and the search finds it."""
    await site.ended("paper.cut", sheets=5, customer="Edsger", tags={"test.name": "named"})
    await page.set_viewport_size({"width": 1024, "height": 800})
    await page.goto(site.at("runs?tag=test.name%3Dnamed"))
    await expect(page.get_by_role("cell", name="customer Edsger", exact=True)).to_be_visible()
    first = await site.ff.submit(shop.cut, sheets=5, customer="Barbara")
    await page.goto(site.at(f"start?from={first.id}"))
    await page.get_by_label("customer").fill("Niklaus")
    await page.get_by_role("button", name="Start").click()
    await expect(page.get_by_role("link", name="input.customer")).to_contain_text("Niklaus")
    await page.keyboard.press("/")
    await page.keyboard.type("nikl")
    await page.get_by_role("option", name="input.customer=Niklaus").click()
    await expect(page.locator("tbody tr")).to_contain_text(["customer Niklaus"])


async def test_search_finds_arguments_without_tags(site: Site, page: Page) -> None:
    """A run that was submitted by name is found by its shown argument, or else by its first plain ones."""
    named = await site.ff.submit("paper.cut", sheets=5, customer="Frances")
    plain = await site.ff.submit("invoice.render", order=739_104)
    await page.goto(site.at("notices"))
    for run, text, about in ((named, "fran", "customer Frances"), (plain, "739104", "order 739104")):
        await page.get_by_role("button", name="Search").click()
        await page.keyboard.type(text)
        await page.get_by_role("option", name=about).click()
        await page.wait_for_url(f"**{run.id[-36:]}*")


async def test_search_offers_the_exact_value_first(site: Site, page: Page) -> None:
    """Newer values that begin with the same text do not push it out."""
    await site.ff.submit(shop.cut, sheets=1, customer="k7")
    await site.ff.submit_many(shop.cut, [{"sheets": 1, "customer": f"k7{last}"} for last in range(8)])
    await page.goto(site.at("notices"))
    await page.get_by_role("button", name="Search").click()
    await page.keyboard.type("k7")
    await expect(page.get_by_role("option").first.locator("bdi")).to_have_text("input.customer=k7")
    await page.keyboard.press("Enter")
    await expect(page.locator("tbody td.fields")).to_have_text(["customer k7"])


async def test_a_wait_ends_with_its_answer(site: Site, page: Page) -> None:
    """The time until a worker goes on with the run is named apart."""
    run = await site.ff.submit("paper.proof")
    while await run.state() is not PublicState.SUSPENDED:
        pass
    queue = Lane("default")
    await site.ff.stores.lane.set_state(LaneSetState(lane=queue, state=LaneState.PAUSED))
    try:
        await run.signal("ink")
        await page.goto(site.at("runs", run))
        await expect(page.get_by_role("main")).to_contain_text("Queue default is paused")
    finally:
        await site.ff.stores.lane.set_state(LaneSetState(lane=queue, state=LaneState.ACTIVE))
    await page.get_by_role("button", name="ink Answered").click()
    await expect(page.get_by_role("region", name="Details of ink")).to_contain_text("Waited for a worker")
    await expect(page.locator('.bar[title^="waited for a worker"]')).to_have_count(1)


async def test_a_map_has_the_state_of_its_members(site: Site, page: Page) -> None:
    """One banner has each reason and its button. The graph counts the same, and the trail leads back to the caller."""
    run = await site.ff.submit("stock.check")
    await page.goto(site.at("runs", run))
    waits = page.get_by_role("region", name="Waits for")
    await expect(waits).to_contain_text("2 wait for a worker, 1 failed")
    await expect(waits).to_contain_text("shelf a has fallen over")
    await expect(page.locator(".banner")).to_have_count(1)
    await waits.get_by_role("button", name="Rerun").click()
    await confirm(page, "Rerun 1 run")
    await expect(page.get_by_role("status")).to_contain_text("1 run started again")
    await waits.get_by_role("link", name="shelf.weigh").click()
    trail = page.locator(".trail").get_by_role("link")
    await expect(trail).to_have_text(["Runs", "stock.check", "graph", "shelf.check"])
    await trail.nth(2).click()
    title = page.get_by_role("heading", level=1)
    await expect(title).to_have_text("stock.check: shelf.check2 wait for a worker, 1 failed")
    await trail.nth(1).click()
    await expect(page.get_by_role("main")).to_contain_text(f"Id{short(run)}")
    await run.cancel()


async def test_a_reason_has_the_same_words_everywhere(site: Site, page: Page) -> None:
    """The opening page, the queues, the list and the run itself."""
    run = await site.ff.submit("words.once", lane="words")
    for address in ("now", "lanes", "runs?kind=words.once", f"runs/{run.id}"):
        await page.goto("about:blank")
        await page.goto(site.at(address))
        await expect(page.get_by_text("No worker runs words.once", exact=True)).to_be_visible()
    await run.cancel()
