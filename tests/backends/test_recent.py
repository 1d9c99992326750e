"""Answers that take long are given again for a while."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric.backends import recent
from flowfabric.backends.recent import Recent
from flowfabric.contract.errors import Unavailable


@pytest.fixture
def fresh_counts() -> None:
    """Leave the cache as it is in the product."""


class Slow:
    """Counts how often it is asked; an answer takes as long as it is told, on the loop's clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.asked = 0
        self.takes_s = 0.0
        self.now_s = 1_000.0
        self.error: Exception | None = None
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: self.now_s)

    async def __call__(self, command: str) -> str:
        self.asked += 1
        number = self.asked
        await asyncio.sleep(0)
        self.now_s += self.takes_s
        if self.error is not None:
            raise self.error
        return f"{command} {number}"


async def test_what_is_quick_is_always_done(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody hears anything old of a store that answers at once."""
    slow = Slow(monkeypatch)
    ask = Recent(slow)
    assert [await ask("a"), await ask("a")] == ["a 1", "a 2"]


async def test_what_takes_long_is_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is done once for all who ask at the same time, again after a while, and never given when it is too old."""
    slow = Slow(monkeypatch)
    slow.takes_s = 0.4
    ask = Recent(slow)
    assert await asyncio.gather(ask("a"), ask("a"), ask("b")) == ["a 1", "a 1", "b 2"]
    slow.now_s += 1
    assert await ask("a") == "a 1"
    assert slow.asked == 2
    slow.now_s += 10 * slow.takes_s
    assert await ask("a") == "a 1"  # and a newer one is found out
    for _ in range(5):
        await asyncio.sleep(0)
    assert await ask("a") == "a 3"
    slow.now_s += recent.KEPT_S
    assert await ask("a") == "a 4"


async def test_errors_are_not_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever waits hears of them, and the next one asks anew."""
    slow = Slow(monkeypatch)
    slow.takes_s, slow.error = 1.0, Unavailable("away")
    ask = Recent(slow)
    with pytest.raises(Unavailable):
        await ask("a")
    slow.error = None
    assert await ask("a") == "a 2"
