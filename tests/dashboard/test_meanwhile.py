"""What changes while a page is open is neither overwritten nor hidden."""

import asyncio

import pytest
from playwright.async_api import expect

from tests.dashboard import shop
from tests.dashboard.site import confirm, short

pytestmark = pytest.mark.asyncio(loop_scope="package")


async def load_again(page):
    """Have the view load now, as its timer would."""
    await page.evaluate("dispatchEvent(new Event('hashchange'))")


async def refuse_token(route):
    await route.fulfill(status=401, json={"error": {"code": "unauthorized"}})


async def give_token(page):
    await page.get_by_role("dialog").get_by_label("Token").fill("another")
    await confirm(page, "Use it")


async def test_limits_that_are_not_edited_stay(own_site, page):
    ff = own_site.ff
    await ff.quotas.set("gpu", max_running=4, rate="60/m")
    await ff.budgets.set("ink", {"black": 9, "red": 9})
    await page.goto(own_site.at("limits"))
    await page.get_by_role("button", name="Change gpu").click()
    await ff.quotas.set("gpu", max_running=1, rate="60/m")
    await page.get_by_label("Starts within").fill("30")
    await confirm(page, "Change")
    await expect(page.get_by_role("main")).to_contain_text("0 of 30")
    await page.get_by_role("button", name="Change ink").click()
    await ff.budgets.set("ink", {"black": 9, "red": 2})
    await page.get_by_role("dialog").get_by_label("black").fill("20")
    await confirm(page, "Change")
    await expect(page.get_by_role("main")).to_contain_text("0 of 20")
    found = (await ff.quotas.describe("gpu")).max_running, (await ff.budgets.describe("ink")).hard
    assert found == (1, {"black": 20, "red": 2})


async def test_a_schedule_that_was_changed_or_removed_is_not_written_back(site, page):
    await site.ff.schedules.set("edited.twice", "@yearly")
    await page.goto(site.at("schedules/edited.twice?edit=it"))
    await page.get_by_label("Time zone").fill("Asia/Tokyo")
    await site.ff.schedules.set("edited.twice", "@yearly", arguments={"account": "new"})
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("main")).to_contain_text("was changed since")
    await site.ff.schedules.delete("edited.twice")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("main")).to_contain_text("was removed since")


async def test_a_form_keeps_its_text_after_another_token(site, page):
    """It is not filled again: the task's latest run may be somebody else's by now."""
    await page.goto(site.at("start?kind=paper.cut"))
    await page.get_by_label("sheets").fill("5")
    await page.get_by_label("customer").fill("Mine")
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    await page.route("**/v1/executions", refuse_token, times=1)
    await page.get_by_role("button", name="Start").click()
    async with page.expect_response("**/v1/access"):
        await give_token(page)
    assert not any("v1/workers" in address for address in asked)
    await expect(page.get_by_label("customer")).to_have_value("Mine")


async def test_output_goes_on_after_another_token(site, page):
    run = await site.ended("invoice.render", order=1, note="the last words")
    await page.route("**/attempts/0/stream/tail", refuse_token, times=1)
    await page.goto(site.at("runs", run))
    await give_token(page)
    await expect(page.get_by_role("log")).to_contain_text("the last words")


async def test_former_data_do_not_cover_a_problem(site, page):
    await site.ended("invoice.render", order=1)
    await page.clock.install()
    await page.goto(site.at("now"))
    await expect(page.get_by_role("region", name="Running now")).to_be_visible()
    await page.route("**/v1/executions/held", refuse_token)
    await load_again(page)
    await confirm(page, "Not now")
    await expect(page.get_by_role("main")).to_contain_text("needs a login")
    await page.clock.fast_forward(1_000)
    await expect(page.get_by_role("main")).to_contain_text("needs a login")


async def test_a_row_that_is_held_in_place_shows_its_end(site, page):
    run = await site.ff.submit("nobody.holds")
    await page.goto(site.at("runs?state=waiting&kind=nobody.holds"))
    await page.get_by_label(f"Choose nobody.holds {short(run)}").check()
    await run.cancel()
    await load_again(page)
    await expect(page.locator("tbody tr")).to_contain_text("Cancelled")


async def test_an_unfolded_call_shows_its_rerun(own_site, page):
    shop.filled.clear()
    run = await own_site.ended("paper.order")
    await page.goto(own_site.at("runs", run))
    timeline = page.get_by_role("region", name="Timeline")
    await timeline.get_by_role("button", name="Unfold stock.count").click()
    await expect(timeline.get_by_role("listitem")).to_have_count(3)
    shop.filled.set()
    await run.rerun()
    await run.result(timeout="30s")
    shop.filled.clear()
    await load_again(page)
    await expect(timeline.get_by_role("button", name="Attempt 2")).to_have_count(2)


async def test_a_late_list_of_another_filter_keeps_the_selection(site, page):
    run = await site.ff.submit("nobody.chooses")
    await page.goto(site.at("runs?kind=none"))
    await expect(page.get_by_role("main")).to_contain_text("No runs match")
    late = asyncio.Queue()
    await page.route("**/v1/executions?*kind=slow*", late.put, times=1)
    await page.goto(site.at("runs?kind=slow"))
    route = await late.get()
    await page.goto(site.at("runs?kind=nobody.chooses"))
    await page.get_by_label(f"Choose nobody.chooses {short(run)}").check()
    async with page.expect_event("requestfinished", lambda request: "kind=slow" in request.url):
        await route.continue_()
    newer = await site.ff.submit("nobody.chooses")
    await load_again(page)
    await expect(page.get_by_role("main")).to_contain_text("1 newer, shown when nothing is chosen")
    await run.cancel()
    await newer.cancel()
