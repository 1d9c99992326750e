"""The dashboard repeats no work, and loses no output, when a page is out of date or an answer is lost."""

import pytest
from playwright.async_api import expect

from flowfabric.contract.signal import SignalList
from tests.dashboard import shop
from tests.dashboard.site import confirm

pytestmark = pytest.mark.asyncio(loop_scope="package")


async def lose_answer(route):
    """Act as a proxy that gives up on a request which the server carries out."""
    await route.fetch()
    await route.fulfill(status=504, body="")


@pytest.mark.parametrize("view", ["runs", "failures"])
async def test_a_run_that_has_succeeded_meanwhile_is_not_rerun(site, page, view):
    shop.filled.clear()
    run = await site.ended("stock.count", shelf=f"of the {view}")
    await page.goto(site.at(f"{view}?kind=stock.count"))
    shown = page.locator("article, tr").filter(has_text=f"of the {view}")
    await shown.get_by_role("button", name="Rerun").click()
    await expect(page.get_by_role("dialog")).to_be_visible()
    shop.filled.set()
    await run.rerun()
    await run.result(timeout=30)
    shop.filled.clear()
    await confirm(page, "Rerun 1 run")
    await expect(page.get_by_role("status")).to_contain_text("started again")
    assert (await run.describe()).replay_count == 1


async def refuse(route):
    """A refusal of a further try says nothing about the first."""
    await route.fulfill(status=400, json={"error": {"code": "invalid_input", "message": "not just now"}})


async def test_a_start_is_one_run(site, page):
    await page.goto(site.at("start?kind=started.once"))
    for answer, outcome in ((lose_answer, "status 504"), (refuse, "just now")):
        await page.route("**/v1/executions", answer, times=1)
        await page.get_by_role("button", name="Start").click()
        await expect(page.get_by_role("main")).to_contain_text(outcome)
    await page.get_by_role("button", name="Start").click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Waiting")
    (run,) = [each async for each in site.ff.list(task="started.once")]
    await site.ff.run(run.execution_id).cancel()


async def test_a_trigger_is_one_run(site, page):
    await site.ff.schedules.set("triggered.once", "@yearly", overlap="allow")
    await page.goto(site.at("schedules"))
    await page.route("**/trigger", refuse, times=1)
    await page.route("**/trigger", lose_answer, times=1)
    for outcome in ("status 504", "just now", "triggered.once runs"):
        await page.get_by_role("button", name="Run now: triggered.once").click()
        await confirm(page, "Run now")
        await expect(page.get_by_role("status")).to_contain_text(outcome)
    (run,) = [each async for each in site.ff.list(task="triggered.once")]
    await site.ff.run(run.execution_id).cancel()
    await site.ff.schedules.delete("triggered.once")


async def test_a_signal_is_one_message(site, page):
    run = await site.ff.submit("trip.book", rounds=0)
    await page.goto(site.at("runs", run))
    await page.route("**/decide", lose_answer, times=1)
    for outcome in ("status 504", "requests has the signal"):
        await page.get_by_role("button", name="Send a signal to requests").click()
        await confirm(page, "Send")
        await expect(page.get_by_role("status")).to_contain_text(outcome)
    assert len((await site.ff.stores.signal.list(SignalList(execution_id=run.id))).signals) == 1
    await run.cancel()


async def test_output_comes_after_a_gateway_error_and_with_line_separators(site, page):
    run = await site.ended("invoice.render", order=1, note="above\u2028below")
    await page.route("**/attempts/0/stream/tail", lambda route: route.fulfill(status=504, body=""), times=1)
    await page.goto(site.at("runs", run))
    await expect(page.get_by_role("log")).to_contain_text("below")
