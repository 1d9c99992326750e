"""Simulate seeds or recorded failures. The exit status is 1 if a promise was broken. See docs/simulator.md."""

from __future__ import annotations

import argparse
import gc
import importlib
import itertools
import os
import sys
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import msgspec
from msgspec.structs import replace

from flowfabric.contract.command import _checks_of
from flowfabric.contract.operations import OPERATIONS
from tests.simulator import bursts, dense, faults, machine, narrow, planting, real_stores, scenarios
from tests.simulator.shrinking import shrink
from tests.simulator.simulation import Case, Report, simulate

PLANTED_SEEDS_MAX = 100
MODES = {"bursts": bursts.draw, "dense": dense.draw, "narrow": narrow.draw, "tangled": narrow.draw_tangled}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__)
    add = parser.add_argument
    add("files", nargs="*", type=Path, help="recorded failures to play instead of seeds")
    add("--seed", type=int, default=1, help="the first seed")
    add("--seeds", type=int, default=1, help="how many seeds")
    add("--hours", type=float, help="go on until so many busy hours are simulated")
    add("--store", choices=real_stores.STORES, help="start such a server, and simulate in real time")
    add(
        "--fault",
        nargs="+",
        default=[],
        choices=faults.FAULTS,
        metavar="NAME",
        help="add these faults to each scenario, several times",
    )
    add("--bursts", action="store_true", help="draw small scenarios, with faults in quick succession")
    add("--dense", action="store_true", help="draw scenarios with many of the rare parts and setups at once")
    add("--narrow", action="store_true", help="draw many runs of one part, from a few items and operations")
    add("--tangled", action="store_true", help="draw as --narrow, with branches that cancel, join and nest")
    add("--history", type=Path, help="write the history of the last simulation to this file")
    add("--snapshots", metavar="FOLDER", help="save the store there at several times, as MILLISECONDS.db")
    add(
        "--shrink",
        type=int,
        default=300,
        metavar="TRIES",
        help="simulations to spend on shortening a failure",
    )
    add("--failures", type=Path, default=Path("build/simulator"), help="the folder for shortened failures")
    add("--keep-going", action="store_true", help="go on after a failure")
    add("--plant", default="", metavar="FAULT", help="simulate a product that has this planted fault")
    add("--planted", nargs="*", metavar="FAULT", help="check that these planted faults are found, or all")
    return parser.parse_args()


def main() -> int:
    options = parse()
    machine.take_over()
    _order_sets()
    if options.plant and (problem := planting.problem_of(options.plant)):
        raise SystemExit(f"{options.plant} cannot be planted: {problem}")
    for operation in OPERATIONS.values():  # else each simulation would write the checks of commands anew
        _checks_of(operation.command)
    importlib.import_module("anyio._backends._asyncio")  # or import it anew
    gc.disable()  # a dead process must not clean up
    if options.planted is not None:
        return find_planted(options.planted or list(planting.FAULTS))
    busy_s = cpu_s = 0.0
    failures = 0
    with real_stores.started(options.store) if options.store else nullcontext(lambda: None) as empty_store:
        for name, drawn in _cases(options):
            case = replace(drawn, planted=options.plant, url=empty_store(), snapshots=options.snapshots)
            report = run(case, options.history)
            busy_s, cpu_s = busy_s + report.busy_s, cpu_s + report.cpu_s
            print(
                f"{name}: {'FAILED' if report.violations else 'ok'}, {report.runs} runs {report.digest}".rstrip(),
                f"| {busy_s / 3_600:.2f} busy hours in {cpu_s:.0f} s of processor time",
                flush=True,
            )
            if report.violations:
                failures += 1
                explain(case, report, options)
            if (failures and not options.keep_going) or busy_s >= (options.hours or float("inf")) * 3_600:
                break
    return int(failures > 0)


def _cases(options: argparse.Namespace) -> Iterator[tuple[str, Case]]:
    for path in options.files:
        yield path.name, msgspec.json.decode(path.read_bytes(), type=Case)
    count = 0 if options.files else None if options.hours else options.seeds
    draw = next((draw for mode, draw in MODES.items() if getattr(options, mode)), scenarios.draw)
    for seed in map(str, itertools.islice(itertools.count(options.seed), count)):
        added = [event for name in options.fault for event in scenarios.repeat_fault(seed, name)]
        yield f"seed {seed}", Case(seed, [*draw(seed), *added])


def _order_sets() -> None:
    """Give the product's objects one hash. Sets of them are then ordered by their history, and not by addresses."""
    for name, module in tuple(sys.modules.items()):
        if name.startswith(
            ("flowfabric.worker", "flowfabric.backends", "flowfabric.engine", "flowfabric.server")
        ):
            for kind in vars(module).values():
                if type(kind) is type and kind.__module__ == name and kind.__hash__ is object.__hash__:
                    kind.__hash__ = (1).__hash__


def run(case: Case, history_file: Path | None = None) -> Report:
    """Simulate in a process of its own."""
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        try:
            with os.fdopen(writing, "wb") as pipe:
                pipe.write(msgspec.json.encode(simulate(case, history_file)))
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        data = pipe.read()
    os.waitpid(child, 0)
    if not data:
        raise SystemExit(f"the simulation of seed {case.seed} has crashed")
    return msgspec.json.decode(data, type=Report)


def explain(case: Case, report: Report, options: argparse.Namespace) -> None:
    """Print the violations, and the shortest list of events that still has the first one. Record that in a file."""
    counts = Counter(each["check"] for each in report.violations)
    for check, count in counts.items():
        first = next(each for each in report.violations if each["check"] == check)
        print(f"  {count} x {check} {first['run'] or ''}\n    {first['details']}", flush=True)
    if case.url or not options.shrink:
        return
    check = report.violations[0]["check"]

    def fails(events: list[scenarios.Event]) -> bool:
        return any(each["check"] == check for each in run(replace(case, events=events)).violations)

    events = shrink(case.events, fails, options.shrink, report.suspects)
    lines = ",\n".join(f"  {msgspec.json.encode(event).decode()}" for event in events)
    path = options.failures / f"{case.seed}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f'{{"seed": "{case.seed}", "events": [\n{lines}\n]}}\n', encoding="utf-8")
    print(
        f"  seed {case.seed} still fails with {len(events)} of {len(case.events)} events, in {path}:\n{lines}"
    )


def find_planted(names: list[str]) -> int:
    """Look for each planted fault. A seed counts only if it passes without the fault."""
    missed = 0
    for name in names:
        if (problem := planting.problem_of(name)) is not None:
            print(f"{name}: CANNOT BE PLANTED: {problem}", flush=True)
            missed += 1
            continue
        for tries, seed in enumerate(planting.seeds_for(name, PLANTED_SEEDS_MAX), 1):
            case = Case(seed, scenarios.draw(seed))
            if (found := run(replace(case, planted=name)).violations) and not run(case).violations:
                print(f"{name}: found by seed {seed}, try {tries}: {found[0]['check']}", flush=True)
                break
        else:
            print(f"{name}: MISSED by {PLANTED_SEEDS_MAX} seeds", flush=True)
            missed += 1
    return int(missed > 0)
