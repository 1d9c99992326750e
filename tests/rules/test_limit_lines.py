"""Random runs that wait in line for limits: each slot in use has a holder, and each run keeps its own."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from flowfabric.contract import ids
from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.execution import ExecutionCreate, Loaded
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.limit import KindQuota, Waiter, need_of
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import LaneState
from flowfabric.rules import admission, execution, limit as rules, limit_lines
from flowfabric.rules.admission import Admit, Release
from flowfabric.rules.auditing import audit
from flowfabric.rules.limit_book import Book

SEEDS = 25
QUOTAS = ("a", "b")
EVERYTHING = {(kind, None) for kind in DocumentKind}


class Run:
    """One run: eligible, delayed or running."""

    def __init__(self, number: int, names: list[str]) -> None:
        self.id = ExecutionId(f"{{fp:1}}:00000000-0000-4000-8000-{number:012}")
        self.needs = tuple(need_of("quota", name) for name in names)
        self.state = "eligible"
        self.until_ms = 0
        self.epoch = 0


class Town:
    """Two limits, and the runs that need one or both of them."""

    def __init__(self, seed: int) -> None:
        self.dice = random.Random(seed)
        self.now_ms = 1_000_000
        created = execution.create(
            ExecutionCreate(kind=ids.Kind("k")),
            execution_id=ExecutionId("{fp:1}:00000000-0000-4000-8000-000000000000"),
            defaults=None,
            lane_state=LaneState.ACTIVE,
            retention_default_ms=1_000,
            now_ms=self.now_ms,
        )
        assert created.definition is not None
        assert created.record is not None
        self.book = Loaded(created.definition, created.record)
        self.runs = [Run(at, self.dice.sample(QUOTAS, self.dice.randint(1, 2))) for at in range(1, 9)]
        self.calls: list[tuple[limit_lines.Call, ...]] = []
        for name in QUOTAS:
            quota = KindQuota(
                max_running=self.dice.choice((None, 1, 3)),
                max_starts=self.dice.randint(1, 4),
                window_ms=6_400,
            )
            limit = rules.limit_from(name, quota, self.now_ms)
            self.decide(lambda book, limit=limit: book.define(need_of("quota", limit.name).limit, limit))

    def decide(self, rule: Callable[[Book], Any]) -> Any:
        """Decide in the book, and look whether it is right."""
        book = Book(self.book, self.now_ms, EVERYTHING)
        answer = rule(book)
        calls, _ = limit_lines.call_up(book)
        assert list(audit(book)) == []
        decision = book.decision()
        kept = {key: data for key, data in self.book.documents.items() if key not in decision.drop}
        self.book = replace(self.book, documents=kept | dict(decision.put))
        if calls:
            self.calls.append(calls)
        return answer

    def request(self, run: Run) -> Admit:
        """Return the admission of a run's latest lease."""
        return Admit(
            execution_id=run.id,
            lease_epoch=run.epoch,
            kind="k",
            creator="",
            worker_instance="w",
            expires_at_ms=self.now_ms + 10**9,
            needs=run.needs,
            gates=frozenset(),
            payload=Payload(b"", ""),
            priority=0,
            is_new=True,
            quota=None,
            estimate={},
        )

    def claim(self, run: Run) -> None:
        """Lease a run, and have it wait in line where its limits have no room."""
        run.epoch += 1
        ask = self.request(run)
        denial = self.decide(lambda book: admission.admit(book, ask))
        run.state = "running" if denial is None else "delayed"
        if denial is not None:
            run.until_ms = denial.again_at_ms
            waiter = Waiter(run.id, run.until_ms)
            self.decide(lambda book: limit_lines.join(book, denial.line, ask.line, waiter))

    def end(self, run: Run) -> None:
        """End a lease: its run still has all that it was let in with, and is to run again."""
        run.state = "eligible"
        shares = self.decide(lambda book: book.holder(run.id)).shares
        assert {*shares} == {need.standing for need in run.needs}
        self.decide(lambda book: admission.release(book, Release(run.id, run.epoch)))
        left = self.decide(lambda book: book.holder(run.id))
        assert left is None or all(share.is_called for share in left.shares.values())

    def wake(self) -> None:
        """Have those look who were called together."""
        calls = self.calls.pop(0)
        found = [self._wakes(call) for call in calls]
        if gone := limit_lines.find_leavers(calls, found):
            self.decide(lambda book: admission.release_called(book, gone))

    def _wakes(self, call: limit_lines.Call) -> bool:
        run = next(run for run in self.runs if run.id == call.waiter.execution_id)
        if run.state != "delayed" or run.until_ms != call.waiter.until_ms:
            return False
        run.until_ms = call.at_ms
        run.state = "delayed" if call.at_ms > self.now_ms else "eligible"
        return True

    def act(self) -> None:
        """Do something that may happen at any time."""
        self.now_ms += self.dice.choice((0, 1, 1_000, 7_000))
        run = self.dice.choice(self.runs)
        if self.calls and self.dice.random() < 0.5:
            self.wake()
        elif run.state == "eligible":
            self.claim(run)
        elif run.state == "running":
            self.end(run)
        elif self.dice.random() < 0.3:
            run.state = "eligible"  # as when its instant has come, or a person starts it


@pytest.mark.parametrize("start", range(0, 4 * SEEDS, SEEDS))
def test_random_lines(start: int) -> None:
    """However often a run looks by itself and joins its line again, it has one slot, and keeps it while it runs."""
    for seed in range(start, start + SEEDS):
        town = Town(seed)
        try:
            for _ in range(120):
                town.act()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
