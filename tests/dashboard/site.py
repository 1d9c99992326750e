"""The server that the dashboard is on, and the runs that a test needs there."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from playwright.async_api import Page

from flowfabric import Client, TaskFailed
from flowfabric.client.run import Run


@dataclass
class Site:
    """A server's address, and a client of it."""

    url: str
    ff: Client

    def at(self, view: str, run: Run[Any] | None = None) -> str:
        """Return the address of a view, or of a run."""
        return f"{self.url}/#/{view}" + (f"/{quote(run.id, safe='{}:')}" if run is not None else "")

    async def ended(self, task: str, **more: Any) -> Run[Any]:
        """Submit a task and wait until it ended, well or not."""
        run = await self.ff.submit(task, **more)
        with suppress(TaskFailed):
            await run.result(timeout="30s")
        return run


def short(run: Run[Any]) -> str:
    """Return the part of an id that pages show."""
    return run.id.rpartition(":")[2][:8]


async def confirm(page: Page, name: str) -> None:
    """Press the button of a dialog."""
    await page.get_by_role("dialog").get_by_role("button", name=name).click()
