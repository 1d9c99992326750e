"""One browser, one server and one worker for all tests of this folder.

Without Chromium the tests are skipped, and fail where CI=true. The browser resolves no name and so reaches only
the servers of the tests.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any, Final

import pytest
import pytest_asyncio
from playwright.async_api import Browser, ConsoleMessage, Page, async_playwright, expect

import flowfabric
from flowfabric.server.run import listening
from flowfabric.server.settings import ServerSettings
from flowfabric.worker import Worker
from tests.dashboard.shop import app
from tests.dashboard.site import Site
from tests.worker.rig import opened

PATIENCE_MS: Final = 30_000
"""The longest wait for an expected event."""
PROGRAMS: Final = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The first is Chromium without its windows, and saves a third of these tests' time."""
ARGUMENTS: Final = (
    "--no-sandbox",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    # Chromium draws parts of each window as web pages, on an emulated GPU. That doubles the cost of a tab.
    "--disable-gpu",
    "--disable-features=InitialWebUI,PaintHolding,PreloadTopChromeWebUI,"
    "WebUIOmniboxAimPopup,WebUIOmniboxFullPopup,WebUIOmniboxPopup",
)
EXPECTED: Final = (
    "400 (Bad Request)",
    "401 (Unauthorized)",
    "404 (Not Found)",
    "504 (Gateway Timeout)",
    "net::ERR_CONNECTION_REFUSED",
)
"""The browser's own console lines about answers that a test provokes."""

expect.set_options(timeout=PATIENCE_MS)


def _chromium() -> str:
    found = next(filter(None, map(shutil.which, PROGRAMS)), None)
    if found is None:
        missing = "there is no Chromium: install the package chromium-headless-shell"
        if os.environ.get("CI") == "true":
            pytest.fail(missing)
        pytest.skip(missing)
    return found


@pytest_asyncio.fixture(scope="package", loop_scope="package")
async def browser() -> AsyncGenerator[Browser]:
    """The browser."""
    program = _chromium()
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program, args=ARGUMENTS)
        yield browser
        await browser.close()


@pytest_asyncio.fixture(scope="package", loop_scope="package")
async def site(browser: Browser) -> AsyncGenerator[Site]:
    """The server, with a worker for the shop's tasks."""
    async with _serve() as found:
        yield found


@pytest_asyncio.fixture(loop_scope="package")
async def own_site(browser: Browser) -> AsyncGenerator[Site]:
    """The same for one test that leaves failures behind: the first page shows only a few causes."""
    async with _serve() as found:
        yield found


@asynccontextmanager
async def _serve() -> AsyncGenerator[Site]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
        async with opened() as (_, backend), Worker(backend, app):
            settings = ServerSettings.load({}, listen="127.0.0.1:0")
            async with listening(backend, settings) as (server, _), flowfabric.connect(server.url) as ff:
                yield Site(server.url, ff)


@pytest_asyncio.fixture(loop_scope="package")
async def page(browser: Browser) -> AsyncGenerator[Page]:
    """A fresh tab."""
    async with _tab(browser) as page:
        yield page


@pytest_asyncio.fixture(scope="module", loop_scope="package")
async def shared_page(browser: Browser) -> AsyncGenerator[Page]:
    """One tab for many short tests: opening it costs more than they do."""
    async with _tab(browser) as page:
        yield page


@asynccontextmanager
async def _tab(browser: Browser) -> AsyncGenerator[Page]:
    """Fail in the end if the page logged an error, or ran anything that a text brought along."""
    problems: list[str] = []
    context = await browser.new_context(
        viewport={"width": 1280, "height": 800},
        locale="en-GB",
        timezone_id="Europe/Berlin",
        reduced_motion="reduce",
    )
    page = await context.new_page()

    def on_console(message: ConsoleMessage) -> None:
        if message.type in ("error", "warning") and not any(text in message.text for text in EXPECTED):
            problems.append(message.text)

    async def on_dialog(dialog: Any) -> None:
        problems.append(f"a script ran: {dialog.message}")
        await dialog.dismiss()

    page.on("console", on_console)
    page.on("pageerror", lambda error: problems.append(str(error)))
    page.on("dialog", on_dialog)
    yield page
    await context.close()
    assert not problems
