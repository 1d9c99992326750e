"""Fixed seeds and former failures keep every promise, and the simulator itself works. See docs/simulator.md.

No test depends on a certain history: when the product's timing changes, a seed is another case that must hold.
"""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from flowfabric.worker.replay.rounds import Rounds
from tests.simulator import bursts, loop
from tests.simulator.planting import FAULTS, problem_of
from tests.simulator.shrinking import shrink

ROOT = Path(__file__).parents[2]
FAILURES = sorted(Path(__file__).with_name("failures").glob("*.json"))


def simulate(*arguments: object, status: int = 0) -> str:
    command = [sys.executable, "-m", "tests.simulator", "--shrink", "0", *map(str, arguments)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("part", range(3))
def test_former_failures(part: int) -> None:
    assert simulate(*FAILURES[part::3]).count(": ok") == len(FAILURES[part::3])


@pytest.mark.parametrize("mode", ["--dense", "--narrow", "--tangled"])
def test_a_scenario_of_a_mode(mode: str) -> None:
    assert ": ok" in simulate(mode, "--seed", 1)


def has_threads_and_children(seed: int) -> bool:
    """Whether a burst submits both kinds of tasks to a queue that stays open."""
    events = bursts.draw(str(seed))
    kinds = {each["kind"] for each in events if each["act"] == "submit"}
    return {"threaded", "isolated"} <= kinds and "_queue" not in json.dumps(events)


def test_a_seed_has_one_history(tmp_path: Path) -> None:
    """It is the same byte for byte in another interpreter and after another seed, with threads and children.

    Both seeds are judged, too. `make simulate ARGS="--bursts --seed N"` shortens a failure.
    """
    alone, second = tmp_path / "alone", tmp_path / "second"
    seed = next(filter(has_threads_and_children, itertools.count(2)))
    simulate("--bursts", "--seed", seed, "--history", alone)
    simulate("--bursts", "--seed", seed - 1, "--seeds", 2, "--history", second)
    assert all(word in alone.read_text() for word in ("[fault]", "'kind': 'threaded'", "'kind': 'isolated'"))
    assert alone.read_bytes() == second.read_bytes()


def test_a_failure_is_shortened_and_recorded(tmp_path: Path) -> None:
    """With a planted fault, its two events are printed with their seed, and fail again from their file."""
    step = {"do": "step", "name": "step0", "seconds": 0}
    submit = {"act": "submit", "id": "r0", "t": 2, "namespace": "default", "kind": "simple", "plan": [step]}
    drain = {"act": "operate", "namespace": "default", "t": 1, "ops": [{"op": "drain_queue", "x": 0}]}
    workflow = submit | {"act": "submit_workflow", "id": "r1", "plans": [[step], [], []], "join": "first"}
    case, plant = tmp_path / "case.json", ("--plant", "engine-runs-are-listed")
    case.write_text(json.dumps({"seed": "7", "events": [submit, drain, workflow]}))
    printed = simulate(case, *plant, "--shrink", 40, "--failures", tmp_path, status=1)
    assert "seed 7 still fails with 2 of 3 events" in printed
    shortest = tmp_path / "7.json"
    assert json.loads(shortest.read_text())["events"] == [
        drain,
        workflow | {"plan": [], "plans": [[], [], []]},
    ]
    assert "a list shows a run of the engine" in simulate(shortest, *plant, status=1)


def test_each_planted_fault_fits_the_source() -> None:
    """Otherwise rewrite its entry in `planted.toml`."""
    assert {name: problem for name in FAULTS if (problem := problem_of(name))} == {}


def test_the_loop_knows_the_countdown_of_a_turn() -> None:
    """It goes by the name. After a renaming it would miss a worker that spins beside a scope of AnyIO."""
    assert loop._is_of_turn(SimpleNamespace(callback=Rounds._count_down))


def test_shrinking_ends_where_nothing_more_can_go() -> None:
    events = [{"id": number, "delay": 1, "plan": [{"do": "sleep"}, {"do": "fail"}]} for number in range(40)]

    def fails(fewer: list[dict]) -> bool:
        return {7, 31} <= {event["id"] for event in fewer if {"do": "fail"} in event["plan"]}

    assert shrink(events, fails, 200) == [{"id": number, "plan": [{"do": "fail"}]} for number in (7, 31)]
    assert shrink(events, fails, 0) == events
    assert shrink(events, fails, 1, suspects=[7, 8, 31]) == [events[7], events[8], events[31]]
