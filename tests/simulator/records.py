"""The simulated store as Valkey and Postgres decide: read a run, and write it later if it is unchanged.

The product's `SharedLedger` runs on these records, so other processes and faults come between its loads and commits.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any

from flowfabric.backends.pending_changes import Change, CommitResult, LoadedRuns
from flowfabric.backends.sqlite import ledger, rows
from flowfabric.backends.sqlite.apply import apply
from flowfabric.rules.decision import Decision
from tests.simulator.loop import now, pause

LOCK_S = 2.0
"""As on Valkey, a lock only keeps out commits, and ends by itself."""


class Records:
    def __init__(self, store: Any, writer: Any) -> None:
        self._store, self._writer = store, writer

    async def load(self, execution_ids: Sequence[Any], attempt_ids: Any, wants: Any) -> LoadedRuns:
        """Now and then in two parts: neither store reads several runs in one snapshot."""
        if len(execution_ids) > 1 and self._store.random.random() < 0.2:
            half = len(execution_ids) // 2
            first = await self.load(execution_ids[:half], attempt_ids, wants)
            return first.merge_load(execution_ids[half:], await self.load(execution_ids[half:], (), wants))

        def read(transaction: Any) -> LoadedRuns:
            found = ledger._load(transaction, execution_ids, tuple(wants))
            own = found.get(execution_ids[0])
            formers = {each: own and rows.load_former(transaction, own.seq, each) for each in attempt_ids}
            return LoadedRuns(
                now_ms=transaction.now_ms,
                loaded={run: row.loaded for run, row in found.items()},
                versions={run: self._version_of(row) for run, row in found.items()},
                formers={each: former for each, former in formers.items() if former},
            )

        return await self._writer.write(read)

    async def commit(self, changes: Sequence[Change], valid_until_ms: int) -> CommitResult:
        if all(change.after is None for change in changes):
            return CommitResult(is_done=True)

        counted: dict[int, int] = {}

        def write(transaction: Any) -> CommitResult:
            self._store.commits.subtract(counted)  # if its transaction was rolled back, it runs again
            counted.clear()
            runs = [change.before.definition.execution_id for change in changes]
            found = [rows.find(transaction, run) for run in runs]
            is_same = [row and self._version_of(row) for row in found] == [each.version for each in changes]
            if not is_same or transaction.now_ms > valid_until_ms or any(map(self._is_locked, runs)):
                return CommitResult(is_done=False)
            step = (
                1 + self._store.version
            )  # as on Valkey, no later commit repeats one that a failover has lost
            counted.update({row.seq: step for row, each in zip(found, changes, strict=True) if each.after})
            self._store.commits.update(counted)
            written = [self._write(transaction, *pair) for pair in zip(found, changes, strict=True)]
            return CommitResult(True, self._version_of(written[0]) if len(written) == 1 else None)

        return await self._writer.write(write)

    async def ask_places(self, wanted: Sequence[Any]) -> list[int]:
        """SQLite replaces these when it writes the runs."""
        return [self._writer.now_ms()] * len(wanted)

    @contextlib.asynccontextmanager
    async def lock(self, execution_ids: Sequence[Any]) -> AsyncIterator[Records]:
        holder, locks = Records(self._store, self._writer), self._store.locks
        while any(map(holder._is_locked, execution_ids)):
            await pause(0.01)
        locks |= dict.fromkeys(execution_ids, (holder, now() + LOCK_S))
        try:
            yield holder
        finally:
            for run in [run for run, (owner, _) in locks.items() if owner is holder]:
                del locks[run]

    def _is_locked(self, run: str) -> bool:
        holder, until = self._store.locks.get(run, (self, 0))
        return holder is not self and now() < until

    def _version_of(self, row: rows.Row) -> tuple[Any, ...]:
        """Native operations change the record; a commit may change documents alone."""
        return row.seq, row.loaded.record, self._store.commits[row.seq]

    def _write(self, transaction: Any, row: rows.Row, change: Change) -> rows.Row:
        if change.after is None:
            return row
        # Their native operations never go back before a run's last change; SQLite has one such instant for all.
        transaction.now_ms = max(transaction.now_ms, change.after.last_mutation_at_ms)
        (superseded,) = change.superseded or [None]
        decision = Decision(
            record=change.after,
            superseded=superseded,
            events=tuple(change.events),
            result=change.result,
            clear_result=change.clear_result,
            put=change.put,
            drop=tuple(change.drop),
        )
        return apply(transaction, row, decision)
