"""Measure FlowFabric beside other systems: `python -m bench.peers PEERS_ENVIRONMENT [--rounds N] [--json FILE]`."""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.table import Table

from bench import postgres
from bench.measure import machine
from bench.peers import charts
from bench.peers.cells import drain, idle, killed, running
from bench.peers.entrants import ALL, STORES, System
from bench.servers import best_build
from bench.stores import place

Figures = dict[str, float]

KILLED: Final = 400
WHILE_KILLED: Final = {"PEERS_HOLD_S": "0.1", "PEERS_VISIBLE_S": "10"}
IDLE: Final = {"start": 50, "steps": 9, "signal": 11, "calls": 11}
"""Rows that are measured in an idle system, one sample after the other, and their numbers of samples."""
ROWS: Final = ("drain", *IDLE, "killed")


async def _measure(system: System, row: str, peers: Path, *, quick: bool) -> Figures:
    async with place(system.store, pinned=False) as where:
        with running(system, where, peers, **(WHILE_KILLED if row == "killed" else {})) as found:
            if row == "drain":
                return drain(found, system.drained // (5 if quick else 1))
            if row == "killed":
                return killed(found, KILLED // 4 if quick else KILLED)
            return idle(found, row, 3 if quick else IDLE[row])


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench.peers", description=__doc__)
    parser.add_argument("peers", type=Path, help="a virtual environment that holds requirements/peers.txt")
    parser.add_argument("--rounds", type=int, default=3, help="the row killed is measured once")
    parser.add_argument("--quick", action="store_true", help="one small round, to see that all of them run")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--only", default="", help="rows, systems and stores whose name contains this text")
    parser.add_argument("--json", type=Path, help="write the figures to a file")
    parser.add_argument("--charts", type=Path, help="write pictures into a folder")
    return parser.parse_args()


def main() -> int:
    """Run all rounds and print the tables; 1 when a system could not be measured."""
    options, console = _options(), Console()
    cells: dict[tuple[str, System], list[Figures]] = {
        (row, system): []
        for row in options.rows
        for system in ALL
        if row in system.rows and options.only.lower() in f"{row} {system.name}, {system.store}".lower()
    }
    failures: list[str] = []
    for number in range(1 if options.quick else options.rounds):
        for (row, system), rounds in cells.items():
            if row == "killed" and number:
                continue
            name = f"{row}, {system.name}, {system.store}"
            console.print(f"round {number + 1}: {name}", style="dim")
            try:
                rounds.append(
                    asyncio.run(_measure(system, row, options.peers.absolute(), quick=options.quick))
                )
            except Exception as error:  # a peer may fail in any way
                failures.append(f"{name}: {error}")
    medians: dict[str, dict[System, Figures]] = {}
    for (row, system), rounds in cells.items():
        if rounds:
            figures = {key: statistics.median(each[key] for each in rounds) for key in rounds[0]}
            medians.setdefault(row, {})[system] = figures
    for row, systems in medians.items():
        console.print(_table(row, systems))
    described = machine(best_build()) | postgres.described()
    console.print("; ".join(STORES.values()))
    console.print(", ".join(f"{key} {value}" for key, value in described.items()))
    if options.json:
        listed = [
            {"row": row, "system": system.name, "store": system.store, "rounds": rounds}
            for (row, system), rounds in cells.items()
        ]
        options.json.write_text(
            json.dumps({"machine": described, "cells": listed}, indent=1), encoding="utf-8"
        )
    if options.charts:
        charts.write(medians, options.charts)
    for failure in failures:
        console.print(failure, style="red", markup=False)
    return 1 if failures else 0


def _table(row: str, systems: dict[System, Figures]) -> Table:
    columns = list(next(iter(systems.values())))
    table = Table("system", "store", *(["keeps"] if row == "drain" else []), *columns, title=row)
    for system, figures in systems.items():
        keeps = [system.keeps] if row == "drain" else []
        table.add_row(system.name, system.store, *keeps, *(charts.number(figures[key]) for key in columns))
    return table


if __name__ == "__main__":
    raise SystemExit(main())
