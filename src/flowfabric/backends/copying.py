"""Copying a store into another one, of whatever kind, run by run, while it is in use.

A copy can be repeated: only runs that differ are written, and old finished runs are compared by their stamps alone, so
the last time is short. What must stay true: the original is only read; a run is whole in the copy before its record
there equals the original's; work that only the copy has is never overwritten.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

import msgspec
from msgspec.structs import replace

from flowfabric.backends.deciding import Decider, DecisionRequest
from flowfabric.backends.pending_changes import HOLDS_MS
from flowfabric.backends.reading.attempt import Load as LoadAttempts
from flowfabric.backends.reading.execution import Executions
from flowfabric.backends.reading.lease import Leases
from flowfabric.backends.reading.stream import Streams
from flowfabric.contract import limits
from flowfabric.contract.attempt import AttemptRecord
from flowfabric.contract.backend import Backend, CopyReport
from flowfabric.contract.documents import DocumentKey, DocumentKind, Wanted
from flowfabric.contract.errors import ExecutionNotFound, Misuse, TaskNotFound
from flowfabric.contract.execution import ExecutionDefinition, ExecutionList, ExecutionRecord, Loaded
from flowfabric.contract.ids import (
    DEFAULT_LANE,
    AttemptId,
    ExecutionId,
    Kind,
    Namespace,
    WorkerId,
    WorkerInstance,
)
from flowfabric.contract.lane import LaneList, LaneSetState
from flowfabric.contract.paging import pages
from flowfabric.contract.payloads import Payload
from flowfabric.contract.policies import KindDefaults
from flowfabric.contract.states import LaneState, LifecyclePhase
from flowfabric.contract.stream import Frame, StreamRecord, StreamTail
from flowfabric.contract.worker import TaskRead, WorkerMarkDead, WorkerRegister, WorkerStore
from flowfabric.rules.decision import Decision, Rule

if TYPE_CHECKING:
    from flowfabric.backends.fsck import Shelves, StoreMaintenance

AT_ONCE: Final = 100
"""Runs that are compared at the same time."""
WHOLE_AT_ONCE: Final = 20
"""Runs that are read with everything beside them."""
BYTES_AT_ONCE: Final = 8 * 1024 * 1024
"""Bytes of inputs or documents that are written together."""
PASSES_MAX: Final = 3
KEYS_AT_ONCE: Final = 500
RECENT_MS: Final = 2 * HOLDS_MS
"""Two changes can have one stamp if both were decided in one millisecond. The second is written within this time."""
UNFINISHED_MS: Final = 0
"""When a run was last changed, as its copy says until it is whole."""
_OWN: Final = "flowfabric:"
"""How queues begin whose runs keep something for others."""
_COPIER: Final = "flowfabric-copy"
_EVERYTHING: Final = tuple((kind, None) for kind in DocumentKind)

Stamp = tuple[int, int, int | None]
"""A finished run's time of last change, length of history, and end of retention."""


class KeptKey(msgspec.Struct, frozen=True, kw_only=True):
    """An idempotency key, which may outlive its run."""

    namespace: str = ""
    key: str = ""
    """Empty when the store has only its hash."""
    hashed: str = ""
    execution_id: ExecutionId
    digest: str
    expires_at_ms: int


class Receiver(Protocol):
    """The reads and writes of a copy that each store implements itself."""

    def kept_keys(self) -> AsyncIterator[Sequence[KeptKey]]:
        """Yield the keys that outlive their runs, and maybe others."""
        ...

    async def stamps(self, runs: Sequence[ExecutionId]) -> Mapping[str, Stamp]:
        """Return the stamps of the runs that are finished and settled, by uuid."""
        ...

    async def keep_keys(self, found: Sequence[KeptKey]) -> int:
        """Write keys whose runs may be gone; return how many cannot be written."""
        ...

    async def place(self, runs: Sequence[tuple[Loaded, Payload]]) -> None:
        """Write runs that are not there, in this order, with their inputs; their index entries are written later."""
        ...

    async def write_frames(
        self, run: ExecutionId, attempt_index: int, stream: StreamRecord, frames: Sequence[Frame]
    ) -> None:
        """Write how far an attempt's stream goes, and these of its frames."""
        ...

    async def drop_frames(self, run: ExecutionId, attempt_index: int) -> None:
        """Remove an attempt's frames."""
        ...


