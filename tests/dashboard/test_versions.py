"""Versions on the page of queues and workers."""

from __future__ import annotations

import pytest
from playwright.async_api import Page, expect

from tests.conformance.world import command
from tests.dashboard.checks import check
from tests.dashboard.site import Site, confirm

pytestmark = pytest.mark.asyncio(loop_scope="package")


async def test_a_version_is_retired_and_may_be_stopped(site: Site, page: Page) -> None:
    """The table counts a version's runs, retires it, and says when its workers may be stopped."""
    stores = site.ff.stores
    place = {"worker_id": "pod", "namespace": "deploy", "lanes": ("deploy",)}
    for version in ("1.0", "1.1"):
        await stores.worker.register(command("worker.register", worker_instance=f"pod:v-{version}", **place))
    await stores.execution.create(command("execution.create", kind="ship", namespace="deploy", lane="deploy"))
    (lease,) = (await stores.lease.claim(command("lease.claim", worker_instance="pod:v-1.0", **place))).leases
    await page.goto(site.at("lanes") + "?namespace=deploy")
    row = page.locator("table.versions").get_by_role("row").filter(has_text="1.0")
    await expect(row.locator("td.figure")).to_have_text(["1", "1", "1"])
    await expect(row).to_contain_text("After it is retired and its runs have ended")
    await check(page, "versions")
    await row.get_by_role("button", name="Retire version 1.0").click()
    await check(page, "retiring a version")
    await confirm(page, "Retire it")
    await expect(row).to_contain_text("When its runs have ended")
    await stores.execution.complete(command("execution.complete", lease))
    await page.reload()
    await expect(row.get_by_role("cell", name="Yes", exact=True)).to_be_visible()
    await row.get_by_role("button", name="Resume version 1.0").click()
    await confirm(page, "Resume it")
    await expect(row).to_contain_text("After it is retired")
