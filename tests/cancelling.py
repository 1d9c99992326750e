"""Cancels a coroutine at a chosen await, and finds the things that it has left behind."""

from __future__ import annotations

import asyncio
import itertools
import types

import anyio

WAYS = ("task", "scope")
"""A cancel of an asyncio task comes once. A scope of AnyIO repeats it at each await."""


async def cancel_at(coroutine, number: int, way: str) -> bool:
    """Cancel a coroutine when it blocks for that time, and await its end. Say whether it came so far."""
    blocks = itertools.count()

    @types.coroutine
    def drive(cancel):
        resume, value = coroutine.send, None
        while True:
            try:
                awaited = resume(value)
            except StopIteration:
                return
            if next(blocks) == number:
                asyncio.get_running_loop().call_soon(cancel)
            try:
                resume, value = coroutine.send, (yield awaited)
            except (Exception, asyncio.CancelledError) as error:
                resume, value = coroutine.throw, error

    async def run() -> None:
        with anyio.CancelScope() as scope:
            await drive(scope.cancel if way == "scope" else task.cancel)

    task = asyncio.create_task(run())
    await asyncio.wait((task,))
    if not task.cancelled():
        task.result()
    return next(blocks) > number


async def left_over() -> list[object]:
    """Return the loop's other tasks and its timers, after cancelled tasks had time to end."""
    for _ in range(20):
        await asyncio.sleep(0)
    timers = [each for each in asyncio.get_running_loop()._scheduled if not each.cancelled()]
    return [*asyncio.all_tasks() - {asyncio.current_task()}, *timers]
