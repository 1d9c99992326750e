"""Further habits: locks, barriers, conditions, callbacks, exit stacks, and the task groups of AnyIO."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from typing import Any

import anyio

from flowfabric import StepFailed
from flowfabric.deadlines import take_cancellation
from tests.simulator.branching import Item, cut
from tests.simulator.cooperating import Cooperating, own_step

TIMED_PRIMITIVES = ("lock", "alarm", "quorum", "end_group", "scope")
UNTIMED_PRIMITIVES = ("stack", "meet", "chain", "crawl", "channel")


class EnoughError(Exception):
    """Ends a task group, as the manual of asyncio suggests."""


class Primitives(Cooperating):
    """A part of `tasks.Interpreter`. An item's `timeout` also chooses among the forms of its idiom."""

    async def do_stack(self, item: Item) -> Any:
        """Push a cleanup step after each item."""
        values = []
        async with contextlib.AsyncExitStack() as stack:
            for number, each in enumerate(item["items"]):
                values.append(await self.do(each))
                cleanup = own_step(item, f"{number}.tidying", item["timeout"] - 1) | {"may_be_cut": 1}
                stack.push_async_callback(self.do, cleanup)
        return values

    async def do_meet(self, item: Item) -> Any:
        """Let the branches wait for each other at a barrier, and go on with a step."""
        barrier, values = asyncio.Barrier(len(item["items"])), []

        async def branch(each: Item) -> None:
            value, place = await self.do(each), await barrier.wait()
            values.append([value, place, await self.do(own_step(each, "met", place * item["timeout"] % 2))])

        async with asyncio.TaskGroup() as group:
            for each in cut(item):
                group.create_task(branch(each))
        return values

    async def do_chain(self, item: Item) -> Any:
        """Start each item in the callback of the one before, beside a step. A future has the results."""
        waiting, values, branches = cut(item), [], []
        ended = asyncio.get_running_loop().create_future()

        def go_on(done: asyncio.Task[Any] | None) -> None:
            if ended.done():
                return
            if done is not None and (done.cancelled() or done.exception()):
                ended.set_result(done)
            elif values.append(done and done.result()) or waiting:
                branches.append(self._start(waiting.pop(0)))
                branches[-1].add_done_callback(go_on)
            else:
                ended.set_result(done)

        try:
            go_on(None)
            await self.do(own_step(item, "beside", item["timeout"] - 1))
            return [len(values), await (await ended), values]
        finally:
            ended.cancel()
            branches[-1].cancel()
            await asyncio.wait(branches)

    async def do_crawl(self, item: Item) -> Any:
        """Let each branch add a further one to its task group. They begin eagerly where Python allows it."""
        values = []
        how = {"eager_start": True} if sys.version_info >= (3, 14) and item["timeout"] > 1 else {}

        async def visit(each: Item, further: Item | None) -> None:
            values.append(await self.do(each))
            if further is not None:
                branch = visit(further, None)
                try:
                    group.create_task(branch, **how)
                except RuntimeError:  # the group is failing
                    branch.close()

        async with asyncio.TaskGroup() as group:
            for each in cut(item):
                group.create_task(visit(each, own_step(each, "found", item["timeout"] % 2)), **how)
        return values

    async def do_channel(self, item: Item) -> Any:
        """Pass results through a stream of AnyIO to a consumer, which does a step for each."""
        send, receive = anyio.create_memory_object_stream(item["timeout"] - 1)
        values = []

        async def produce(each: Item, own: Any) -> None:
            async with own:
                await own.send(await self.do(each))

        with receive:
            async with anyio.create_task_group() as group:
                with send:
                    for each in cut(item):
                        group.start_soon(produce, each, send.clone())
                async for value in receive:
                    used = await self.do(own_step(item, f"use{len(values)}", 1) | {"may_be_cut": 1})
                    values.append([value, used])
        return values

    async def do_lock(self, item: Item) -> Any:
        """Do each item under one lock. A branch does a step instead if it does not get the lock in time."""
        lock, values = asyncio.Lock(), []

        async def branch(each: Item) -> None:
            try:
                async with asyncio.timeout(item["timeout"]):
                    await lock.acquire()
            except TimeoutError:
                return values.append(await self.do(own_step(each, "busy")))
            try:
                values.append(await self.do(each))
            except Exception:
                self.note("holds")  # the next branch gets the lock before its cancel
                raise
            finally:
                lock.release()

        async with asyncio.TaskGroup() as group:
            for each in cut(item):
                group.create_task(branch(each))
        return values

    async def do_alarm(self, item: Item) -> Any:
        """Let a watchdog cancel each item."""
        values = []

        async def watch(branch: asyncio.Task[Any]) -> None:
            await self.do(own_step(item, "idle", item["timeout"]) | {"do": "idle", "may_be_cut": 1})
            branch.cancel()

        for each in cut(item):
            branch = self._start(each)
            alarm = asyncio.create_task(watch(branch))
            try:
                await asyncio.wait([branch])
            finally:
                alarm.cancel()
                branch.cancel()
            values.append(None if branch.cancelled() else branch.result())
        return values

    async def do_quorum(self, item: Item) -> Any:
        """Wait at a condition for two results or a time limit. Then cancel the other branches."""
        changed, values = asyncio.Condition(), []

        async def vote(each: Item) -> None:
            with contextlib.suppress(StepFailed):
                value = await self.do(each)
                async with changed:
                    values.append(value)
                    changed.notify()

        async with asyncio.TaskGroup() as group:
            branches = [group.create_task(vote(each)) for each in cut(item)]
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(item["timeout"]), changed:
                    await changed.wait_for(lambda: len(values) >= 2)
            found = [*values]
            for each in branches:
                each.cancel()
        return found

    async def do_end_group(self, item: Item) -> Any:
        """End a task group by an exception, at the first result or after a time."""
        values = []

        async def branch(each: Item) -> None:
            values.append(await self.do(each))
            raise EnoughError

        late = own_step(item, "late", item["timeout"]) | {"do": "sleep", "may_be_cut": 1}
        cancels = asyncio.current_task().cancelling()
        try:
            async with asyncio.TaskGroup() as group:
                for each in (*cut(item), late):
                    group.create_task(branch(each))
        except* EnoughError:
            pass
        if sys.version_info < (3, 13):  # a failing group swallows a cancel from outside
            if asyncio.current_task().cancelling() > cancels + group._parent_cancel_requested:
                raise asyncio.CancelledError
            if sys.version_info < (3, 11, 3):
                take_cancellation()  # as in `do_try`
        return values

    async def do_scope(self, item: Item) -> Any:
        """Cancel a task group of AnyIO at the first result, or by its deadline."""
        values = []

        async def branch(each: Item) -> None:
            values.append(await self.do(each))
            group.cancel_scope.cancel()

        async with anyio.create_task_group() as group:
            group.cancel_scope.deadline = anyio.current_time() + item["timeout"]
            for each in cut(item):
                group.start_soon(branch, each)
        return values
