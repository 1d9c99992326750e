"""What came while no worker ran: the earlier one wins, whatever it is."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flowfabric import App, Context
from flowfabric.testing import embedded
from flowfabric.worker import Worker, inbox, step_calls
from tests.worker.rig import Rig

loans, others = App("loans"), App("others")


@others.task
async def accept(ctx: Context) -> str:
    """Wait until somebody accepts."""
    return str((await ctx.wait_for_signal("accept")).value)


@loans.task
async def offer(ctx: Context) -> list[str]:
    """Offer a loan for a day."""
    parts = {
        asyncio.create_task(ctx.sleep("offer ends", "1d")): "lapsed",
        asyncio.create_task(ctx.call(accept)): "accepted",
    }
    done, _ = await asyncio.wait(parts, return_when=asyncio.FIRST_COMPLETED)
    return [parts[part] for part in done]


@pytest.mark.parametrize("way", ["inbox", "signal"])
async def test_an_answer_while_the_worker_stands_still(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker has just found no answer. One comes in time, and the worker goes on after the time limit."""
    app, wait = App("still"), step_calls.wait

    @app.task
    async def asks(ctx: Context) -> object:
        if way == "inbox":
            return (await ctx.inbox("user").get(timeout="5s")).value
        return (await ctx.wait_for_signal("user", timeout="5s")).value

    async def stands_still(steps: Any, *args: Any, **kwargs: Any) -> Any:
        await ff.client.run(steps.run.lease.execution_id).signal("user", "here")
        steps.run.held.store_offset_ms += 6_000
        return await wait(steps, *args, **kwargs)

    monkeypatch.setattr(step_calls, "wait", stands_still)
    monkeypatch.setattr(inbox, "wait", stands_still)
    async with embedded() as ff, Worker(ff.backend, app):
        assert await (await ff.client.submit(asks)).result(timeout="10s") == "here"


async def test_a_call_that_ended_before_a_sleep() -> None:
    """A call that has ended before the sleep was over is first, though it takes longer to read."""
    async with embedded() as ff:
        rig = Rig(ff.backend)
        async with Worker(ff.backend, others):
            async with Worker(ff.backend, loans):
                run = await ff.client.submit(offer)
                await rig.until_state(run.id, "suspended")
            (called,) = [each async for each in ff.client.list(kind="accept")]
            await rig.answer(called.execution_id, "accept")
            await rig.result(called.execution_id)
        await ff.advance(days=2)
        async with Worker(ff.backend, loans):
            assert await run.result(timeout="10s") == ["accepted"]
