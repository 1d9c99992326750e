"""Executions as the rules decide about them: read with their version, written if that still holds.

The version is the packed record and a counter, which only commits raise: hot functions change the record. The counter
grows by random steps, so a commit that a failover has lost and the next one do not leave the same version.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Collection, Sequence
from itertools import chain
from typing import Any, Final

import msgspec

from flowfabric.backends.pending_changes import Change, CommitResult, LoadedRuns
from flowfabric.backends.valkey.calling import Calls
from flowfabric.backends.valkey.documents import Documents, changes_of
from flowfabric.backends.valkey.encoding import answers_of, encode_change
from flowfabric.backends.valkey.fairness import ask_places
from flowfabric.backends.valkey.keys import Partition, Partitions
from flowfabric.backends.valkey.record import (
    FIELDS,
    MutableFields,
    Static,
    decode,
    superseded_of,
    unpack,
)
from flowfabric.backends.valkey.wire import Command
from flowfabric.chance import CHANCE
from flowfabric.contract import ids
from flowfabric.contract.attempt import AttemptRecord
from flowfabric.contract.documents import DocumentKey, Wanted
from flowfabric.contract.errors import Unavailable
from flowfabric.contract.execution import Loaded
from flowfabric.contract.fairness import Placing
from flowfabric.contract.ids import AttemptId, ExecutionId, execution_uuid

LOCK_MS: Final = 2_000
"""How long a lock lasts whose holder has died."""
_READ: Final = (*FIELDS, "w", "u")
_TRIES: Final = 8
_STEP_BITS: Final = 16


class _Version(msgspec.Struct, frozen=True):
    execution_id: ExecutionId
    packed: bytes
    rid: str
    commits: bytes


class ValkeyRecords:
    """Executions of one store."""

    def __init__(self, calls: Calls, partitions: Partitions, holder: str = "") -> None:
        self._calls = calls
        self._partitions = partitions
        self._holder = holder
        """The holder of the lock on the runs that are written here."""

    async def load(
        self,
        execution_ids: Sequence[ExecutionId],
        attempt_ids: Collection[AttemptId],
        wants: Collection[Wanted],
    ) -> LoadedRuns:
        """Read executions, these documents beside each, and superseded ones of these attempts of the first."""
        partition = self._partitions.of(execution_ids[0])
        keys = [partition.execution(execution_uuid(each)) for each in execution_ids]
        commands: list[Command] = [("HMGET", key, *_READ) for key in keys]
        if wants:
            now_ms, stored, documents = await self._read_with(partition, commands, execution_ids, wants)
        else:
            now_ms, stored = await self._calls.read_now(partition, commands)
            documents = [dict[DocumentKey, bytes]() for _ in keys]
        executions: dict[ExecutionId, Loaded] = {}
        versions: dict[ExecutionId, _Version] = {}
        for execution_id, fields, beside in zip(execution_ids, stored, documents, strict=True):
            loaded = decode(fields[: len(FIELDS)])
            if loaded is None:
                continue
            *_, answers, commits = fields
            latest = loaded.record.attempt
            record = loaded.record
            if latest is not None and answers:
                latest = msgspec.structs.replace(latest, answered=answers_of(execution_id, answers))
                record = msgspec.structs.replace(record, attempt=latest)
            executions[execution_id] = Loaded(loaded.definition, record, documents=beside)
            rid = unpack(fields[1], Static).rid
            versions[execution_id] = _Version(execution_id, fields[0], rid, commits or b"0")
        known = {each.record.attempt.attempt_id for each in executions.values() if each.record.attempt}
        former = {each: await self._former(execution_ids[0], each) for each in set(attempt_ids) - known}
        return LoadedRuns(
            now_ms=now_ms,
            loaded=executions,
            versions=versions,
            formers={each: found for each, found in former.items() if found is not None},
        )

    async def _read_with(
        self,
        partition: Partition,
        commands: Sequence[Command],
        execution_ids: Sequence[ExecutionId],
        wants: Collection[Wanted],
    ) -> tuple[int, list[Any], list[dict[DocumentKey, bytes]]]:
        """Run the commands that read runs, and read the documents that belong to that state.

        Only commits change documents, so `u` must be the same before and after. A commit would notice a torn read; a
        refusal, which writes nothing, would not.
        """
        asked = Documents(wants)
        groups = [asked.commands(partition, each) for each in execution_ids]
        before = [("HGET", command[1], "u") for command in commands]
        beside = [command for group in groups for command in group]
        count, size = len(commands), len(groups[0])
        for _ in range(_TRIES):
            now_ms, found = await self._calls.read_now(partition, [*before, *beside, *commands])
            stored = found[-count:]
            if found[:count] == [fields[-1] for fields in stored]:
                rest = found[count:-count]
                return now_ms, stored, [asked.take(rest[at : at + size]) for at in range(0, len(rest), size)]
        raise Unavailable("others change this run all the time: try again")

    async def _former(self, execution_id: ExecutionId, attempt_id: AttemptId) -> AttemptRecord | None:
        """Load a superseded attempt, which never changes any more."""
        partition = self._partitions.of(execution_id)
        key = partition.execution(execution_uuid(execution_id))
        (index,) = await self._calls.read(partition, [("HGET", key, f"n{attempt_id}")])
        if index is None:
            return None
        names = [f"{letter}{index.decode()}" for letter in "azw"]
        ((attempt, failure, answers),) = await self._calls.read(partition, [("HMGET", key, *names)])
        if attempt is None:  # retention has removed the run meanwhile
            return None
        return msgspec.structs.replace(
            superseded_of(attempt, failure), answered=answers_of(execution_id, answers)
        )

    async def commit(self, changes: Sequence[Change], valid_until_ms: int) -> CommitResult:
        """Write all changes, or none when an execution is not as it was read or that instant has passed."""
        if not changes:
            return CommitResult(is_done=True)
        first: _Version = changes[0].version
        partition = self._partitions.of(first.execution_id)
        if changes[0].after is None and all(change.after is None for change in changes):
            await self._calls.confirm(partition)
            return CommitResult(is_done=True)
        runs: list[str] = []
        queues: list[str] = []
        payloads: list[str] = []
        documents: set[str] = set()
        values: list[str | bytes | int] = []
        for change in changes:
            version: _Version = change.version
            uuid = execution_uuid(version.execution_id)
            runs.append(partition.execution(uuid))
            queues.append(partition.eligible(version.rid))
            if change.after is None:
                values += (version.packed, version.commits, b"", 0, 0)
                continue
            before = unpack(version.packed, MutableFields)
            if change.clear_result and before.result:
                payloads.append(partition.payload(before.result))
            packed, fields = encode_change(change, before, change.after)
            values += (version.packed, version.commits, packed, len(fields), *chain(*fields))
            values.append(len(change.drop) + len(change.put))
            for document in changes_of(change):
                values += document
                documents.add(partition.documents(uuid, document[0]))
        step = 1 + CHANCE.getrandbits(_STEP_BITS)
        done, packed, *heads = await self._calls.call(
            partition,
            "execution_commit",
            (partition.due, partition.own, partition.lost, *runs, *queues, *payloads, *documents),
            valid_until_ms=valid_until_ms,
            holder=self._holder,
            step=step,
            changes=values,
        )
        if heads and self._calls.effects is not None:
            for rid, score in zip(heads[::2], heads[1::2], strict=True):
                await self._calls.effects.head(partition, rid.decode(), score)
        if not packed:
            return CommitResult(is_done=done == 1)
        commits = b"%d" % ((int(first.commits) + step) % 10**12)
        return CommitResult(is_done=True, version=_Version(first.execution_id, packed, first.rid, commits))

    async def ask_places(self, wanted: Sequence[Placing]) -> Sequence[int]:
        """Take places in line, or give them back."""
        return await ask_places(self._calls, wanted)

    @contextlib.asynccontextmanager
    async def lock(self, execution_ids: Sequence[ExecutionId]) -> AsyncGenerator[ValkeyRecords]:
        """Keep others from committing to executions meanwhile."""
        partition = self._partitions.of(execution_ids[0])
        holder = ids.mint_uuid()
        async with contextlib.AsyncExitStack() as stack:
            for execution_id in sorted(execution_ids):
                keys = (partition.execution(execution_uuid(execution_id)),)
                await self._lock(partition, keys, holder)
                stack.push_async_callback(
                    self._calls.call, partition, "execution_lock", keys, holder=holder, ttl_ms=0
                )
            yield ValkeyRecords(self._calls, self._partitions, holder)

    async def _lock(self, partition: Partition, keys: tuple[str], holder: str) -> None:
        while True:
            (mine,) = await self._calls.call(partition, "execution_lock", keys, holder=holder, ttl_ms=LOCK_MS)
            if mine:
                return
            await asyncio.sleep(CHANCE.random() * 0.01)  # sleeps: until it is free
