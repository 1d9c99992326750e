"""A program whose runs record the version that ran each of their steps: `python versioned_app.py URL`."""

from __future__ import annotations

import asyncio
import os
import sys

from flowfabric import App, Context
from flowfabric.client.http import HttpStores
from flowfabric.worker import Worker

TURNS = 3


def shop(version: str) -> App:
    """Make one version of the program."""
    app = App("shop")

    @app.task
    async def order(ctx: Context, number: int) -> list[str]:
        versions = [await ctx.step("begin", lambda: version)]
        for turn in range(TURNS):
            await ctx.wait_for_signal(f"go on {turn}")
            versions.append(await ctx.step(f"turn {turn}", lambda: version))
        return versions

    return app


async def main(url: str) -> None:
    """Work until killed, under a name of its own."""

    async def connect() -> HttpStores:
        return HttpStores(url)

    app = shop(os.environ["FLOWFABRIC_VERSION"])
    worker = Worker(await connect(), app, stores_factory=connect, instance="pod")
    await worker.start()
    print("started", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
