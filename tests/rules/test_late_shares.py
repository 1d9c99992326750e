"""Decisions about a lease reach the book late or twice. A running task keeps its shares, and none is left over."""

from __future__ import annotations

from functools import partial
from itertools import pairwise, permutations

import pytest
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.limit import Limit, Waiter, need_of
from flowfabric.contract.states import DELAYED, BlockingReason
from flowfabric.rules import admission, limit as rules, limit_lines
from flowfabric.rules.admission import Release
from tests.rules.test_limit_lines import Run, Town

QUOTA = need_of("quota", "a")
STOPS_WITHIN_MS = 30_000


@pytest.fixture
def town() -> Town:
    """Its first quota has one slot."""
    town = Town(0)
    limit = Limit(concept="quota", name="a", created_at_ms=0, max_running=1)
    town.decide(lambda book: book.define(QUOTA.limit, limit))
    return town


def is_full(town: Town) -> bool:
    return town.decide(lambda book: book.standing(QUOTA.standing).running) == 1


def revoke(town: Town, run: Run, until_ms: int = 0) -> None:
    release = Release(run.id, run.epoch, runs_until_ms=until_ms or town.now_ms + STOPS_WITHIN_MS)
    town.decide(lambda book: admission.release(book, release))


@pytest.mark.parametrize("name", ["admit", "readmit", "release", "revoke", "check", "mark_dead", "leave"])
def test_a_former_lease_does_not_touch_the_next(town: Town, name: str) -> None:
    town.claim(run := Run(1, ["a"]))
    former, at_ms, seen = town.request(run), town.now_ms, town.decide(lambda book: book.holder(run.id))
    late = {
        "admit": partial(admission.admit, run=former),
        "readmit": partial(admission.readmit, run=former, seen=None, leased_at_ms=at_ms),
        "release": lambda book: admission.release(book, Release(run.id, 1)),
        "revoke": lambda book: admission.release(book, Release(run.id, 1, runs_until_ms=at_ms + 9)),
        "check": partial(admission.release_lost, checked=[seen], leases={run.id: (1, at_ms + 9)}),
        "mark_dead": partial(admission.release_worker, worker_instance="w", dead_at_ms=at_ms),
        "leave": partial(admission.release_called, execution_ids=[run.id]),
    }[name]
    town.end(run)
    town.now_ms += 1
    town.claim(run)
    before = town.book.documents
    town.decide(late)
    assert is_full(town)
    assert town.book.documents == before


@pytest.mark.parametrize("is_admitted", [True, False])
@pytest.mark.parametrize("copies", [1, 2])
def test_a_revoked_lease_is_not_admitted(town: Town, is_admitted: bool, copies: int) -> None:
    """A task that has begun keeps its slot while it may still run. A second revocation does not extend that."""
    run = Run(1, ["a"])
    if is_admitted:
        town.claim(run)
    run.epoch, stopped_at_ms = 1, town.now_ms + STOPS_WITHIN_MS
    for _ in range(copies):
        revoke(town, run, stopped_at_ms)
        town.now_ms += 1_000
    assert town.decide(partial(admission.admit, run=town.request(run))) == admission.Denial()
    assert is_full(town) == is_admitted
    town.now_ms = stopped_at_ms
    town.claim(run)
    assert run.state == "running"


@pytest.mark.parametrize("after_ms", [0, STOPS_WITHIN_MS - 1, STOPS_WITHIN_MS])
def test_a_check_of_holders_spares_a_task_that_was_revoked_meanwhile(town: Town, after_ms: int) -> None:
    town.claim(run := Run(1, ["a"]))
    seen = town.decide(lambda book: book.holder(run.id))
    revoke(town, run)
    town.now_ms += after_ms
    town.decide(partial(admission.release_lost, checked=[seen], leases={}))
    assert is_full(town) == (after_ms < STOPS_WITHIN_MS)


