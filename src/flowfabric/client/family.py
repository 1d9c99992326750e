"""The output of a run and of all runs that it has called, live and as one stream.

The stream of each of them is followed by itself.
"""

from __future__ import annotations

import asyncio
import heapq
import re
from collections.abc import AsyncGenerator, Callable, Container, Iterable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, aclosing, nullcontext, suppress
from typing import Final, Generic, Protocol, TypeVar

import msgspec

from flowfabric.contract import ids, limits
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import ExecutionNotFound, InvalidOffset
from flowfabric.contract.execution import ExecutionReadState
from flowfabric.contract.flow import FlowListMembers, MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import pages
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.contract.step import UNDOER
from flowfabric.contract.transient import suppress_refusal
from flowfabric.deadlines import within

LOOK_EVERY_S: Final = 0.5
"""Time between two listings of the called runs."""
SOON_S: Final = 0.05
"""Pause before a stream is opened again that ended while its run goes on."""
LIVE_MAX: Final = 32
"""Streams of called runs that are followed at the same time."""
WAITING_MAX: Final = 100
"""Frames that are read ahead."""
SEVERAL: Final = 16
"""A cursor with the positions of more runs leaves out the ended ones."""
MANY: Final = 64
"""Positions in one cursor."""
TURN_S: Final = 10.0
"""Time in which all streams get a turn, unless that makes a turn shorter than `TURN_MIN_S`."""
TURN_MIN_S: Final = 1.0
_ALONE: Final = re.compile(r"\d{1,10}:\d{1,20}-\d{1,20}", re.ASCII)
_ENTRY: Final = re.compile(rf"[0-9a-f]{{12}}={_ALONE.pattern}", re.ASCII)
MAP: Final = "map:"
"""How the name of a map begins, before that of its task."""


class Relative(msgspec.Struct, frozen=True):
    """A run or one of its calls, as a listing found it. A rerun makes it unequal."""

    execution_id: ExecutionId
    name: str = ""
    """By which names it was called, as `order / pay`; empty for the run itself."""
    completed_at_ms: int | None = None
    attempt_index: int | None = None


class FrameOrder(Protocol):
    """The fields that order frames."""

    @property
    def cursor(self) -> str:
        """Where it is in its run."""
        ...

    @property
    def at_ms(self) -> int:
        """When it was written."""
        ...


FrameT = TypeVar("FrameT", bound=FrameOrder)
ReadFrames = Callable[[Relative, str | None, bool], AsyncGenerator[FrameT]]
"""Yields the frames of one run after a cursor, and those that are yet to come if it is to follow."""


class _Cursor:
    """How far all streams have been read: to their ends, if those came before an instant, and up to which frames.

    A reader that goes on here gets every frame. Two kinds of runs come again from their beginning: an ended one that
    was left out and rerun since, and some of very many that write at the same time.
    """

    def __init__(self, text: str | None, root: ExecutionId) -> None:
        self._latest: dict[str, str] = {}
        """By run, where to go on; the one that has written last is the last."""
        self._ended_ms: int = 0
        self._root: str = _short(root)
        self._is_alone: bool = text is None or _ALONE.fullmatch(text) is not None
        """Only the run itself has written."""
        if text is None:
            return
        ended, *latest = ["0", f"{self._root}={text}"] if self._is_alone else text.split("~")
        if not (
            ended.isascii()
            and ended.isdecimal()
            and len(ended) < 20
            and all(_ENTRY.fullmatch(each) for each in latest)
        ):
            raise InvalidOffset(cursor=ids.clip(text))
        self._ended_ms = int(ended)
        self._latest = dict(each.split("=") for each in latest)

    def after(self, relative: Relative) -> str | None:
        """Return where to go on in a stream."""
        return self._latest.get(_short(relative.execution_id))

    def was_read(self, relative: Relative) -> bool:
        """Say whether a stream has been read to its end."""
        ended_ms = relative.completed_at_ms
        return ended_ms is not None and ended_ms < self._ended_ms and self.after(relative) is None

    def pass_by(self, execution_id: ExecutionId, cursor: str) -> None:
        """Note a frame that has been read."""
        own = _short(execution_id)
        self._latest.pop(own, None)
        self._latest[own] = cursor
        self._is_alone &= own == self._root

    def shorten(self, relatives: Iterable[Relative], read: Container[Relative], listed_at_ms: int) -> None:
        """Leave out runs that have ended, if it is long; `read` have been read to their ends.

        A run that is listed as live, or not at all, may have ended at any time since the listing began.
        """
        if len(self._latest) <= SEVERAL:
            return
        ended = [(each.completed_at_ms, each) for each in relatives if each.completed_at_ms is not None]
        left = (at_ms for at_ms, run in ended if run not in read)
        last_ms = max((at_ms for at_ms, _ in ended), default=0)
        self._ended_ms = max(self._ended_ms, min(last_ms, listed_at_ms, *left))
        for at_ms, run in ended:
            if at_ms < self._ended_ms:
                self._latest.pop(_short(run.execution_id), None)
        for run in list(self._latest)[:-MANY]:
            del self._latest[run]

    def __str__(self) -> str:
        if self._is_alone:
            return self._latest[self._root]
        return "~".join((str(self._ended_ms), *(f"{run}={at}" for run, at in self._latest.items())))


