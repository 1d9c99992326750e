"""Procrastinate; its worker needs the schema, which the client applies."""

import asyncio
import os

import procrastinate
from marks import HOLD_S, mark

app = procrastinate.App(
    connector=procrastinate.PsycopgConnector(conninfo=os.environ["PEERS_URL"], min_size=4, max_size=16)
)


@app.task(name="noop")
async def noop(text: str) -> None:
    await asyncio.sleep(HOLD_S)
    mark(text)


if HOLD_S:  # tasks of a dead worker come back only by a task of the application

    @app.periodic(cron="* * * * * */5")
    @app.task(name="retry_stalled", queueing_lock="retry_stalled")
    async def retry_stalled(timestamp: int) -> None:
        for job in await app.job_manager.get_stalled_jobs(seconds_since_heartbeat=10):
            await app.job_manager.retry_job(job)


class Client:
    """Submits."""

    async def open(self) -> None:
        await app.open_async()
        if not await app.check_connection_async():
            await app.schema_manager.apply_schema_async()

    async def many(self, texts: list[str]) -> None:
        for start in range(0, len(texts), 1_000):
            await noop.batch_defer_async(*({"text": text} for text in texts[start : start + 1_000]))

    async def one(self, text: str) -> None:
        await noop.defer_async(text=text)

    async def close(self) -> None:
        await app.close_async()
