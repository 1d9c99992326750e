"""The items of a plan whose branches work together: by shields, generators, events, queues and cleanups."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from concurrent.futures import Future
from typing import Any

from flowfabric import StepFailed
from flowfabric.deadlines import take_cancellation
from tests.simulator.branching import Branching, Item, cut
from tests.simulator.loop import PROCESS, Loop, blocking

COOPERATING = ("shield", "generate", "handshake", "pipeline", "hedge", "window", "tick", "tidy", "limit_each")


def own_step(item: Item, suffix: object, seconds: int = 0) -> Item:
    step = {"do": "step", "name": f"{item['name']}.{suffix}", "seconds": seconds}
    return step | ({"may_be_cut": 1} if "may_be_cut" in item else {})


class Cooperating(Branching):
    """A part of `tasks.Interpreter`. Plain functions do the items of `COOPERATING` one after the other."""

    def cleanup_of(self, item: Item) -> Item:
        """Return the step of a `finally` block. One that the task itself may cut off can run at any time."""
        return own_step(item, "tidying" if "may_be_cut" in item else "cleanup")

    async def do_try(self, item: Item) -> Any:
        """Go on if steps of the item have failed."""
        try:
            value = await self.do(cut(item)[0])
        except* StepFailed as failed:
            if any(each in repr(item) for each in ("gather", "as_completed", "at_once")):
                self.note("leaves_behind")
            value = ["failed", len(failed.exceptions)]
            if sys.version_info < (3, 11, 3) and not self.is_plain:
                take_cancellation()  # a task group leaves one behind, and `asyncio.timeout` fails of that
        return value

    async def do_threads(self, item: Item) -> Any:
        """Do the items of a plain function in a pool of threads."""
        if not self.is_plain:
            return await self.do_as_completed(item)
        self.note("has_threads")
        futures = [Future() for _ in item["items"]]

        def work(each: Item, future: Future[Any]) -> None:
            try:
                future.set_result(blocking(self.do(each)))
            except BaseException as error:
                future.set_exception(error)

        for each, future in zip(item["items"], futures, strict=True):
            PROCESS.get().context().run(Loop.current.run_in_executor, None, work, each, future)
        for future in futures:  # a pool waits for all
            with contextlib.suppress(BaseException):
                future.result()
        return [future.result() for future in futures]

    async def do_shield(self, item: Item) -> Any:
        """Shield the first item from a time limit, and do the second one meanwhile if it is late."""
        slow, meanwhile = item["items"]
        branch = self._start(slow)
        try:
            async with asyncio.timeout(item["timeout"]):
                return [None, await asyncio.shield(branch)]
        except TimeoutError:
            return [await self._beside(slow, meanwhile), await branch]
        finally:
            if branch.cancel():
                self.note("cuts")

    async def do_limit_each(self, item: Item) -> Any:
        """Give each item a time limit. Up to Python 3.11 `wait_for` makes a task of it."""
        values = []
        for each in cut(item):
            try:
                values.append(await asyncio.wait_for(self.do(each), item["timeout"]))
            except TimeoutError:
                values.append(None)
        return values

    async def do_generate(self, item: Item) -> Any:
        """Take results from a generator that cleans up with a step. The event loop closes it if the task ends first."""
        cleanup = self.cleanup_of(item)

        async def results() -> AsyncIterator[Any]:
            try:
                yield await self.do(own_step(item, "first", item["timeout"] - 1))
                yield await self.do(item["items"][0])
                self.note("may_clean", name=cleanup["name"])
            except Exception:
                self.note("may_clean", name=cleanup["name"])
                raise
            finally:
                await self.do(cleanup | {"may_be_cut": 1})

        values = []
        async for value in results():
            try:
                values += [value] if values else [value, await self.do(item["items"][1])]
            except Exception:
                self.note("may_clean", name=cleanup["name"])
                raise
        return values

    async def do_handshake(self, item: Item) -> Any:
        """Begin the second item once the first has ended, or a time is over."""
        first, second = cut(item)
        has_ended = asyncio.Event()

        async def lead() -> Any:
            value = await self.do(first)
            has_ended.set()
            return value

        async def follow() -> Any:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(item["timeout"]):
                    await has_ended.wait()
            return [has_ended.is_set(), await self.do(second)]

        async with asyncio.TaskGroup() as group:
            branches = [group.create_task(each) for each in (follow(), lead())]
        return [each.result() for each in branches]

    async def do_pipeline(self, item: Item) -> Any:
        """Pass results through a short queue to a consumer, which notes how many are left behind each."""
        if self.ctx.is_cancelled:  # in a cleanup: the consumer would wait for a cancelled producer
            raise asyncio.CancelledError
        queue, values = asyncio.Queue(1), []

        async def produce() -> None:
            for each in cut(item):
                await queue.put(await self.do(each))

        async def consume() -> None:
            for number in range(len(item["items"])):
                value = await queue.get()
                await self.do(own_step(item, f"use{number}", item["timeout"] - 1) | {"may_be_cut": 1})
                values.append([value, queue.qsize()])

        async with asyncio.TaskGroup() as group:
            group.create_task(consume())
            group.create_task(produce())
        return values

    async def do_hedge(self, item: Item) -> Any:
        """Begin the second item if the first is late, and take the results that come first."""
        first, second = cut(item)
        branches = [self._start(first)]
        try:
            done, _ = await asyncio.wait(branches, timeout=item["timeout"])
            if not done:
                branches.append(self._start(second))
                done, _ = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
            return [each.result() if each in done else None for each in branches]
        finally:
            for each in branches:
                each.cancel()
            await asyncio.wait(branches)

    async def do_window(self, item: Item) -> Any:
        """Keep two items under way, and return their results in the order of their coming."""
        waiting, under_way, values = cut(item), [], []
        try:
            while waiting or under_way:
                while waiting and len(under_way) < 2:
                    under_way.append(self._start(waiting.pop(0)))
                done, _ = await asyncio.wait(under_way, return_when=asyncio.FIRST_COMPLETED)
                values.append([each.result() for each in under_way if each in done])
                under_way = [each for each in under_way if each not in done]
            return values
        finally:
            for each in under_way:
                each.cancel()

    async def do_tick(self, item: Item) -> Any:
        """Look whether a branch has ended, a few times, with a step or a sleep in between."""
        branch, ticks = self._start(cut(item)[0]), 0
        try:
            while not branch.done() and ticks < 3:
                ticks += 1
                how = {1: "step", 2: "sleep", 3: "idle"}[item["timeout"]]
                await self.do(own_step(item, f"tick{ticks}", 1) | {"do": how})
            return [ticks, await branch]
        finally:
            branch.cancel()

    async def do_tidy(self, item: Item) -> Any:
        """Cut the first item off by a time limit. It then tidies up with the second, before the task goes on."""
        work, tidying = cut(item)
        values = []

        async def branch() -> None:
            try:
                values.append(await self.do(work))
            except asyncio.CancelledError:
                self.note("tidies")
                values.append(["tidied", await self.do(tidying)])
                raise

        if "by_first" in item:
            label, _ = await self.ctx.first(item["name"], done=branch(), late=item["timeout"])
            return [label, *values]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(item["timeout"]):
                await branch()
        return values