class Loads(NamedTuple):
    """The loaders of a run's parts."""

    executions: Executions
    attempts: LoadAttempts
    leases: Leases
    streams: Streams


class Side(NamedTuple):
    """One of the two stores."""

    decided: Decider
    shelves: Shelves
    loads: Loads
    receiver: Receiver

    async def load(self, run: ExecutionId, *, documents: bool = False) -> Loaded | None:
        """Return a run with everything that is beside it, or its records alone; None when it is not there."""
        try:
            if documents:
                return await self._settle(run, _read_only, _EVERYTHING)
            return await self.loads.executions.load(run)
        except ExecutionNotFound:
            return None

    async def load_superseded(self, run: ExecutionId, attempt_id: AttemptId) -> AttemptRecord | None:
        """Return a superseded attempt with what it remembers of its reports."""
        decision: Decision[Loaded] = await self.decided.ledger.settle(
            DecisionRequest(run, attempt_id, _read_only)
        )
        return decision.reply.former if decision.reply is not None else None

    async def write(self, run: ExecutionId, before: ExecutionRecord, decision: Decision[Any]) -> None:
        """Write copied parts beside a run that is as before; its record stays, unless there is a new one."""

        def rule(loaded: Loaded, _: int) -> Decision[Any]:
            if loaded.record.last_mutation_at_ms != before.last_mutation_at_ms:
                raise Misuse(
                    f"something else has written run {run} in the store to copy to",
                    next="let any other copy end, and run this command again",
                )
            return replace(decision, record=decision.record or loaded.record)

        await self._settle(run, rule, _EVERYTHING)

    async def _settle(self, run: ExecutionId, rule: Rule, wants: tuple[Wanted, ...]) -> Any:
        """Apply a rule without its follow-ups: those have been copied, or will be."""
        return (await self.decided.ledger.settle(DecisionRequest(run, None, rule, (), wants))).reply


def key_until_ms(definition: ExecutionDefinition) -> int:
    """Return until when an idempotency key stands for its run, whatever becomes of that."""
    window_ms = definition.policy.dedup_window_ms
    return definition.created_at_ms + (window_ms if window_ms is not None else limits.DEDUP_WINDOW_DEFAULT_MS)


