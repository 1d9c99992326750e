"""Submitting, watching, waiting, cancelling and replaying, from a shell."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest

import flowfabric as sdk
from flowfabric.cli.awaiting import finish, follow
from flowfabric.cli.command import Session
from flowfabric.cli.exits import next_step
from flowfabric.cli.identify import short
from flowfabric.cli.submitting import say_if_unknown
from flowfabric.contract import limits
from flowfabric.contract.errors import OutcomeUnknown, Unavailable
from tests.cli.running import Dev, answer, environment, flowfabric
from tests.client.cutting import Cut, cutting, hurry
from tests.proxy import until


def test_submit_with_tail_shows_output_and_result(running: Dev) -> None:
    """`submit --tail` finds the dev that runs in its folder and writes frames, then the result, to standard output."""
    done = flowfabric("submit", "greet", "--input", '{"name": "Ada"}', "--tail", cwd=running.folder)
    assert (done.returncode, done.stdout) == (0, 'hello Ada\n{"to":"Ada"}\n"greeted Ada"\n')
    assert "submitted {fp:" in done.stderr


def test_a_mistyped_argument_fails_at_once(running: Dev) -> None:
    """In `dev` there is no worker of another version that could know it."""
    done = flowfabric(
        "submit",
        "greet",
        "-i",
        '{"nme": "Ada"}',
        "--unchecked",
        "--wait",
        "--timeout",
        "20s",
        cwd=running.folder,
    )
    assert (done.returncode, "unknown field `nme`" in done.stderr) == (1, True), done.stderr


def test_json_is_one_document_a_line(running: Dev) -> None:
    """`submit --tail --json` writes one JSON document a line: frames with cursors, then the end."""
    done = flowfabric("submit", "greet", "-i", '{"name": "Bo"}', "--tail", "--json", cwd=running.folder)
    marker, first, second, end = [json.loads(line) for line in done.stdout.splitlines()]
    assert marker["frame_type"] == "attempt_started"
    assert (first["payload"], second["payload"]) == ("hello Bo", {"to": "Bo"})
    assert first["cursor"].startswith("0:")
    assert (end["status"], end["result"]) == ("completed", "greeted Bo")


def test_input_comes_from_a_file_or_standard_input(running: Dev) -> None:
    """`--input @FILE` and `--input -` read the input from elsewhere."""
    (running.folder / "input.json").write_text('{"name": "file"}', encoding="utf-8")
    from_file = flowfabric("submit", "greet", "--input", "@input.json", "--wait", cwd=running.folder)
    piped = flowfabric("submit", "greet", "-i", "-", "--wait", cwd=running.folder, text='{"name": "pipe"}')
    assert (from_file.stdout, piped.stdout) == ('"greeted file"\n', '"greeted pipe"\n')


def test_characters_that_an_output_lacks_are_escaped(running: Dev) -> None:
    """Output goes on where the encoding of a terminal or pipe does not have a character."""
    done = flowfabric(
        "submit", "greet", "-i", '{"name": "Zoë ☃"}', "--tail", cwd=running.folder, own_process=True,
        variables={"PYTHONIOENCODING": "ascii"},
    )  # fmt: skip
    assert (done.returncode, done.stdout.splitlines()[0]) == (0, "hello Zo\\xeb \\u2603")


async def test_a_submit_that_has_to_wait_says_why(running: Dev) -> None:
    """A store that takes nothing for now is waited for, and what it says is shown after a moment, once."""
    upstream = urlsplit(running.url).port
    assert upstream is not None
    async with cutting(upstream) as proxy:
        proxy.cut("POST /v1/executions", Cut.BUSY, times=3)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "flowfabric", "submit", "greet", "-i", '{"name": "Di"}', "--wait",
            "--server", proxy.url, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
        written, errors = await asyncio.wait_for(process.communicate(), 60)
    assert (process.returncode, written) == (0, b'"greeted Di"\n')
    assert errors.decode().splitlines()[0] == "trying again: busy"
    assert errors.count(b"trying again") == 1


async def test_submitted_work_is_not_called_an_error(running: Dev) -> None:
    """A server that goes away right after it took the work takes nothing from that: a script would submit it again."""
    upstream = urlsplit(running.url).port
    assert upstream is not None
    async with cutting(upstream) as proxy:
        client = await sdk.connect(proxy.url, timeout_s=2)
        run = await client.submit("sleep", seconds=0)
        proxy.cut("GET /v1/executions/", Cut.REQUEST, times=100)
        await say_if_unknown(Session(), client, run.id)
        assert proxy.count("GET /v1/executions/") > 0
        await client.close()


async def test_work_that_may_have_been_submitted_is_named(running: Dev) -> None:
    """Who is not told whether it was submitted is told how to find out: without the id it would be submitted again."""
    upstream = urlsplit(running.url).port
    assert upstream is not None
    async with cutting(upstream) as proxy:
        client = await sdk.connect(proxy.url, timeout_s=2)
        proxy.cut("POST /v1/executions", Cut.REPLY, times=100)
        with pytest.raises(OutcomeUnknown) as unknown:
            await client.submit("sleep", seconds=0)
        await client.close()
    step = next_step(unknown.value).partition("`flowfabric describe ")[2].partition("`")[0]
    assert "sleep" in flowfabric("describe", step, cwd=running.folder, own_process=True).stdout


async def test_a_time_limit_is_the_commands_own(running: Dev, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a time limit a command waits so long for a server that is away, also longer than one call would."""
    monkeypatch.setattr(limits, "WAIT_MAX_MS", 200)
    upstream = urlsplit(running.url).port
    assert upstream is not None
    async with cutting(upstream) as proxy:
        client = await sdk.connect(proxy.url)
        run = await client.submit("sleep", seconds=0, lane="unserved")
        waiting = asyncio.create_task(finish(Session(), client, run.id, "30s", quiet=True))
        await until(lambda: proxy.count("/result") > 1, "the first look to be over")
        hurry(client.stores, 0.2)
        looks = proxy.count("/result")
        await until(lambda: proxy.count("/result") > looks + 1, "a look with the short deadline")
        port = proxy.port
    done, _ = await asyncio.wait({waiting}, timeout=1)
    assert not done
    async with cutting(upstream, port), sdk.connect(running.url) as direct:
        await direct.run(run.id).cancel("it is back")
        with pytest.raises(sdk.TaskCancelled, match="it is back"):
            await waiting
    await client.close()


