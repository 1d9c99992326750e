"""Logging in at the dashboard with an account of elsewhere."""

from __future__ import annotations

import pytest
from playwright.async_api import Page, expect

from flowfabric.contract.ids import Lane
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import LaneState
from flowfabric.provision.loopback import free_port
from flowfabric.server.run import running
from flowfabric.server.settings import ServerSettings
from tests.dashboard.checks import check
from tests.server.provider import CLIENT, SECRET, provider
from tests.worker.rig import opened

pytestmark = pytest.mark.asyncio(loop_scope="package")


async def test_log_in_change_and_log_out(page: Page) -> None:
    """People return to the page that they wanted, are named as who changed something, and leave nothing open."""
    async with provider() as identity:
        identity.claims = {"email": "anna@example.org", "email_verified": True, "groups": ["operators"]}
        port = free_port()
        variables = {
            "FF_PUBLIC_URL": f"http://127.0.0.1:{port}",
            "FF_SSO_ISSUER": identity.url,
            "FF_SSO_CLIENT_ID": CLIENT,
            "FF_SSO_CLIENT_SECRET": SECRET,
            "FF_SSO_GROUPS": "operators:read+operate+audit",
        }
        settings = ServerSettings.load(variables, listen=f"127.0.0.1:{port}")
        async with opened() as (_, store), running(store, settings, engine=False) as url:
            await store.lane.set_state(LaneSetState(lane=Lane("default"), state=LaneState.ACTIVE))
            await page.goto(f"{url}/#/audit?what=lane.set_state")
            await page.get_by_role("dialog").get_by_role("button", name="Log in").click()
            await page.get_by_role("link", name="Continue").click()
            await expect(page.get_by_label("Operation")).to_have_value("lane.set_state")
            await page.keyboard.press("Control+k")
            await page.keyboard.type("pause default")
            await page.get_by_role("option", name="Pause queue default").click()
            await page.get_by_role("button", name="Pause it").click()
            await page.reload()
            await expect(page.get_by_role("row").last).to_contain_text("anna@example.org")
            await page.get_by_role("button", name="anna@example.org").click()
            await check(page, "logging out")
            await page.get_by_role("button", name="Log out").click()
            await expect(page.get_by_role("heading")).to_have_text("You are logged out")
            await check(page, "logged out")
            await page.goto(url)
            await expect(page.get_by_role("dialog")).to_contain_text("Log in to see this")
            await check(page, "logging in")
