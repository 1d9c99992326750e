"""The items of a plan that have concurrent branches. A plain function does their parts one after the other."""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import Any

import anyio

from flowfabric import Paused, PermanentError, StepFailed
from flowfabric.deadlines import drop_error
from flowfabric.worker.replay.failures import is_of_steps
from tests.simulator.history import History
from tests.simulator.loop import now

Item = dict[str, Any]
LOSER_ENDS_WITHIN_S = 0.5
_BEGAN: dict[tuple[str, str], float] = {}
"""When attempts first came to an item with a deadline."""


def cut(item: Item) -> list[Item]:
    """Return the branches of an item that may cancel them."""
    return [
        each | {"may_be_cut": 1} | ({"items": cut(each)} if "items" in each else {}) for each in item["items"]
    ]


@contextlib.asynccontextmanager
async def _time_limit(item: Item):
    if "by_anyio" in item:
        with anyio.move_on_after(item["timeout"]):
            yield
    else:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(item["timeout"]):
                yield


class Branching:
    """A part of `tasks.Interpreter`, which has `ctx`, `is_plain` and `do`."""

    def _start(self, item: Item) -> asyncio.Task[Any]:
        """Start a branch whose error may go unread."""
        branch = asyncio.create_task(self.do(item))
        branch.add_done_callback(drop_error)
        return branch

    async def _beside(self, branch: Item, item: Item) -> Any:
        """Do an item whose failure cancels a branch. The branch's cleanups may run then."""
        try:
            return await self.do(item)
        except Exception:
            for name in re.findall(r"'name': '([^']*)'", repr(branch)):
                self.note("may_clean", name=f"{name}.cleanup")
            raise

    async def do_gather(self, item: Item) -> Any:
        """Return all results, and the order in which the steps among them ended."""
        if self.is_plain:
            return [await self.do(each) for each in item["items"]]
        ended = []

        async def branch(each: Item) -> Any:
            value = await self.do(each)
            if each["do"] == "step":
                ended.append(each["name"])
            return value

        try:
            return [*await asyncio.gather(*map(branch, item["items"])), ended]
        except (StepFailed, PermanentError):
            self.note("leaves_behind")
            raise

    async def do_as_completed(self, item: Item) -> Any:
        """Return the results in the order of their coming."""
        if self.is_plain:
            return await self.do_gather(item)
        branches = [*map(self._start, item["items"])]
        try:
            return [await each for each in asyncio.as_completed(branches)]
        except (Exception, asyncio.CancelledError):  # `as_completed` cancels no branch
            self.note("leaves_behind")
            raise

    async def do_again(self, item: Item) -> Any:
        """Give a step, wait or call a time limit, beside a step that outlasts it. If late, begin it or another."""
        inner, *others = ({key: each[key] for key in each if key != "undo"} for each in cut(item))
        if self.is_plain:
            return await self.do(inner)
        beside = {"do": "step", "name": f"{item['name']}.beside", "seconds": item["timeout"] + 1}
        busy = self._start(beside | {key: item[key] for key in item.keys() & {"may_be_cut"}})
        try:
            return [await self._limited(item, inner, others[0] if others else inner), await busy]
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, Exception) or "may_be_cut" in item:
                self.note("leaves_behind")
            raise

    async def _limited(self, item: Item, inner: Item, other: Item) -> Any:
        try:
            async with asyncio.timeout(item["timeout"]):
                return ["in time", await self.do(inner)]
        except TimeoutError:
            if "pause" in item:
                await self.do({"do": "sleep", "name": f"{item['name']}.pause", "seconds": item["pause"]})
            return ["again", await self.do(other)]

    async def do_collect(self, item: Item) -> Any:
        """Let all branches end, one at a time if `in_turn`, and go on whatever has failed, unless it `raises`."""
        if self.is_plain:
            return await self.do_gather(item)
        turn = asyncio.Semaphore(1 if item.get("in_turn") else 9)

        async def branch(each: Item) -> Any:
            async with turn:
                return await self.do(each)

        is_cleanup = self.ctx._run.is_leaving
        found = await asyncio.gather(*map(branch, item["items"]), return_exceptions=True)
        for each in found:
            if isinstance(each, Paused) and not is_cleanup:
                History.current.violate("a pause is a result", item, self.ctx.execution_id)
            if isinstance(each, BaseException) and ("raises" in item or not isinstance(each, StepFailed)):
                if is_of_steps(each) and (item.get("in_turn") or "'catch': 1" in repr(item)):
                    self.note("holds")
                raise each
        return ["failed" if isinstance(each, StepFailed) else each for each in found]

    async def do_race(self, item: Item) -> Any:
        """Return the result of the first of several steps, or of all that came in time."""
        if self.is_plain:
            return await self.do_gather(item)
        steps = [asyncio.create_task(self.do(each)) for each in cut(item)]
        until = asyncio.FIRST_COMPLETED if item["first"] else asyncio.ALL_COMPLETED
        try:
            done, _ = await asyncio.wait(steps, timeout=item.get("timeout"), return_when=until)
            return [each.result() for each in steps if each in done]
        finally:
            for each in steps:
                each.cancel()

    async def do_first(self, item: Item) -> Any:
        if self.is_plain:
            return await self.do_gather(item)
        ends = []

        async def branch(each: Item) -> Any:
            value = await self.do(each)
            ends.append(now())
            if self.about["epoch"] == 1 and ends[-1] > ends[0] + LOSER_ENDS_WITHIN_S:
                History.current.violate("a loser goes on", each, self.ctx.execution_id)
            return value

        branches = {f"branch{n}": branch(each) for n, each in enumerate(cut(item))}
        return list(await self.ctx.first(item["name"], **branches, late=item["timeout"]))

    async def do_within(self, item: Item) -> Any:
        """Return the results of the steps that end within a time limit, one after the other."""
        if self.is_plain:
            return await self.do_gather(item)
        if "counts_from" in item:
            return await self._until_deadline(item)
        values = []
        async with _time_limit(item):
            for each in cut(item):
                values.append(await self.do(each))
        return values

    async def _until_deadline(self, item: Item) -> Any:
        """Give each item a limit with the same end. It counts from this start, or from the first of the attempt."""
        began = asyncio.get_running_loop().time()
        if item["counts_from"] == "attempt":
            began = _BEGAN.setdefault((self.ctx._run.lease.attempt_id, item["name"]), began)
        values = []
        for each in cut(item):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(began + item["timeout"]):
                    values.append(await self.do(each))
        return values

    async def do_group(self, item: Item) -> Any:
        if self.is_plain:
            return await self.do_gather(item)
        async with asyncio.TaskGroup() as group:
            branches = [group.create_task(self.do(each)) for each in cut(item)]
        return [each.result() for each in branches]

    async def do_poll(self, item: Item) -> Any:
        """Race one wait or call against a tick, in several rounds. It goes on from round to round."""
        (inner,) = cut(item)
        for number in range(3 * (not self.is_plain)):
            label, value = await self.ctx.first(
                f"{item['name']}.{number}", done=self.do(inner), tick=item["timeout"]
            )
            if label == "done":
                return [number, value]
        return [3, await self.do(inner)]

    async def do_outlast(self, item: Item) -> Any:
        """Let the first item go on past a time limit, and do the second one meanwhile if it is late."""
        if self.is_plain:
            return await self.do_gather(item)
        slow, meanwhile = item["items"]
        branch = self._start(slow)
        try:
            done, _ = await asyncio.wait([branch], timeout=item["timeout"])
            return [None if done else await self._beside(slow, meanwhile), await branch]
        finally:
            if branch.cancel():
                self.note("cuts")

    async def do_background(self, item: Item) -> Any:
        """Do the first item for as long as the second one takes."""
        if self.is_plain:
            return await self.do_gather(item)
        branch = self._start(cut(item)[0])
        try:
            return [await self.do(item["items"][1])]
        finally:
            if branch.done() and not branch.cancelled() and branch.exception():
                self.note("drops_a_failure")
            branch.cancel()

    async def do_pool(self, item: Item) -> Any:
        """Return the results that each of two consumers of a queue has got."""
        if self.is_plain:
            return await self.do_gather(item)
        queue = asyncio.Queue()
        for each in cut(item):
            queue.put_nowait(each)

        async def consume() -> list[Any]:
            return [await self.do(queue.get_nowait()) for _ in iter(queue.empty, True)]

        async with asyncio.TaskGroup() as group:
            consumers = [group.create_task(consume()) for _ in range(2)]
        return [each.result() for each in consumers]
