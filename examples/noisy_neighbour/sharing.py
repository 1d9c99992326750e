"""One customer submits very much, then another one a little: how long does each wait?"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict

import flowfabric
from flowfabric import App
from flowfabric.client.progress import shown
from flowfabric.worker import Worker

REPORT_EVERY_S = 0.2
CONCURRENCY = 250
"""Pictures at once."""


async def waits_of(sizes: dict[str, int], url: str, *, fair: bool) -> dict[str, list[float]]:
    """Have customers submit so many each, one after the other; return how many seconds each run waited."""
    app = App("pictures")
    waits: defaultdict[str, list[float]] = defaultdict(list)

    @app.task
    async def resize(customer: str, submitted_at: float) -> None:
        waits[customer].append(time.time() - submitted_at)

    total = sum(sizes.values())
    async with flowfabric.connect(url) as ff:
        for customer, size in sizes.items():
            task = resize.using(fairness_key=customer) if fair else resize
            pictures = [{"customer": customer, "submitted_at": time.time()}] * size
            await ff.submit_many(task, pictures, progress=size > 1_000)
        title = "running, taking turns" if fair else "running, the oldest first"
        async with Worker(ff.stores, app, concurrency=CONCURRENCY):
            with shown(True, title, total) as report:
                while (done := sum(map(len, waits.values()))) < total:
                    report(done, total)
                    await asyncio.sleep(REPORT_EVERY_S)
                report(total, total)
    return waits