def place_in(cursor: str, execution_id: ExecutionId) -> str:
    """Return the cursor of a frame inside its own run, from that over all."""
    mark = f"~{_short(execution_id)}="
    return cursor.partition(mark)[2].partition("~")[0] if mark in cursor else cursor


def _short(execution_id: ExecutionId) -> str:
    return execution_id[-12:]


class Family(Generic[FrameT]):
    """A run with everything that it has called, as its frames are read."""

    def __init__(
        self, stores: Stores, execution_id: ExecutionId, read: ReadFrames[FrameT], *, is_alone: bool = False
    ) -> None:
        """Prepare to read; `is_alone` leaves out what it has called."""
        self._stores: Stores = stores
        self._is_alone: bool = is_alone
        self._root: Relative = Relative(execution_id)
        self._read: ReadFrames[FrameT] = read
        self._readers: dict[ExecutionId, asyncio.Task[None]] = {}
        self._places: dict[ExecutionId, str | None] = {}
        """Up to which frame they have been read."""
        self._relatives: Sequence[Relative] = ()
        """The latest listing."""
        self._listed_at_ms: int = 0
        """When it began."""
        self._finished: dict[Relative, list[Relative]] = {}
        """Listings of calls that have ended with everything below them."""
        self._read_whole: set[Relative] = set()
        """Ended runs whose streams have been read to the end."""
        self._slots: asyncio.Semaphore = asyncio.Semaphore(LIVE_MAX)
        self._passed_whole: set[Relative] = set()
        """Runs whose last frame has been yielded to the caller."""
        self._found: asyncio.Queue[tuple[Relative, FrameT | None] | None] = asyncio.Queue(WAITING_MAX)
        """Frames, and none for the end of a stream."""

    async def frames(
        self, start: str | None, *, follow: bool
    ) -> AsyncGenerator[tuple[Relative, FrameT, str]]:
        """Yield the run that wrote a frame, the frame, and the cursor after it.

        Refuses: `invalid_offset`, `execution_not_found`.
        """
        cursor = _Cursor(start, self._root.execution_id)
        looking = asyncio.create_task(self._look(cursor, follow=follow))
        try:
            while (found := await self._found.get()) is not None:
                relative, frame = found
                if frame is None:
                    self._passed_whole.add(relative)
                    continue
                cursor.shorten(self._relatives, self._passed_whole, self._listed_at_ms)
                cursor.pass_by(relative.execution_id, frame.cursor)
                yield relative, frame, str(cursor)
            await looking  # it may have failed
        finally:
            tasks = (looking, *self._readers.values())
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _look(self, cursor: _Cursor, *, follow: bool) -> None:
        """Read everything, and say when that is done."""
        try:
            await self._read_all(cursor, follow=follow)
        except Exception:
            await self._found.put(None)
            raise
        await self._found.put(None)

    async def _read_all(self, cursor: _Cursor, *, follow: bool) -> None:
        """Read the frames so far in the order of their writing; then follow each run until the first has ended."""
        await self._list_all()
        self._read_whole.update(filter(cursor.was_read, self._relatives))
        self._passed_whole |= self._read_whole
        await self._catch_up(cursor)
        if not follow:
            return
        while await self._follow_for_a_while(cursor):
            await self._list_all()
        for reader in self._readers.values():  # submitted tasks may go on by themselves
            reader.cancel()
        await asyncio.gather(*self._readers.values(), return_exceptions=True)
        self._finished.clear()
        await self._list_all()
        await self._catch_up(cursor)

    async def _catch_up(self, cursor: _Cursor) -> None:
        """Pass on the frames written so far, the earliest first."""
        relatives = [each for each in self._relatives if each not in self._read_whole]
        heads: list[tuple[int, int, FrameT]] = []
        streams: list[AsyncGenerator[FrameT]] = []

        async def advance(number: int) -> None:
            with self._until_removed(relatives[number]):
                async for frame in streams[number]:
                    heapq.heappush(heads, (frame.at_ms, number, frame))
                    return
            await self._end(relatives[number])

        async with AsyncExitStack() as stack:
            for relative in relatives:
                after = self._places.setdefault(relative.execution_id, cursor.after(relative))
                streams.append(await stack.enter_async_context(aclosing(self._read(relative, after, False))))
            for start in range(0, len(streams), LIVE_MAX):
                several = range(start, min(start + LIVE_MAX, len(streams)))
                # All have to end before an error is raised: a stream that is being read cannot be closed.
                for error in await asyncio.gather(*map(advance, several), return_exceptions=True):
                    if error is not None:
                        raise error
            while heads:
                _, number, frame = heapq.heappop(heads)
                await self._found.put((relatives[number], frame))
                self._places[relatives[number].execution_id] = frame.cursor
                await advance(number)

    async def _follow_for_a_while(self, cursor: _Cursor) -> bool:
        """Follow the listed runs until the next listing; False at the end. A stream that cannot be read ends all."""
        unread = [each for each in self._relatives if each not in self._read_whole]
        for relative in unread:
            run = relative.execution_id
            may_write = relative is self._root or relative.attempt_index is not None
            if run not in self._readers and (may_write or len(unread) <= LIVE_MAX):
                self._places.setdefault(run, cursor.after(relative))
                self._readers[run] = asyncio.create_task(self._follow(relative))
        root = self._readers[self._root.execution_id]
        await asyncio.wait({root}, timeout=LOOK_EVERY_S * (1 + len(self._relatives) / limits.FLOW_PAGE_MAX))
        for run in [run for run, reader in self._readers.items() if reader.done()]:
            self._readers.pop(run).result()
        command = ExecutionReadState(execution_id=self._root.execution_id)
        if (await self._stores.execution.read_state(command)).public_state in TERMINAL_STATES:
            return False
        if root.done():
            await asyncio.sleep(SOON_S)
        return True

    async def _follow(self, relative: Relative) -> None:
        """Follow a stream to its end. Called runs take turns, and the wait for a turn is no part of it."""
        while True:
            async with nullcontext() if relative is self._root else self._slots:
                turn_s = max(TURN_MIN_S, TURN_S * min(1, LIVE_MAX / len(self._readers)))
                with suppress(TimeoutError):
                    async with within(None if relative is self._root else turn_s):
                        await self._read_on(relative)
                    break
        await self._end(relative)

    async def _end(self, relative: Relative) -> None:
        """Note the end of a stream. A run that was listed as live is read once more: it may have been rerun."""
        if relative.completed_at_ms is not None:
            await self._found.put((relative, None))
            self._read_whole.add(relative)

    async def _read_on(self, relative: Relative) -> None:
        """Pass on a run's frames after the last one read, until its stream ends."""
        run = relative.execution_id
        async with aclosing(self._read(relative, self._places[run], True)) as frames:
            with self._until_removed(relative):
                async for frame in frames:
                    await self._found.put((relative, frame))
                    self._places[run] = frame.cursor

    def _until_removed(self, relative: Relative) -> AbstractContextManager[None]:
        """End the stream of a called run quietly when retention removes that run."""
        return nullcontext() if relative is self._root else suppress(ExecutionNotFound)

    async def _list_all(self) -> None:
        at_ms = await self._stores.now_ms()
        self._relatives, self._listed_at_ms = await self._list(self._root), at_ms

    async def _list(self, above: Relative) -> list[Relative]:
        """List a run and its calls at any depth, without undoings."""
        found = [above]
        if self._is_alone or above in self._finished:
            return self._finished.get(above, found)
        command = FlowListMembers(flow_id=above.execution_id, limit=limits.FLOW_PAGE_MAX)
        with suppress_refusal():  # it has called nothing, or this client may not list its calls
            async for page in pages(self._stores.flow.list_members, command):
                for member in page.members:
                    info, name = member.execution, _name(above.name, member)
                    below = Relative(
                        info.execution_id, name, info.completed_at_ms, info.current_attempt_index
                    )
                    if member.name != UNDOER and member.child_count:
                        found += await self._list(below)
                    elif member.name != UNDOER and info.lane != FLOW_LANE:
                        found.append(below)
        if all(each.completed_at_ms is not None for each in found):
            self._finished[above] = found
        return found


def _name(above: str, member: MemberInfo) -> str:
    """Return by which names something was called; a part of a map has its number."""
    caller, _, last = above.rpartition(" / ")
    if last.startswith(MAP):
        name = f"{last.removeprefix(MAP)}[{member.name}]"
        return f"{caller} / {name}" if caller else name
    return f"{above} / {member.name}" if above else member.name