@pytest.mark.parametrize(
    "order", [*permutations(["check", "stale check", "revoke", "next lease"])], ids=" ".join
)
def test_a_renewed_lease_keeps_its_slot_in_any_order_of_decisions(town: Town, order: tuple[str, ...]) -> None:
    """The revoke is committed just as the holder is due for a check; its release reaches the book later."""
    town.claim(run := Run(1, ["a"]))
    seen = town.decide(lambda book: book.holder(run.id))
    town.now_ms = seen.check_at_ms
    until_ms = town.now_ms + STOPS_WITHIN_MS
    again = partial(admission.admit, run=replace(town.request(run), lease_epoch=2, is_restarted=True))
    check = partial(admission.release_lost, checked=[seen], leases={})
    decisions = {
        "check": check,
        "stale check": partial(check, leases={run.id: (1, town.now_ms + 9)}),
        "revoke": lambda book: admission.release(book, Release(run.id, 1, runs_until_ms=until_ms)),
        "next lease": again,
    }
    for name in order:
        assert (town.decide(decisions[name]) is not None) == (name == "next lease")
    for town.now_ms in (until_ms - 1, until_ms):
        town.decide(check)
        assert is_full(town) == (town.now_ms < until_ms)


def test_a_slot_comes_back_if_its_release_never_does(town: Town) -> None:
    town.claim(run := Run(1, ["a"]))
    for is_kept in (True, False):
        seen = town.decide(lambda book: book.holder(run.id))
        town.now_ms = seen.check_at_ms
        town.decide(partial(admission.release_lost, checked=[seen], leases={}))
        assert is_full(town) == is_kept


@pytest.mark.parametrize("then", ["revoked", "stopped", "nothing"])
def test_a_next_lease_that_overtakes_a_revocation_waits_for_the_task(town: Town, then: str) -> None:
    town.claim(run := Run(1, ["a"]))
    ends_at_ms = town.decide(lambda book: book.holder(run.id)).check_at_ms
    again = partial(admission.admit, run=replace(town.request(run), lease_epoch=2, is_restarted=True))
    assert town.decide(again).again_at_ms is not None
    if then == "revoked":
        revoke(town, run)
    elif then == "stopped":
        town.decide(lambda book: admission.release(book, Release(run.id, 1)))
    assert (town.decide(again) is None) == (then == "stopped")
    town.now_ms = ends_at_ms
    assert town.decide(again) is None and is_full(town)


def test_a_revocation_frees_the_slot_of_an_earlier_lease(town: Town) -> None:
    """That lease's release was lost, and the revoked one was never admitted."""
    town.claim(run := Run(1, ["a"]))
    run.epoch += 1
    revoke(town, run)
    assert not is_full(town)
    assert town.decide(partial(admission.admit, run=town.request(run))) == admission.Denial()


def test_a_long_line_is_called_in_order_and_leaves_nothing(town: Town) -> None:
    runs = town.runs = [Run(number, ["a"]) for number in range(1, 2 * limits.LINE_PIECE + 4)]
    for run in runs:
        town.claim(run)
    for run, following in pairwise(runs):
        town.end(run)
        town.wake()
        assert following.state == "eligible"
        town.claim(following)
    assert not [key for key in town.book.documents if key[0] is DocumentKind.LINE]


def test_a_run_that_a_budget_has_called_passes_its_gate(town: Town) -> None:
    """Its own reservation has taken the last room."""
    need, run, estimate = need_of("budget", "b"), Run(1, []), {"tokens": 10}
    budget = Limit(concept="budget", name="b", created_at_ms=0, hard=estimate)
    waiter = Waiter(run.id, town.now_ms + 1, estimate=estimate)
    town.decide(lambda book: book.define(need.limit, budget))
    town.decide(lambda book: limit_lines.join(book, need.standing, limit_lines.name_of(0, estimate), waiter))
    standing = town.decide(lambda book: book.standing(need.standing))
    assert standing.reserved == estimate
    assert rules.room(budget, standing, town.now_ms).for_how_many(estimate) == 1


def test_a_late_call_does_not_cut_another_delay_short(town: Town) -> None:
    """The run has left its line, and now waits for a retry."""
    state = DELAYED[BlockingReason.WAITING_FOR_DELAY, town.book.record.state.attempt_state]
    delayed = replace(town.book, record=replace(town.book.record, state=state, not_before_ms=town.now_ms + 9))
    calls = (limit_lines.Call(Waiter(Run(1, []).id, town.now_ms + each)) for each in (8, 9))
    assert [limit_lines.wake(delayed, call, town.now_ms).record is not None for call in calls] == [
        False,
        True,
    ]
