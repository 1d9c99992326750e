"""absurd; a worker is `python absurd_tasks.py`."""

import asyncio
import os

from absurd_sdk import AsyncAbsurd
from marks import HOLD_S, mark

app = AsyncAbsurd(os.environ["PEERS_URL"], queue_name="default")


async def nothing() -> None: ...


@app.register_task(name="noop")
async def noop(given: dict, _ctx) -> None:
    await asyncio.sleep(HOLD_S)
    mark(given["text"])


@app.register_task(name="steps")
async def steps(given: dict, ctx) -> None:
    mark(f"a{given['key']}")
    for number in range(given["count"]):
        await ctx.step(f"step {number}", nothing)
    mark(f"z{given['key']}")


@app.register_task(name="waits")
async def waits(given: dict, ctx) -> None:
    mark(f"a{given['key']}")
    await ctx.await_event(f"go:{given['key']}")
    mark(f"z{given['key']}")


class Client:
    """Submits and signals."""

    async def open(self) -> None: ...

    async def many(self, texts: list[str]) -> None:
        for text in texts:
            await self.one(text)

    async def one(self, text: str) -> None:
        await app.spawn("noop", {"text": text}, queue="default")

    async def begin(self, task: str, key: str, **arguments: int) -> None:
        await app.spawn(task, {"key": key, **arguments}, queue="default")

    async def signal(self, key: str) -> None:
        await app.emit_event(f"go:{key}", True)

    async def close(self) -> None:
        await app.close()


if __name__ == "__main__":
    asyncio.run(app.start_worker(concurrency=16, claim_timeout=10, poll_interval=0.01))
