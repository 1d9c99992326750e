"""FlowFabric, as its manual recommends."""

import asyncio
import os

from marks import HOLD_S, mark

import flowfabric
from flowfabric import App, Context

app = App("peers")


@app.task(timeout=os.environ.get("PEERS_TIMEOUT"))
async def noop(text: str) -> None:
    await asyncio.sleep(HOLD_S)
    mark(text)


async def nothing() -> None: ...


@app.task
async def steps(ctx: Context, key: str, count: int) -> None:
    mark(f"a{key}")
    for number in range(count):
        await ctx.step(f"step {number}", nothing)
    mark(f"z{key}")


@app.task
async def waits(ctx: Context, key: str) -> None:
    mark(f"a{key}")
    await ctx.wait_for_signal("go")
    mark(f"z{key}")


@app.task
async def member(number: int) -> int:
    return number


@app.task
async def calls(ctx: Context, key: str, count: int) -> None:
    mark(f"a{key}")
    await ctx.map(member, list(range(count)))
    mark(f"z{key}")


class Client:
    """Submits and signals."""

    async def open(self) -> None:
        self._connection = flowfabric.connect(os.environ["PEERS_URL"])
        self._client = await self._connection.__aenter__()
        self._runs: dict[str, flowfabric.Run] = {}

    async def many(self, texts: list[str]) -> None:
        await self._client.submit_many(noop, [{"text": text} for text in texts])

    async def one(self, text: str) -> None:
        await self._client.submit(noop, text=text)

    async def begin(self, task: str, key: str, **arguments: int) -> None:
        self._runs[key] = await self._client.submit(task, key=key, **arguments)

    async def signal(self, key: str) -> None:
        await self._runs[key].signal("go", True)

    async def close(self) -> None:
        await self._connection.__aexit__(None, None, None)