class Copying:
    """Copies one store into another."""

    def __init__(
        self, original: Side, copy: Side, *, progress: Callable[[int, int], None] | None = None
    ) -> None:
        self._original = original
        self._copy = copy
        self._progress = progress
        self._tasks: Final[set[tuple[Namespace, Kind]]] = set()
        """The tasks whose defaults this call has copied."""
        self._recent_from_ms = 0
        """Runs that changed since then are compared whole: an earlier call may have read them between two changes."""

    async def run(self) -> CopyReport:
        """Copy the runs that differ, until comparing everything finds nothing more, or the store is in use.

        Raises: Misuse when the copy has work of its own.
        """
        async for page in self._copy.shelves.runs():
            finished = await self._copy.receiver.stamps(page)
            await self._check_fit([run for run in page if run[-36:] not in finished])
        newest = (await self._copy.decided.stores["execution"].list(ExecutionList(limit=1))).executions
        self._recent_from_ms = newest[0].created_at_ms - RECENT_MS if newest else 0
        runs, written = await self._pass()
        changed = written
        for _ in range(PASSES_MAX - 1):
            if changed == 0:
                break
            runs, changed = await self._pass()
        return CopyReport(runs=runs, written=written, changed=changed)

    async def _check_fit(self, runs: Sequence[ExecutionId]) -> None:
        """Refuse a copy if one of these runs is unfinished there and missing in the original.

        It may have ended in the original and been removed since the last call. The copy would then run it again.
        """
        for some in _some(runs):
            for run, original in zip(
                some, await asyncio.gather(*map(self._original.load, some)), strict=True
            ):
                found = await self._copy.load(run) if original is None else None
                if found is not None and not _has_ended(found.record):
                    raise Misuse(
                        f"the store to copy to has work of its own, or the original has removed run {run} since the "
                        "last copy: it is unfinished there, and only there",
                        next="name an empty store; with a short `keep`, stop the old store's workers before you copy",
                    )

    async def _pass(self) -> tuple[int, int]:
        """Compare every run, and write those that differ; return how many there are of both."""
        total = await self._original.shelves.count()
        runs = written = 0
        async for page in self._original.shelves.oldest_first():
            unsure = await self._unsure(page)
            for start in range(0, len(unsure), AT_ONCE):
                written += await self._carry(unsure[start : start + AT_ONCE])
            runs += len(page)
            if self._progress is not None:
                self._progress(min(runs, total - 1), total)
        if self._progress is not None:
            self._progress(max(runs, total), max(runs, total))
        return runs, written

    async def _unsure(self, runs: Sequence[ExecutionId]) -> list[ExecutionId]:
        """Leave out the runs whose stamps show that their copies are current."""
        stamps, copied = await asyncio.gather(
            *(side.receiver.stamps(runs) for side in (self._original, self._copy))
        )
        current = {
            uuid
            for uuid, stamp in stamps.items()
            # Runs that are kept for good hold the documents of limits and schedules, which change under one stamp.
            if copied.get(uuid) == stamp
            and stamp[0] < self._recent_from_ms
            and stamp[2] != limits.TIMESTAMP_MAX_MS
        }
        return [run for run in runs if run[-36:] not in current]

    async def _carry(self, chunk: Sequence[ExecutionId]) -> int:
        """Write the runs of a chunk that differ; return how many."""
        originals = await asyncio.gather(*map(self._original.load, chunk))
        there = {each.definition.execution_id: each for each in originals if each is not None}
        # Before their runs: a later call may skip all of these.
        for task in {
            (each.definition.namespace, each.definition.kind) for each in there.values()
        } - self._tasks:
            await _copy_task(self._original.decided.stores["worker"], self._copy.decided, *task)
            self._tasks.add(task)
        copies = dict(zip(there, await asyncio.gather(*map(self._copy.load, there)), strict=True))
        wanted: list[ExecutionId] = []
        for runs in _some(tuple(there)):
            differ = await asyncio.gather(*(self._differs(there[run], copies[run]) for run in runs))
            wanted += [run for run, is_other in zip(runs, differ, strict=True) if is_other]
        for runs in _some(wanted):
            await self._write(runs, copies)
        return len(wanted)

    async def _write(
        self, wanted: Sequence[ExecutionId], copies: Mapping[ExecutionId, Loaded | None]
    ) -> None:
        """Write some runs, whose copies are these."""
        found = await asyncio.gather(*(self._original.load(run, documents=True) for run in wanted))
        whole = {each.definition.execution_id: each for each in found if each is not None}
        placed = await self._place([each for run, each in whole.items() if copies[run] is None])
        # An interrupted call may have left them without index entries.
        begun = [run for run in whole if not _is_whole(copies[run])]
        if begun:
            await self._copy.shelves.reindex(begun)
        await asyncio.gather(*(self._finish(each, placed.get(run)) for run, each in whole.items()))

    async def _differs(self, original: Loaded, copy: Loaded | None) -> bool:
        run = original.definition.execution_id
        if copy is not None and copy.definition.created_at_ms != original.definition.created_at_ms:
            raise Misuse(
                f"the store to copy to has another run with the id {run}: it was used again since the last copy",
                next="name an empty store",
            )
        if copy is None or not _is_whole(copy):
            return True
        if _plain(original.record) != _plain(copy.record):
            if copy.record.last_mutation_at_ms > original.record.last_mutation_at_ms:
                raise _in_use(run)
            return True
        if _is_settled(original):
            return False
        attempt = original.record.attempt

        async def beside(side: Side) -> tuple[Any, Any]:
            found = await side.load(run, documents=True)
            stream = await side.loads.streams.load_stream(run, attempt.attempt_index) if attempt else None
            return found.documents if found is not None else None, stream

        found, copied = await asyncio.gather(beside(self._original), beside(self._copy))
        return found != copied

    async def _place(self, new: Sequence[Loaded]) -> dict[ExecutionId, Loaded]:
        """Write new runs in their order, and return them as they are now."""
        placed: dict[ExecutionId, Loaded] = {}
        together: list[tuple[Loaded, Payload]] = []
        size = 0
        for loaded in new:
            run = loaded.definition.execution_id
            try:
                _, payload = await self._original.loads.executions.load_input(run)
            except ExecutionNotFound:  # retention has removed it
                continue
            if together and size + len(payload.data) > BYTES_AT_ONCE:
                await self._copy.receiver.place(together)
                together, size = [], 0
            placed[run] = Loaded(loaded.definition, _bare(loaded.record))
            together.append((placed[run], payload))
            size += len(payload.data)
        if together:
            await self._copy.receiver.place(together)
        return placed

    async def _finish(self, original: Loaded, copy: Loaded | None) -> None:
        """Write the parts of a run that its copy lacks, and its record last."""
        run = original.definition.execution_id
        copy = copy or await self._copy.load(run, documents=True)
        if copy is None:  # retention has removed it
            return
        record, before = original.record, copy.record
        loads = self._original.loads
        await self._finish_streams(run, record)
        for attempt_id in await self._missing_attempts(run, copy, record):
            former = await self._original.load_superseded(run, attempt_id)
            await self._copy.write(run, before, Decision(superseded=former))
        drop = tuple(key for key in copy.documents if key not in original.documents)
        put = {key: data for key, data in original.documents.items() if copy.documents.get(key) != data}
        *most, last = _pieces(put)
        for piece in most:
            await self._copy.write(run, before, Decision(put=piece))
        result = (await loads.executions.load_result(run))[1] if record.has_result else None
        missing = record.history_count - before.history_count
        events = await loads.leases.load_history(run, 0, 2 * limits.HISTORY_KEPT) if missing > 0 else ()
        whole = Decision[None](
            record=record,
            events=tuple(replace(event, event_id=None) for event in events[-missing:]),
            result=result,
            clear_result=before.has_result,
            put=last,
            drop=drop,
        )
        await self._copy.write(run, before, whole)

    async def _missing_attempts(
        self, run: ExecutionId, copy: Loaded, record: ExecutionRecord
    ) -> list[AttemptId]:
        """Name the superseded attempts that the copy may lack. An interrupted call may have written some of them."""
        start = max(0, copy.record.total_attempt_count - 1) if _is_whole(copy) else 0
        count = record.total_attempt_count - 1 - start
        if count <= 0:
            return []
        found, _ = await self._original.loads.attempts(run, start, count, None)
        return [each.attempt_id for each in found]

    async def _finish_streams(self, run: ExecutionId, record: ExecutionRecord) -> None:
        for index in range(record.total_attempt_count):
            stream, copied = await asyncio.gather(
                *(side.loads.streams.load_stream(run, index) for side in (self._original, self._copy))
            )
            if stream is None or stream == copied:
                continue
            receiver = self._copy.receiver
            if copied is not None:
                await receiver.drop_frames(run, index)
            unfinished = replace(stream, last_sequence=-1)
            async for frames in self._frames(run, index, stream):
                await receiver.write_frames(run, index, unfinished, frames)
            await receiver.write_frames(run, index, stream, ())

    async def _frames(
        self, run: ExecutionId, index: int, stream: StreamRecord
    ) -> AsyncIterator[Sequence[Frame]]:
        """Yield the frames up to where the stream went."""
        after: str | None = None
        while True:
            asked = StreamTail(execution_id=run, attempt_index=index, after=after, limit=limits.PAGE_MAX)
            page = await self._original.decided.stores["stream"].tail(asked)
            frames = [each for each in page.frames if each.sequence <= stream.last_sequence]
            if frames:
                yield frames
            if len(frames) < len(page.frames) or not page.frames:
                return
            after = page.next_cursor


