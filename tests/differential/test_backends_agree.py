"""Every store answers, refuses and stores the same as SQLite, which runs the rules themselves.

`FLOWFABRIC_STORE_SEEDS=300` tries more seeds.
"""

from __future__ import annotations

import os

import pytest

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.backends.composed.presence import Presence
from flowfabric.contract.ids import PartitionCounts
from tests.conformance.conftest import OTHER_STORES, emptied
from tests.conformance.world import START_MS, World
from tests.differential.player import Player
from tests.differential.reader import Reader
from tests.differential.transcript import Line, Transcript, differences
from tests.simulator import bounds

SEEDS = range(int(os.environ.get("FLOWFABRIC_STORE_SEEDS", "2")))
COMMANDS = 120


async def play(store: str, seed: int, *, takes_turns: bool) -> list[Line]:
    partitions = PartitionCounts(flow=4 if seed % 2 else 1, budget=1, quota=1)
    url = "sqlite:///:memory:" if store == "sqlite" else emptied(store, partitions)
    clock = ManualClock(start_ms=START_MS)
    # New stores differ in their default retention.
    backend = await backends.connect(url, clock=clock, partitions=partitions, retention_ms=86_400_000)
    try:
        transcript = Transcript(World(backend, clock))
        player = Player(transcript, seed, partitions.flow, takes_turns=takes_turns)
        reader = Reader(player)
        # Claims count as heartbeats by the real clock, in code that all stores share.
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(Presence, "notice", lambda *_: None)
            if seed % 5 < 3:
                bounds.lower(("valkey", "postgres", "frames", "readers", "timers"), monkeypatch.setattr)
            for number in range(COMMANDS):
                if number % 10 == 0 and seed % 3:  # stores write changes only while they are followed
                    await reader.follow()
                await player.act()
                await reader.look()
        transcript.note("fsck", {}, (await backend.maintenance.fsck()).findings)
        return transcript.lines
    finally:
        await backend.close()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("store", OTHER_STORES)
async def test_a_seed_is_the_same_everywhere(store: str, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    takes_turns = seed % 4 == 0 and not store.endswith("cluster")  # there, places are known a moment later
    expected, seen = [await play(each, seed, takes_turns=takes_turns) for each in ("sqlite", store)]
    assert expected[-1].reply == {"tuple": []}
    for wanted, found in zip(expected, seen, strict=True):
        assert not [*differences(wanted.reply, found.reply)], wanted[:3]
