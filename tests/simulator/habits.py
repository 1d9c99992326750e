"""The items of a plan that follow common idioms of asyncio programs. Only narrow scenarios draw them."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from flowfabric import StepFailed
from tests.simulator.branching import Item, cut
from tests.simulator.cooperating import own_step
from tests.simulator.primitives import TIMED_PRIMITIVES, UNTIMED_PRIMITIVES, Primitives

TIMED = ("batch", "extend", "bound", "settle", *TIMED_PRIMITIVES)
HABITS = ("abort", "throttle", "wrap", "fall_back", "beat", "share", *UNTIMED_PRIMITIVES, *TIMED)


class Habits(Primitives):
    """A part of `tasks.Interpreter`. An item's `timeout` also chooses among the forms of its idiom."""

    async def do_abort(self, item: Item) -> Any:
        """Wait for all branches or the first failure. Then cancel the others, and wait for their ends."""
        branches = [*map(self._start, cut(item))]
        try:
            if item["timeout"] == 1:
                return await asyncio.gather(*branches)
            done, _ = await asyncio.wait(branches, return_when=asyncio.FIRST_EXCEPTION)
            return [each.result() for each in branches if each in done]
        finally:
            for each in branches:
                each.cancel()
            await asyncio.gather(*branches, return_exceptions=True)

    async def do_throttle(self, item: Item) -> Any:
        """Let one or two branches work at a time. Return the results in the order of their coming."""
        room, values = asyncio.Semaphore(1 + (item["timeout"] != 1)), []

        async def branch(each: Item) -> None:
            async with room:
                try:
                    values.append(await self.do(each))
                except StepFailed:
                    if room._waiters:  # the next branch begins after the failure
                        self.note("holds")
                    raise

        try:
            await asyncio.gather(*map(branch, item["items"]))
        except Exception:
            self.note("leaves_behind")
            raise
        return values

    async def do_wrap(self, item: Item) -> Any:
        """Raise an error of the application for a failure, with or without its cause."""
        try:
            return await self.do_series(item)
        except StepFailed as failed:
            if "may_be_cut" in item or not failed.message.startswith("no answer"):
                raise
            raise ConnectionError("wrapped") from (failed if item["timeout"] == 1 else None)

    async def do_fall_back(self, item: Item) -> Any:
        """Try a step that fails at first, and then the items, with a pause after each failure."""
        *ways, last = own_step(item, "first") | {"failures": 1}, *item["items"]
        for number, way in enumerate(ways):
            with contextlib.suppress(StepFailed):
                return [number, await self.do(way)]
            self.note("leaves_behind")
            self.note("holds")
            how = {1: "step", 2: "sleep"}.get(item["timeout"], "idle")
            await self.do(own_step(item, f"pause{number}", 1) | {"do": how})
        return [len(ways), await self.do(last)]

    async def do_beat(self, item: Item) -> Any:
        """Report progress in an endless branch for as long as the items take."""

        async def beat() -> None:
            while True:
                await self.do({"do": "idle", "name": f"{item['name']}.idle", "seconds": item["timeout"] / 2})
                await self.ctx.progress(50)

        branch = asyncio.create_task(beat())
        try:
            return await self.do_series(item)
        finally:
            branch.cancel()
            await asyncio.gather(branch, return_exceptions=True)

    async def do_share(self, item: Item) -> Any:
        """Let two branches await one task, as a cache does. One of them comes later, and both go on."""
        first, second = cut(item)
        shared = self._start(first)

        async def use(before: list[Item], then: Item) -> Any:
            await self.do_series({"items": before})
            return [shared.done(), await shared, await self.do(then)]

        early, late = (own_step(item, name, 1) | {"may_be_cut": 1} for name in ("before", "then"))
        async with asyncio.TaskGroup() as group:
            branches = [group.create_task(each) for each in (use([early], late), use([], second))]
        return [each.result() for each in branches]

    async def do_batch(self, item: Item) -> Any:
        """Collect the results of branches, and write them in a step whenever none has come for a while."""
        queue, batches = asyncio.Queue(), [[]]

        async def produce(each: Item) -> None:
            queue.put_nowait(await self.do(each))

        async with asyncio.TaskGroup() as group:
            for each in cut(item):
                group.create_task(produce(each))
            while sum(map(len, batches)) < len(item["items"]):
                try:
                    async with asyncio.timeout(item["timeout"] if batches[-1] else None):
                        batches[-1].append(await queue.get())
                except TimeoutError:
                    await self.do(own_step(item, f"write{len(batches)}") | {"may_be_cut": 1})
                    batches.append([])
        return batches

    async def do_extend(self, item: Item) -> Any:
        """Move a time limit on after each item."""
        values = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(item["timeout"]) as limit:
                for each in cut(item):
                    values.append(await self.do(each))
                    if not limit.expired():
                        limit.reschedule(asyncio.get_running_loop().time() + item["timeout"])
        return values

    async def do_bound(self, item: Item) -> Any:
        """Give a `gather` one time limit, and keep the results that have come."""
        values = []

        async def branch(each: Item) -> None:
            with contextlib.suppress(StepFailed):
                values.append(await self.do(each))

        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*map(branch, cut(item))), item["timeout"])
        return values

    async def do_settle(self, item: Item) -> Any:
        """Take the results as they come within a time limit. Then cancel the rest, and wait for their ends."""
        branches, values = [*map(self._start, cut(item))], []
        try:
            with contextlib.suppress(TimeoutError):
                for each in asyncio.as_completed(branches, timeout=item["timeout"]):
                    with contextlib.suppress(StepFailed):
                        values.append(await each)
            return values
        finally:
            for each in branches:
                each.cancel()
            await asyncio.wait(branches)
