"""Admitting runs to their limits: many at once, and after an attempt whose task may have run on."""

from __future__ import annotations

import random

from msgspec.structs import replace

from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.limit import Limit, need_of
from flowfabric.contract.payloads import Payload
from flowfabric.rules import admission
from flowfabric.rules.admission import Admit
from flowfabric.rules.limit_book import Book
from tests.rules.test_limit_lines import EVERYTHING, Town

QUOTA, BUDGET = need_of("quota", "q"), need_of("budget", "b")


def _run(dice: random.Random) -> Admit:
    return Admit(
        execution_id=ExecutionId(f"{{fp:1}}:00000000-0000-4000-8000-{dice.randrange(200):012}"),
        lease_epoch=1,
        kind="k",
        creator="",
        worker_instance="w",
        expires_at_ms=10**9,
        needs=dice.choice(((QUOTA,), (BUDGET,), (QUOTA, BUDGET))),
        gates=frozenset((QUOTA.gate, BUDGET.gate)),
        payload=Payload(b"", ""),
        priority=0,
        is_new=dice.random() < 0.7,
        quota=None,
        estimate=dice.choice(({}, {"tokens": 1}, {"tokens": 3, "other": 1})),
    )


def test_at_once_is_one_by_one() -> None:
    """At once, runs are admitted only if each would be, with the same documents; otherwise nothing changes."""
    empty, outcomes = Town(0).book, set[bool]()
    for seed in range(500):
        dice = random.Random(seed)
        quota = Limit(concept="quota", name="q", created_at_ms=0, counts_runs=dice.random() < 0.5)
        quota = replace(quota, max_running=dice.randint(1, 9), max_starts=dice.choice((None, 2, 5)))
        budget = Limit(concept="budget", name="b", created_at_ms=0, hard={"tokens": dice.randint(1, 15)})
        at_once, one_by_one = books = [Book(empty, 1_000_000, EVERYTHING) for _ in range(2)]
        earlier = _run(dice)
        for book in books:
            book.define(QUOTA.limit, quota)
            book.define(BUDGET.limit, budget)
            admission.admit(book, earlier)
        runs = [
            replace(alike, execution_id=_run(dice).execution_id)
            for alike in (_run(dice), _run(dice))
            for _ in range(dice.randint(1, 4))
        ]
        is_admitted = admission.admit_all(at_once, runs)
        outcomes.add(is_admitted)
        if is_admitted:
            assert [admission.admit(one_by_one, run) for run in runs] == [None] * len(runs), seed
        assert at_once.decision() == one_by_one.decision(), seed
    assert outcomes == {False, True}


def test_a_refused_reservation_does_not_keep_an_ended_task_running() -> None:
    """The reservation is remembered for an hour. The time that its former task had to stop is over."""
    book = Book(Town(0).book, 1_000_000, EVERYTHING)
    budget = Limit(concept="budget", name="b", created_at_ms=0, hard={"tokens": 10})
    run = replace(_run(random.Random(0)), needs=(BUDGET,), estimate={"tokens": 1})
    book.define(BUDGET.limit, budget)
    assert admission.admit(book, run) is None
    timed_out = replace(
        book.holder(run.execution_id), wanted={"tokens": 20}, runs_on=True, check_at_ms=book.now_ms
    )
    book.hold(run.execution_id, timed_out)
    assert admission.admit(book, replace(run, lease_epoch=2)).held
    book.define(BUDGET.limit, replace(budget, hard={"tokens": 100}))
    assert admission.admit(book, replace(run, lease_epoch=3)) is None
