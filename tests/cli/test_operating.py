"""Looking at things and operating them, from a shell."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

from flowfabric.contract.limits import LET_IN_UNTIL_MS
from tests.cli.running import Dev, answer, dev, environment, flowfabric


def test_list_filters_and_pages(running: Dev) -> None:
    """`list` filters by state, kind, lane and tag, and goes on from a cursor."""
    for name in ("one", "two", "three"):
        answer(
            "submit",
            "greet",
            "-i",
            json.dumps({"name": name}),
            "--tag",
            "page.x=1",
            "--wait",
            cwd=running.folder,
        )
    first = answer("list", "--tag", "page.x=1", "--limit", "2", "--state", "completed", cwd=running.folder)
    rest = answer(
        "list", "--tag", "page.x", "--kind", "greet", "--cursor", first["next_cursor"], cwd=running.folder
    )
    everything = answer("list", "--tag", "page.x", "--all", cwd=running.folder)
    assert (len(first["executions"]), len(rest["executions"]), len(everything["executions"])) == (2, 1, 3)
    assert answer("list", "--lane", "nobody", cwd=running.folder)["executions"] == []


def test_output_that_is_no_terminal_is_plain(running: Dev) -> None:
    """In a pipe a listing is aligned text without colours or frames."""
    answer("submit", "greet", "-i", '{"name": "x"}', "--wait", cwd=running.folder)
    done = flowfabric("list", cwd=running.folder)
    header, *rows = done.stdout.splitlines()
    assert header.split() == ["ID", "TASK", "STATE", "QUEUE", "PRIORITY", "ATTEMPTS", "CREATED", "TOOK"]
    assert rows and "\x1b" not in done.stdout


def test_a_narrow_terminal_breaks_no_ids(running: Dev) -> None:
    """A listing that does not fit into a terminal keeps ids and states whole, so that they can be read and copied."""
    made = answer("submit", "greet", "-i", '{"name": "x"}', "--wait", cwd=running.folder)
    ours, theirs = os.openpty()
    try:
        subprocess.run(
            [sys.executable, "-m", "flowfabric", "list", "--limit", "1"], check=True, cwd=running.folder, stdout=theirs,
            env=environment({"COLUMNS": "30", "TERM": "xterm"}), timeout=60,
        )  # fmt: skip
        shown = os.read(ours, 65_536).decode()
    finally:
        os.close(ours)
        os.close(theirs)
    assert made["execution_id"][-36:][:8] in shown
    assert "completed" in shown


def test_describe_says_what_would_help(running: Dev) -> None:
    """`describe` of work that waits says for what, and what would let it run."""
    made = answer("submit", "nobody-does-this", cwd=running.folder)
    shown = flowfabric("describe", made["execution_id"][-36:][:8], cwd=running.folder).stdout
    assert "no live worker runs task nobody-does-this" in shown
    assert "start a worker that runs nobody-does-this" in shown


def test_an_unreleased_run_has_no_start_time(running: Dev) -> None:
    held = ("--kind", "greet", "--delay-until-ms", str(LET_IN_UNTIL_MS))
    made = answer("admin", "execution", "create", *held, cwd=running.folder)
    assert "not released yet" in flowfabric("describe", made["execution_id"], cwd=running.folder).stdout


def test_describe_shows_what_went_in_and_came_out(running: Dev) -> None:
    """`describe` shows input and result, of long ones the outline, and the traceback of a failure.

    What they quote steers no terminal.
    """
    long = {"name": "x" * 5_000, "last": [True] * 1_000}
    (running.folder / "long.json").write_text(json.dumps(long), encoding="utf-8")
    shown: list[str] = []
    for arguments in (
        ("greet", "-i", '{"name": "Zo\u0085"}'),
        ("refuse", "-i", '{"why": "\\u001b[2Jgone"}'),
        ("nobody-does-this", "-i", "@long.json"),
    ):
        wait = () if "@long.json" in arguments else ("--wait",)
        flowfabric("submit", *arguments, "--key", arguments[0], *wait, cwd=running.folder)
        made = answer("submit", *arguments, "--key", arguments[0], cwd=running.folder)
        shown.append(flowfabric("describe", made["execution_id"], cwd=running.folder).stdout)
    done, failed, outlined = shown
    assert 'input       {"name": "Zo\\x85"}' in done and 'result      "greeted Zo\\x85"' in done
    assert "permanent_error: \\x1b[2Jgone" in failed and "traceback   Traceback (most" in failed
    assert "raise PermanentError(why)" in failed
    assert '... 4,900 more","last":[true,true,true,true,true,"... 995 more"]}' in outlined
    assert "read-context --execution-id" in outlined


def test_what_another_namespace_waits_for_names_it(running: Dev) -> None:
    """Workers of one namespace run nothing of another: what helps says which one the worker has to be of."""
    submitted = flowfabric("submit", "greet", "--namespace", "acme", cwd=running.folder)
    shown = flowfabric("describe", submitted.stdout.strip(), cwd=running.folder).stdout
    assert "in queue default of namespace acme" in submitted.stderr
    assert "start a worker that runs greet in queue default with --namespace acme\n" in shown


def test_ambiguous_id_lists_candidates(tmp_path: Path) -> None:
    """A beginning that several ids share is refused with what they are; an unknown one is not found."""
    store = ("--store", "sqlite:///ids.db")
    for number in range(2):
        identity = f"{{fp:{number}}}:ab{number}00000-0000-4000-8000-000000000000"
        done = flowfabric(
            "admin", "execution", "create", "--execution-id", identity, "--kind", "k", *store, cwd=tmp_path,
        )  # fmt: skip
        if number == 0:
            assert done.returncode == 2, "admin does not make a store"
            flowfabric("submit", "k", *store, cwd=tmp_path)
            done = flowfabric(
                "admin", "execution", "create", "--execution-id", identity, "--kind", "k", *store, cwd=tmp_path,
            )  # fmt: skip
        assert done.returncode == 0, done.stderr
    ambiguous = flowfabric("describe", "ab", *store, cwd=tmp_path)
    found = answer("describe", "ab1", *store, cwd=tmp_path)
    unknown = flowfabric("describe", "ffffffffffff", *store, cwd=tmp_path)
    assert (ambiguous.returncode, "ab000000" in ambiguous.stderr, "ab100000" in ambiguous.stderr) == (
        2,
        True,
        True,
    )
    assert found["execution_id"].startswith("{fp:1}:ab1")
    assert (unknown.returncode, "execution_not_found" in unknown.stderr) == (4, True)


def test_lanes_open_and_close(running: Dev) -> None:
    """Pausing a lane holds its work back, draining refuses new work with 4, resuming lets both through."""
    paused = answer("lane", "pause", "gate", "--new", cwd=running.folder)
    held = answer("submit", "greet", "-i", '{"name": "x"}', "--lane", "gate", cwd=running.folder)
    waiting = answer("describe", held["execution_id"], cwd=running.folder)["waiting"]
    drained = answer("lane", "drain", "gate", cwd=running.folder)
    refused = flowfabric("submit", "refuse", "--lane", "gate", cwd=running.folder)
    answer("lane", "resume", "gate", cwd=running.folder)
    states = {lane["lane"]: lane["state"] for lane in answer("lane", "list", cwd=running.folder)["lanes"]}
    assert (paused["state"], waiting["reason"], drained["previous"]) == ("paused", "lane_paused", "paused")
    assert (refused.returncode, "lane_not_accepting" in refused.stderr) == (4, True)
    assert states["gate"] == "active"


def test_workers_are_listed_and_marked_dead(running: Dev) -> None:
    """`workers list` shows who runs what; `workers mark-dead` refuses a stranger and names its neighbour."""
    (worker,) = answer("workers", "list", cwd=running.folder)["workers"]
    instance = worker["worker_instance"]
    stranger = flowfabric("workers", "mark-dead", f"{instance}x", cwd=running.folder)
    assert (worker["alive"], sorted(worker["kinds"])) == (True, ["greet", "refuse", "sleep"])
    assert stranger.returncode == 4
    assert f"there is no worker {instance}x; did you mean {instance}?" in stranger.stderr


def test_backup_and_fsck_while_in_use(running: Dev, tmp_path: Path) -> None:
    """A store in use is checked and copied; the copy is a store of its own with the same executions."""
    answer("submit", "greet", "-i", '{"name": "x"}', "--wait", cwd=running.folder)
    copy = tmp_path / "copy.db"
    checked = answer("admin", "fsck", cwd=running.folder)
    copied = answer("admin", "backup", copy, cwd=running.folder)
    again = flowfabric("admin", "backup", copy, cwd=running.folder)
    within = answer("admin", "fsck", "--store", f"sqlite:///{copy}", cwd=tmp_path)
    assert checked["executions"] > 0
    assert checked["findings"] == []
    assert copied["bytes"] == copy.stat().st_size
    assert within["executions"] >= checked["executions"]
    assert (again.returncode, "exists already" in again.stderr) == (2, True)


def test_a_folder_may_have_any_name(tmp_path: Path) -> None:
    """Characters that a URL spells otherwise neither hide a store nor send a command to another place."""
    folder = tmp_path / "c# 100%25"
    folder.mkdir()
    with dev(folder):
        assert answer("admin", "fsck", cwd=folder)["findings"] == []
    store = ("--store", f"sqlite:///{quote(str(folder))}/own.db")
    assert flowfabric("submit", "greet", *store).returncode == 0
    assert len(answer("list", *store)["executions"]) == 1


def test_fsck_exits_with_1_when_something_is_wrong(tmp_path: Path) -> None:
    """A store whose rows contradict each other makes `admin fsck` exit with 1 and name the invariant."""
    flowfabric("submit", "greet", "--store", "sqlite:///broken.db", cwd=tmp_path)
    with closing(sqlite3.connect(tmp_path / "broken.db")) as connection, connection:
        connection.execute("UPDATE execution SET public_state = 'completed'")
    connection.close()
    done = flowfabric("admin", "fsck", "--store", "sqlite:///broken.db", cwd=tmp_path)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "S" in done.stdout


def test_every_operation_is_a_command(running: Dev) -> None:
    """`admin <concept> <verb>` takes the fields of the command as options and writes the reply REST would write."""
    made = answer("submit", "greet", "-i", '{"name": "x"}', "--delay", "1h", cwd=running.folder)
    short = made["execution_id"][-36:][:10]
    tagged = answer(
        "admin", "execution", "set-tags", "--execution-id", short, "--tags", "app.a=1", "--tags", "app.b=2",
        cwd=running.folder,
    )  # fmt: skip
    raised = answer(
        "admin",
        "execution",
        "change-priority",
        "--execution-id",
        short,
        "--priority",
        "99999",
        cwd=running.folder,
    )
    context = answer("admin", "execution", "read-context", "--execution-id", short, cwd=running.folder)
    frames = answer("admin", "stream", "read", "--execution-id", short, "--limit", "5", cwd=running.folder)
    assert tagged["tags"] == {"app.a": "1", "app.b": "2"}
    assert (raised["priority"], context["input"], frames["frames"]) == (9000, {"name": "x"}, [])


def test_operations_refuse_as_everywhere(running: Dev) -> None:
    """A missing field is misuse, a malformed one is misuse with its code, a state that says no is a refusal."""
    missing = flowfabric("admin", "lane", "set-state", "--lane", "x", cwd=running.folder)
    malformed = flowfabric(
        "admin", "lane", "set-state", "--lane", "a b", "--state", "paused", cwd=running.folder
    )
    unknown = flowfabric("admin", "lane", "set-state", "--lane", "x", "--state", "open", cwd=running.folder)
    refused = flowfabric(
        "admin", "execution", "read-info", "--execution-id", "{fp:0}:00000000-0000-4000-8000-000000000000",
        cwd=running.folder,
    )  # fmt: skip
    assert [done.returncode for done in (missing, malformed, unknown, refused)] == [2, 2, 2, 4]
    assert "--state" in missing.stderr
    assert "invalid_input" in malformed.stderr


def test_ping_says_what_it_is(running: Dev) -> None:
    """`admin ping` shows the store behind a URL and what an acknowledgement promises there."""
    found = answer("admin", "ping", "--server", running.url)
    assert (found["durability"], found["partitions"]["flow"]) == ("fsync", 256)
