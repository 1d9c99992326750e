"""Places in line: what share of a lane each key gets, and how long who has little waits."""

from __future__ import annotations

import heapq
import random
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import pytest
from hypothesis import given, strategies as st

from flowfabric.contract import limits
from flowfabric.contract.fairness import step_ms
from flowfabric.rules import fairness

START_MS: Final = 1_760_000_000_000
TICK_MS: Final = 10
"""One execution is claimed so often."""


class Work(NamedTuple):
    """One execution that comes."""

    at_ms: int
    key: str
    weight: float = 1.0


class Claimed(NamedTuple):
    """One that was claimed."""

    at_ms: int
    key: str
    waited_ms: int


class Line:
    """What a store remembers of a lane at one priority."""

    def __init__(self) -> None:
        self.waiting: list[tuple[int, int, Work]] = []
        self.last: dict[str, int] = {}
        self.front_ms: int | None = None
        self._number = 0

    def add(self, work: Work, now_ms: int) -> int:
        """Give it its place."""
        if not self.waiting:
            self.last.clear()
            placed = fairness.begin(now_ms)
        else:
            placed = fairness.place(
                step_ms(work.weight),
                head_ms=self.waiting[0][0],
                front_ms=self.front_ms,
                last_ms=self.last.get(work.key),
                now_ms=now_ms,
            )
        self.last[work.key], self.front_ms = placed.at_ms, placed.front_ms
        self._number += 1
        heapq.heappush(self.waiting, (placed.at_ms, self._number, work))
        return placed.at_ms


def run(works: Sequence[Work], until_ms: int) -> list[Claimed]:
    """Let work come, and claim the best every tick."""
    line, claimed = Line(), list[Claimed]()
    coming = sorted(works, key=lambda work: work.at_ms)
    next_one = 0
    for at_ms in range(0, until_ms, TICK_MS):
        while next_one < len(coming) and coming[next_one].at_ms <= at_ms:
            line.add(coming[next_one], START_MS + at_ms)
            next_one += 1
        if line.waiting:
            work = heapq.heappop(line.waiting)[2]
            claimed.append(Claimed(at_ms, work.key, at_ms - work.at_ms))
    return claimed


@pytest.mark.parametrize("seed", range(2))
def test_small_keys_hardly_wait_beside_a_flood(seed: int) -> None:
    """One key submits 100,000, another 5,000, a hundred others a little now and then, and 100 a second are claimed.

    The little waits for hundredths of a second, and the two that have much share what is left in equal parts.
    """
    chosen = random.Random(seed)
    works = [Work(0, "flood")] * 100_000 + [Work(1_000, "middle")] * 5_000
    works += [Work(chosen.randrange(2_000, 59_000), f"small {chosen.randrange(100)}") for _ in range(300)]
    claimed = run(works, 60_000)
    waits = sorted(each.waited_ms for each in claimed if each.key.startswith("small"))
    assert len(waits) == 300
    assert waits[len(waits) * 99 // 100] <= 40
    shares = Counter(each.key for each in claimed if each.at_ms >= 1_000)
    assert shares["middle"] / (shares["middle"] + shares["flood"]) == pytest.approx(0.5, abs=0.01)


@given(weights=st.lists(st.floats(0.1, 10), min_size=2, max_size=5), seed=st.integers(0, 99))
def test_shares_follow_weights(weights: list[float], seed: int) -> None:
    """Keys that all have enough waiting get what their weights say, in whatever order their work came."""
    works = [Work(0, str(number), weight) for number, weight in enumerate(weights) for _ in range(500)]
    random.Random(seed).shuffle(works)
    shares = Counter(each.key for each in run(works, 400 * TICK_MS))
    for number, weight in enumerate(weights):
        # Any of the others may have been first.
        assert shares[str(number)] == pytest.approx(400 * weight / sum(weights), abs=len(weights))


def test_newcomers_do_not_overtake_each_other() -> None:
    """As many keys come as can be claimed, for ever, and each waits no longer than those that were there take."""
    works = [Work(0, "flood")] * 1_000 + [Work(10, f"early {number}") for number in range(20)]
    works += [Work(20 + number * TICK_MS, f"late {number}") for number in range(2_000)]
    claimed = run(works, 1_500 * TICK_MS)
    assert sum(each.key.startswith("early") for each in claimed) == 20
    assert max(each.waited_ms for each in claimed if each.key != "flood") <= 25 * TICK_MS


@given(
    steps=st.lists(
        st.tuples(st.sampled_from("abcd"), st.sampled_from([0.01, 1, 100]), st.sampled_from([0, 0, 1, 3])),
        max_size=200,
    )
)
def test_places_of_a_key_are_in_the_order_of_its_work(steps: list[tuple[str, float, int]]) -> None:
    """Nobody overtakes work of the same key, and no place is out of bounds."""
    line, places = Line(), defaultdict[str, list[int]](list)
    for now_ms, (key, weight, claims) in enumerate(steps, START_MS):
        places[key].append(line.add(Work(0, key, weight), now_ms))
        for _ in range(min(claims, len(line.waiting))):
            heapq.heappop(line.waiting)
        if not line.waiting:
            places.clear()
        for found in places.values():
            assert all(one < other for one, other in pairwise(found))
            assert found[-1] <= now_ms + limits.FAIRNESS_AHEAD_MAX_MS


def test_hidden_work_is_stood_behind() -> None:
    """While more urgent work hides the best place, what is remembered of the line counts."""
    placed = fairness.place(10_000, head_ms=None, front_ms=START_MS, last_ms=None, now_ms=START_MS + 5)
    assert placed == fairness.Placement(START_MS + 1, START_MS + 1)
    placed = fairness.place(10_000, head_ms=None, front_ms=None, last_ms=None, now_ms=START_MS)
    assert placed.at_ms == START_MS + 1
