"""Changing all executions that match, and watching what happens, from a shell."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from flowfabric.backends.composed import COMPOSED
from flowfabric.cli.feed import about
from flowfabric.contract.change import Change, ChangeName, ChangeSignal
from flowfabric.contract.errors import Unavailable
from tests.cli.running import Dev, answer, environment, flowfabric
from tests.commands import UNKNOWN


def test_change_all_that_match(running: Dev) -> None:
    """`cancel`, `replay` and `priority` take filters instead of ids; a dry run only counts."""
    folder = running.folder
    for _ in range(3):
        answer("submit", "many-nobody", "--lane", "many", cwd=folder)
    assert answer("cancel", "--lane", "many", "--dry-run", cwd=folder) == {"matched": 3}
    assert answer("cancel", "--lane", "many", "--namespace", "other", cwd=folder)["changed"] == 0
    assert answer("priority", "7", "--lane", "many", cwd=folder) == {"changed": 3, "refused": {}}
    assert "3 runs changed" in flowfabric("cancel", "--kind", "many-nobody", cwd=folder).stdout
    listed = answer(
        "list", "--lane", "many", "--state", "cancelled", "--state", "failed", "--oldest", cwd=folder
    )
    assert [each["priority"] for each in listed["executions"]] == [7, 7, 7]
    assert answer("replay", "--state", "cancelled", "--lane", "many", cwd=folder)["changed"] == 3
    answer("cancel", "--lane", "many", cwd=folder)


def test_trouble_midway_names_the_changed_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = ("--store", f"sqlite:///{tmp_path}/store.db")
    for _ in range(3):
        answer("submit", "nobody", *store, cwd=tmp_path)
    change_many = COMPOSED["execution.change_many"]

    async def first_page_only(decided, command):
        if command.cursor is not None:
            raise Unavailable("the store is away")
        return await change_many(decided, replace(command, limit=2))

    monkeypatch.setitem(COMPOSED, "execution.change_many", first_page_only)
    ran = flowfabric("cancel", "--task", "nobody", *store, cwd=tmp_path)
    assert "2 runs were changed, then: the store is away (outcome_unknown)" in ran.stderr


@pytest.mark.parametrize("command", [("cancel",), ("priority", "7")])
def test_an_unknown_run_does_not_stop_the_others(running: Dev, command: tuple[str, ...]) -> None:
    run = answer("submit", "others-nobody", "--queue", "others", cwd=running.folder)["execution_id"]
    done = flowfabric(*command, UNKNOWN, run, cwd=running.folder)
    assert done.returncode == 4 and f"{UNKNOWN}:" in done.stderr
    assert "cancelled" in done.stdout or "priority 7, was 0" in done.stdout


@pytest.mark.parametrize("command", [("cancel",), ("rerun",), ("priority", "7")])
def test_options_hold_for_named_runs(running: Dev, command: tuple[str, ...]) -> None:
    """A dry run changes nothing, and neither does a command whose filters exclude the run."""
    folder = running.folder
    run = answer("submit", "named-nobody", "--queue", "named", cwd=folder)["execution_id"]
    if command == ("rerun",):
        answer("cancel", run, cwd=folder)

    def listed() -> object:
        return answer("list", "--queue", "named", cwd=folder)["executions"]

    before = listed()
    assert answer(*command, run, "--dry-run", cwd=folder) == {"matched": 1}
    assert flowfabric(*command, UNKNOWN, "--dry-run", cwd=folder).returncode != 0
    for excluding in (
        "--state=failed",
        "--queue=other",
        "--task=other",
        "--namespace=other",
        "--tag=app.x",
        "--since=2100-01-01",
    ):
        assert answer(*command, run, excluding, cwd=folder) == {"matched": 0}
    assert listed() == before
    assert answer(*command, run, "--queue", "named", cwd=folder)["execution_id"] == run
    assert listed() != before
    answer("cancel", run, cwd=folder)


def test_nothing_is_meant_without_a_filter(running: Dev) -> None:
    """Neither ids nor filters: nothing is changed, and the message says what to give."""
    done = flowfabric("cancel", cwd=running.folder)
    assert done.returncode in (2, 4)
    assert "filter" in done.stderr


@pytest.mark.parametrize(
    "command",
    [
        ("cancel", "--tag", "app.a=2", "--tag", "app.b=1"),
        ("cancel", "--queue", "narrow", "--task", ""),
        ("admin", "execution", "change-many", "--action", "cancel", "--lane", "narrow", "--kind", ""),
    ],
)
def test_no_filter_is_dropped(running: Dev, command: tuple[str, ...]) -> None:
    """The others alone would match a run that is not meant."""
    run = answer("submit", "nobody", "--queue", "narrow", "--tag", "app.b=1", cwd=running.folder)
    assert flowfabric(*command, cwd=running.folder).returncode in (2, 4)
    assert not answer("cancel", run["execution_id"], cwd=running.folder)["already"]


def test_watch(running: Dev) -> None:
    """`watch` prints what happens to executions, a line for each change, until it is ended; texts steer no terminal."""
    with subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "watch", "--kind", "refuse", "--only", "failed"],
        cwd=running.folder, env=environment(), text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as watching:  # fmt: skip
        assert watching.stdout is not None and watching.stderr is not None
        try:
            assert watching.stderr.readline().startswith("watching")
            why = '{"why": "no,\\u001b[2J\\nthank you"}'
            made = flowfabric("submit", "refuse", "-i", why, "--wait", "--json", cwd=running.folder)
            line = watching.stdout.readline()
        finally:
            watching.terminate()
    assert made.returncode == 1
    assert "failed" in line and r"no,\x1b[2J thank you" in line


def test_a_signal_in_the_feed() -> None:
    """Where a signal came in, what it says and who sent it stand in its line."""
    signal = ChangeSignal(
        signal_id="w.1", waitpoint="review", name="approved", source="anna\n\x1b[2J", resumed=True
    )
    change = Change(name=ChangeName.SIGNALLED, at_ms=0, execution_id=UNKNOWN, execution=None, signal=signal)
    assert about(change) == r"review: approved by anna \x1b[2J"
    ended = ChangeSignal(signal_id="w.1", waitpoint="census~0", name="success", source="flow", resumed=True)
    assert about(replace(change, signal=ended)) == "its call census has ended"
