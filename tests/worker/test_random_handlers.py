"""Random handlers on virtual time, with a slow store and killed workers: a choice that was acted on stays.

`older_choices.json.gz` holds histories that commit a7e3bbae wrote. To add those of another version, copy this file and
`random_handlers.py` into its checkout, and run `python -m tests.worker.test_random_handlers FILE` there.
"""

from __future__ import annotations

import asyncio
import gzip
import os
import random
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest

from flowfabric import App, Context
from flowfabric.contract.attempt import AttemptReadLog
from flowfabric.contract.step import StepsStore
from flowfabric.testing import Lab
from flowfabric.worker.history import History, read_history
from flowfabric.worker.history_check import play
from tests.worker.random_handlers import ALL, BY_ASYNCIO, WITH_ANYIO, WITH_DEADLINES, app, choose

SEEDS: Final = int(os.environ.get("FLOWFABRIC_CHOICE_SEEDS", "8"))
ROUNDS: Final = 6
OLDER: Final = Path(__file__).with_name("older_choices.json.gz")
acted: defaultdict[int, set[str]] = defaultdict(set)
ends: list[int] = []


@app.task(retries=100, backoff="1ms", max_lost_processes=100)
async def chooses_and_waits(
    ctx: Context, seed: int, with_first: bool, with_deadlines: bool = False, with_anyio: bool = False
) -> None:
    """Choose, and wait for the test."""
    ways = WITH_DEADLINES if with_deadlines else ALL if with_first else BY_ASYNCIO
    ways = WITH_ANYIO if with_anyio else ways
    await choose(ctx, seed, ROUNDS, lambda number, chosen: acted[number].add(chosen), ways)
    ends.append(seed)
    await ctx.wait_for_signal("end")


@pytest.fixture
def flowfabric_app() -> App:
    return app


async def run_until_it_waits(ff: Lab, seed: int, **options: bool) -> Any:
    """Run one handler; its steps take a random time to be stored, and its worker dies before or after that."""
    acted.clear()
    ends.clear()
    chance, store = random.Random(seed), ff.backend.step.store

    async def delay_or_die() -> None:
        await asyncio.sleep(chance.choice([0, 0.001, 0.01]))  # sleeps: by virtual time
        if chance.random() < 0.04:
            ff._kill_worker()
            raise asyncio.CancelledError

    async def store_badly(command: StepsStore) -> Any:
        await delay_or_die()
        stored = await store(command)
        await delay_or_die()
        return stored

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ff.backend.step, "store", store_badly)
        run = await ff.submit(chooses_and_waits, seed=seed, **options)
        for _ in range(100):
            if ends or await run.state == "failed":
                break
            await ff.advance(minutes=1)
    await ff.advance(minutes=1)
    return run


async def check_last_start(run: Any) -> None:
    """Check that a further start repeats all choices, and that each round has acted on one only."""
    if await run.state != "failed":
        await run.signal("end")
    await run.result()
    assert [len(acted[number]) for number in range(ROUNDS)] == ROUNDS * [1], acted


@pytest.mark.parametrize(
    "seed", sorted({*range(SEEDS), 21, 115})
)  # these two store a step that was cancelled
async def test_choices_stay(ff: Lab, seed: int) -> None:
    """Each round acts on one choice only, a last start repeats all of them, and the log has no warning of a change."""
    run = await run_until_it_waits(ff, seed, with_first=True)
    await check_last_start(run)
    for attempt in await run.attempts():
        command = AttemptReadLog(execution_id=run.id, attempt_index=attempt.attempt_index)
        lines = (await ff.backend.attempt.read_log(command)).lines
        # These handlers do sleep beside calls, and set limits around them.
        assert [line.text for line in lines if "while the run waits for" not in line.text] == []


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("ways", ["with_deadlines", "with_anyio"])
async def test_choices_stay_through_stalls(
    ff: Lab, seed: int, ways: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process stands still before any reading of the clock, also inside of asyncio, and deadlines pass."""
    loop, chance = ff._loop, random.Random(f"{seed} stalls")
    clock, share = loop.time, chance.choice([0, 0.001, 0.01, 0.05])

    def stall() -> float:
        if chance.random() < share:
            loop.move_to(clock() + chance.choice([0.001, 0.01, 0.05, 0.2, 1.5]))
        return clock()

    monkeypatch.setattr(loop, "time", stall)
    await check_last_start(await run_until_it_waits(ff, seed, with_first=True, **{ways: True}))


def test_journals_of_an_earlier_version_give_the_same_choices() -> None:
    """The handler compares each choice with the stored one, and gets to its last wait without a new step."""
    histories = msgspec.json.decode(gzip.decompress(OLDER.read_bytes()), type=list[History])
    names = [step.name for history in histories for step in history.journal.steps]
    assert sum(name.startswith("time passed") for name in names) > 20
    assert sum(name.endswith("given up") for name in names) > 20
    for history in histories:
        acted.clear()
        ends.clear()
        assert play(history, chooses_and_waits).message == "waits for 'end'", history.input
        assert (len(ends), acted) == (1, {})


def write_histories(path: Path, count: int) -> None:
    """Run handlers until they wait, and save their histories."""
    histories: list[History] = []

    async def add(ff: Lab, seed: int) -> None:
        run = await run_until_it_waits(ff, seed, with_first=False)
        histories.append(await read_history(ff.backend, run.id, ff.clock.now_ms()))

    for seed in range(count):
        ff = Lab(app, is_awaited=True)
        ff.run_test(add(ff, seed))
        ff.close()
    path.write_bytes(gzip.compress(msgspec.json.encode(histories), mtime=0))


if __name__ == "__main__":
    write_histories(Path(sys.argv[1]), SEEDS)