async def copy_store(
    original: Backend, copy: Backend, progress: Callable[[int, int], None] | None = None
) -> CopyReport:
    """Copy a store: its runs with their relations, its queues, and its published tasks.

    Raises: Misuse when the copy has work of its own.
    """
    sides = [cast("StoreMaintenance", each.maintenance).side for each in (original, copy)]
    copied = await Copying(*sides, progress=progress).run()
    await _copy_lanes(original, copy)
    lost = 0
    async for page in sides[0].receiver.kept_keys():
        lost += await sides[1].receiver.keep_keys(page)
    return replace(copied, keys_lost=lost)


async def _copy_lanes(original: Backend, copy: Backend) -> None:
    async for page in pages(original.lane.list, LaneList()):
        for lane in page.lanes:
            if lane.changed_at_ms != lane.created_at_ms or lane.state is not LaneState.ACTIVE:
                await copy.lane.set_state(LaneSetState(lane=lane.lane, state=lane.state))


async def _copy_task(original: WorkerStore, copy: Decider, namespace: Namespace, kind: Kind) -> None:
    """Publish a task's defaults in the copy, so that they apply before a worker has started there."""
    try:
        known = await original.read_task(TaskRead(namespace=namespace, kind=kind))
    except TaskNotFound:
        return
    defaults = KindDefaults(**msgspec.structs.asdict(known))
    # The wrapper would write the task's limits, and the copy would have work of its own. They come with their book.
    await copy.unwrapped["worker.register"](
        WorkerRegister(
            worker_id=WorkerId(_COPIER),
            worker_instance=WorkerInstance(_COPIER),
            namespace=namespace,
            lanes=(DEFAULT_LANE,),
            defaults=(defaults,),
        )
    )
    await copy.unwrapped["worker.mark_dead"](
        WorkerMarkDead(worker_instance=WorkerInstance(_COPIER), namespace=namespace)
    )