async def test_who_gives_up_on_a_server_is_told_how_to_go_on(
    running: Dev, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without a time limit a server that stays away ends a command, which names the one that takes it up again."""
    monkeypatch.setattr(limits, "WAIT_MAX_MS", 200)
    upstream = urlsplit(running.url).port
    assert upstream is not None
    async with cutting(upstream) as proxy:
        client = await sdk.connect(proxy.url)
        run = await client.submit("sleep", seconds=4)
        hurry(client.stores, 1)
        waiting = asyncio.create_task(finish(Session(), client, run.id, None))
        following = asyncio.create_task(follow(Session(), client, run.id, None))
        await until(lambda: proxy.count("/result") > 1, "the first look to be over")
        await until(lambda: "asleep" in capsys.readouterr().out, "its output")
    with pytest.raises(Unavailable) as refused:
        await waiting
    assert f"flowfabric wait {short(run.id)}" in next_step(refused.value)
    with pytest.raises(Unavailable) as refused:
        await following
    cursor = next_step(refused.value).partition("--from ")[2].partition("`")[0]
    await client.close()
    ended = flowfabric("tail", run.id, "--from", cursor, cwd=running.folder, own_process=True)
    assert (ended.returncode, ended.stdout) == (0, "")


def test_work_that_fails_exits_with_1(running: Dev) -> None:
    """Waiting for work that fails exits with 1, says why, and says what to do."""
    done = flowfabric("submit", "refuse", "--wait", cwd=running.folder)
    assert done.returncode == 1
    assert "no, thank you" in done.stderr
    assert "flowfabric describe" in done.stderr


def test_what_replay_makes_of_a_deadline_is_said(running: Dev) -> None:
    """Work that ran out of time may run again: its deadline was an instant, and none takes its place."""
    done = flowfabric(
        "submit", "sleep", "-i", '{"seconds": 600}', "--deadline", "1ms", "--wait", cwd=running.folder
    )
    step = done.stderr.partition("next: ")[2]
    replayed = answer(*shlex.split(step.split("`")[1])[1:], cwd=running.folder)
    found = answer("describe", replayed["execution_id"], cwd=running.folder)
    flowfabric("cancel", replayed["execution_id"], cwd=running.folder)
    assert (done.returncode, "without the deadline" in step, found["deadline_at_ms"]) == (1, True, None)


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("sleep", "-i", '{"seconds": 600}', "--tail"), "40 % snoring"),
        (("sleep", "-i", '{"seconds": 600}', "--wait"), "40 % snoring"),
        (
            ("sleep", "-i", '{"seconds": 1}', "--wait", "--delay", "1h"),
            "it waits: it is not to run before its time",
        ),
    ],
)
def test_progress_is_shown_while_work_is_waited_for(
    running: Dev, arguments: tuple[str, ...], says: str
) -> None:
    """Whoever waits sees how far the work is, or what it waits for itself."""
    process = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "submit", *arguments],
        cwd=running.folder, env=environment(), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert process.stderr is not None
    try:
        submitted = process.stderr.readline().split()[1]
        assert any(says in line for line in process.stderr)
        answer("cancel", submitted, cwd=running.folder)
        assert process.wait(30) == 1
    finally:
        process.kill()
        process.communicate()


def test_options_reach_the_execution(running: Dev) -> None:
    """Lane, priority, tags, key and delay given to `submit` are those of the execution."""
    made = answer(
        "submit", "greet", "-i", '{"name": "x"}', "--lane", "slow", "--priority", "7", "--tag", "app.team=a",
        "--key", "options-1", "--delay", "1h", "--fairness-key", "acme", "--weight", "2", cwd=running.folder,
    )  # fmt: skip
    again = answer(
        "submit", "greet", "-i", '{"name": "x"}', "--lane", "slow", "--priority", "7", "--tag", "app.team=a",
        "--key", "options-1", "--delay", "1h", cwd=running.folder,
    )  # fmt: skip
    found = answer("describe", made["execution_id"][-36:][:8], cwd=running.folder)
    assert (made["status"], again["status"]) == ("created", "duplicate")
    assert (found["lane"], found["priority"], found["tags"]) == ("slow", 7, {"app.team": "a"})
    assert (found["public_state"], found["idempotency_key"]) == ("delayed", "options-1")
    shown = flowfabric("describe", made["execution_id"][-36:][:8], cwd=running.folder).stdout
    assert "acme  (weight 2)" in shown


def test_key_with_other_content_is_refused(running: Dev) -> None:
    """The same key with another input exits with 4."""
    first = flowfabric("submit", "greet", "-i", '{"name": "a"}', "--key", "conflict-1", cwd=running.folder)
    second = flowfabric("submit", "greet", "-i", '{"name": "b"}', "--key", "conflict-1", cwd=running.folder)
    assert (first.returncode, second.returncode) == (0, 4)
    assert "idempotency_conflict" in second.stderr


def test_tail_goes_on_from_a_cursor(running: Dev) -> None:
    """`tail --from CURSOR` shows what came after that frame."""
    made = answer("submit", "greet", "-i", '{"name": "Cy"}', "--wait", cwd=running.folder)
    lines = flowfabric("tail", made["execution_id"], "--json", cwd=running.folder).stdout.splitlines()
    cursor = json.loads(lines[1])["cursor"]
    rest = flowfabric("tail", made["execution_id"][-36:][:10], "--from", cursor, cwd=running.folder)
    assert (rest.returncode, rest.stdout) == (0, '{"to":"Cy"}\n')


def test_cancel_replay_and_wait(running: Dev) -> None:
    """Running work can be cancelled, waiting for it then exits with 1, and replay runs it again.

    An id may also be given as URLs have it.
    """
    made = answer("submit", "sleep", "-i", '{"seconds": 600}', cwd=running.folder)
    short = made["execution_id"][-36:][:10]
    waited = flowfabric("wait", short, "--timeout", "100ms", cwd=running.folder)
    cancelled = flowfabric("cancel", short, "--reason", "enough", cwd=running.folder)
    again = flowfabric("cancel", made["execution_id"].replace("{", "").replace("}", ""), cwd=running.folder)
    ended = flowfabric("wait", quote(made["execution_id"]), cwd=running.folder)
    replayed = answer("replay", short, cwd=running.folder)
    flowfabric("cancel", short, cwd=running.folder)
    assert (waited.returncode, "result_timeout" in waited.stderr) == (4, True)
    assert (cancelled.returncode, again.returncode) == (0, 0)
    assert "was cancelled before" in again.stdout
    assert (ended.returncode, "enough" in ended.stderr) == (1, True)
    assert f"`flowfabric rerun {short[:8]}`" in ended.stderr
    assert replayed["replay_count"] == 1


def test_a_time_limit_is_looked_at_first_and_holds_while_output_is_shown(running: Dev) -> None:
    """A time limit without a unit, or with nothing to wait for, submits nothing; a good one ends `--tail`, too."""
    submit = ("submit", "sleep", "-i", '{"seconds": 600}', "--tag", "app.limited=1")
    wrong = flowfabric(*submit, "--wait", "--timeout", "5", cwd=running.folder)
    idle = flowfabric(*submit, "--timeout", "5s", cwd=running.folder)
    assert (wrong.returncode, "with its unit" in wrong.stderr) == (2, True)
    assert (idle.returncode, "--wait or --tail" in idle.stderr) == (2, True)
    assert answer("list", "--tag", "app.limited", cwd=running.folder)["executions"] == []
    ended = flowfabric(*submit, "--tail", "--timeout", "100ms", cwd=running.folder)
    (made,) = answer("list", "--tag", "app.limited", cwd=running.folder)["executions"]
    flowfabric("cancel", made["execution_id"], cwd=running.folder)
    assert (ended.returncode, "result_timeout" in ended.stderr) == (4, True)


def test_interrupted_tail_ends_quietly(running: Dev) -> None:
    """Ctrl-C ends a `tail` with status 130 and no traceback; the work goes on."""
    made = answer("submit", "sleep", "-i", '{"seconds": 600}', cwd=running.folder)
    process = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "tail", made["execution_id"]],
        cwd=running.folder, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert process.stdout is not None
    assert process.stdout.readline() == "asleep\n"
    os.kill(process.pid, signal.SIGINT)
    _, errors = process.communicate(timeout=30)
    state = answer("describe", made["execution_id"], cwd=running.folder)["public_state"]
    flowfabric("cancel", made["execution_id"], cwd=running.folder)
    assert (process.returncode, "Traceback" in errors, state) == (130, False, "active")


def test_store_takes_work_without_a_server(tmp_path: Path) -> None:
    """With `--store` work is submitted straight into a store, and says that nobody runs it yet."""
    done = flowfabric("submit", "greet", "-i", '{"name": "x"}', "--store", "sqlite:///own.db", cwd=tmp_path)
    listed = answer("list", "--store", "sqlite:///own.db", cwd=tmp_path)
    assert done.returncode == 0
    assert "no worker has announced the task greet" in done.stderr
    assert [info["public_state"] for info in listed["executions"]] == ["waiting"]


def test_what_has_ended_is_not_said_to_wait_for_a_worker(tmp_path: Path) -> None:
    """Whether a kind was known is of the execution's creation: it says nothing of where the execution is now."""
    submit = ("submit", "greet", "--key", "once", "--store", "sqlite:///own.db")
    made = answer(*submit, cwd=tmp_path)
    flowfabric("cancel", made["execution_id"], "--store", "sqlite:///own.db", cwd=tmp_path)
    again = flowfabric(*submit, cwd=tmp_path)
    described = flowfabric("describe", made["execution_id"], "--store", "sqlite:///own.db", cwd=tmp_path)
    assert (again.returncode, "it waits" in again.stderr) == (0, False)
    assert "(announced by no worker when it was created)" in described.stdout


def test_help_about_a_task(running: Dev) -> None:
    """`submit --help-task` shows what a task does and takes, and submits nothing; an unknown one is refused."""
    shown = flowfabric("submit", "--help-task", "greet", cwd=running.folder)
    assert shown.returncode == 0, shown.stderr
    assert shown.stdout.startswith("greet")
    assert "name" in shown.stdout and "text" in shown.stdout and "required" in shown.stdout
    assert flowfabric("submit", "--help-task", "grete", cwd=running.folder).returncode == 4
    unnamed = flowfabric("submit", cwd=running.folder)
    assert (unnamed.returncode, "which task?" in unnamed.stderr) == (2, True)
