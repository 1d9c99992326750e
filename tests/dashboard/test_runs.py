"""The page of one run: what it has done, and addresses that lead to a part of it."""

from __future__ import annotations

from itertools import pairwise

import pytest
from playwright.async_api import Page, expect

from flowfabric import TaskFailed
from tests.dashboard import shop
from tests.dashboard.site import Site

pytestmark = pytest.mark.asyncio(loop_scope="package")


async def test_undone_run(site: Site, page: Page) -> None:
    """A run that began anew and was undone says so, and the entries of the engine's own are no steps."""
    run = await site.ff.submit("trip.book")
    for request in range(3):
        await run.signal("requests", request)
    with pytest.raises(TaskFailed):
        await run.result(timeout="30s")
    await page.goto(site.at("runs", run))
    main = page.get_by_role("main")
    await expect(main).to_contain_text("Its steps were undone")
    await expect(main).to_contain_text("Began anew")
    await expect(page.get_by_role("region", name="Input since it began anew")).to_contain_text('"rounds": 0')
    rows = page.get_by_role("region", name="Timeline").get_by_role("listitem")
    seat = shop.SEAT.replace("\u202e", "U+202E")
    await expect(rows).to_contain_text(
        ["Attempt 1", "requests", f"{seat}undone", "requests", "Undoing", seat]
    )
    await expect(page.get_by_role("region", name="Timeline")).to_contain_text("Timeline1 step")
    assert await page.locator("#odd, main script").count() == 0


async def test_address_of_a_step(site: Site, page: Page) -> None:
    """Of 3,000 steps those in sight are drawn; the keyboard reaches the last one, and its address leads there."""
    run = await site.ended("stock.take", shelves=3_000)
    await page.goto(site.at("runs", run))
    timeline = page.get_by_role("region", name="Timeline")
    await expect(timeline).to_contain_text("3,000 steps")
    await timeline.get_by_role("group", name="Attempts and steps").press("End")
    last = timeline.get_by_role("button", name="shelf 2999")
    await expect(last).to_be_in_viewport()
    assert await timeline.get_by_role("listitem").count() < 100
    await page.reload()
    await expect(last).to_be_in_viewport()
    await expect(page.get_by_role("region", name="Returned")).to_contain_text("2999")


async def test_times_of_a_narrow_timeline_stand_apart(site: Site, page: Page) -> None:
    await page.goto(site.at("runs", await site.ended("stock.take", shelves=5)))
    times = page.get_by_role("region", name="Timeline").locator(".axis > :visible")
    for width in (1600, 1200, 400):
        await page.set_viewport_size({"width": width, "height": 800})
        await expect(times.last).to_be_visible()
        boxes = [await each.bounding_box() for each in await times.all()]
        assert all(one["x"] + one["width"] + 8 < other["x"] for one, other in pairwise(boxes)), width


async def test_a_long_name_of_a_step_ends_inside_its_column(site: Site, page: Page) -> None:
    await page.goto(site.at("runs", await site.ended("stock.take", shelves=2, word="long " * 40)))
    cell = page.get_by_role("region", name="Timeline").locator(".name", has_text="long").first
    await expect(cell).to_be_visible()
    column, text = await cell.bounding_box(), await cell.locator("> span", has_text="long").bounding_box()
    assert text["x"] + text["width"] <= column["x"] + column["width"]


async def test_output_of_called_tasks(site: Site, page: Page) -> None:
    """It comes live and from any depth, each line with the name of its call; a chosen call shows its own alone."""
    shop.opened.clear()
    run = await site.ff.submit("book.make")
    await page.goto(site.at("runs", run))
    lines = page.get_by_role("log").locator(".frame")
    await expect(lines).to_contain_text(["making", "agent.answerThe answer"])
    shop.opened.set()
    await expect(lines.filter(has_text="agent.answer")).to_contain_text("The answer is 42.")
    await expect(lines.filter(has_text="binding 2").first).to_contain_text("book.bind[1]")
    await expect(lines.filter(has_text="bill 1")).to_contain_text("book.bind[0] / invoice.render")
    await page.get_by_role("button", name="agent.answer Completed").click()
    await expect(lines).to_contain_text(["The answer is 42."])
    await expect(lines).to_have_count(1)