def _read_only(loaded: Loaded, _: int) -> Decision[Loaded]:
    return Decision(reply=loaded)


def _bare(record: ExecutionRecord) -> ExecutionRecord:
    """Return a record without the parts that are not written yet."""
    return replace(
        record,
        last_mutation_at_ms=UNFINISHED_MS,
        has_result=False,
        history_count=max(0, record.history_count - limits.HISTORY_KEPT),
    )


def _plain(record: ExecutionRecord) -> ExecutionRecord:
    """Return a record without its remembered answers, whose form differs between stores."""
    attempt = record.attempt
    return replace(record, attempt=replace(attempt, answered=()) if attempt is not None else None)


def _is_whole(copy: Loaded | None) -> bool:
    return copy is not None and copy.record.last_mutation_at_ms != UNFINISHED_MS


def _has_ended(record: ExecutionRecord) -> bool:
    return record.state.lifecycle_phase is LifecyclePhase.TERMINAL


def _is_settled(loaded: Loaded) -> bool:
    """Say whether nothing is written beside a run any more without its record saying so."""
    record = loaded.record
    return (
        _has_ended(record)
        and not record.is_related
        and record.settle_at_ms is None
        and not loaded.definition.lane.startswith(_OWN)
    )


def _some(runs: Sequence[ExecutionId]) -> Iterator[Sequence[ExecutionId]]:
    """Yield as many runs at a time as may be held with everything beside them."""
    return (runs[start : start + WHOLE_AT_ONCE] for start in range(0, len(runs), WHOLE_AT_ONCE))


def _pieces(documents: Mapping[DocumentKey, bytes]) -> Iterator[dict[DocumentKey, bytes]]:
    """Yield documents in pieces that can be written together, at least one piece."""
    piece: dict[DocumentKey, bytes] = {}
    size = 0
    for key, data in documents.items():
        if piece and size + len(data) > BYTES_AT_ONCE:
            yield piece
            piece, size = {}, 0
        piece[key] = data
        size += len(data)
    yield piece


def _in_use(run: ExecutionId) -> Misuse:
    return Misuse(
        f"the store to copy to has work of its own: run {run} is newer there",
        next="name an empty store; what was done in this one would be lost",
    )
