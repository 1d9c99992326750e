"""Flows from a shell: submitting, watching and describing them, cancelling them, and letting them go on."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cli.running import Dev, answer, dev, environment, flowfabric, wait_until

APP = """
import asyncio
from pathlib import Path

from flowfabric import App, Context, PermanentError

app = App("flows")


@app.task
async def read(ctx: Context, name: str) -> str:
    with Path("runs").open("a") as runs:
        runs.write(f"{name} ")
    if not Path(name).exists():
        raise PermanentError(f"there is no {name}")
    return Path(name).read_text()


@app.task
async def join(ctx: Context, texts: list[str]) -> str:
    return "+".join(texts)


@app.task
async def until(ctx: Context, name: str) -> str:
    Path(f"{name}.begun").touch()
    await ctx.stream(f"looks for {name}")
    ctx.log.info("it looks")
    while not Path(name).exists():
        await asyncio.sleep(0.01)
    return name


@app.task
async def ask(ctx: Context, name: str) -> str:
    return await ctx.call(until, name=name)


def collect(names: list[str]):
    flow = app.flow("collect")
    return flow.add(join, texts=flow.map(read, names).result)


two = app.flow("two")
one = two.add(read, name="app.py")
both = two.add(join, texts=[one.result, "end"])
"""
SLOW = {
    "flow_kind": "slow",
    "members": [
        {"name": "first", "kind": "until", "input": {"name": "go"}},
        {"name": "second", "kind": "until", "input": {"name": "go"}, "after": [{"name": "first"}]},
    ],
}


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    """A `dev` with tasks that flows are made of."""
    with dev(tmp_path_factory.mktemp("flows"), app=APP) as found:
        yield found


def submit(shop: Dev, document: Any, *more: str) -> str:
    """Submit a flow by standard input and return its short id."""
    done = flowfabric("flow", "submit", "-", *more, cwd=shop.folder, text=json.dumps(document))
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()[-36:][:8]


def slow(shop: Dev) -> str:
    """Submit a flow whose first member runs until there is a file `go`."""
    for name in ("go", "go.begun"):
        (shop.folder / name).unlink(missing_ok=True)
    run = submit(shop, SLOW)
    wait_until((shop.folder / "go.begun").exists, "the first member runs")
    return run


def test_tail_and_logs_have_what_called_tasks_write(shop: Dev) -> None:
    """Each line says by which name that was called."""
    (shop.folder / "there").touch()
    done = flowfabric("submit", "ask", "-i", '{"name": "there"}', "--tail", cwd=shop.folder)
    assert (done.returncode, done.stdout) == (0, 'until: looks for there\n"there"\n')
    made = answer("submit", "ask", "-i", '{"name": "there"}', "--wait", cwd=shop.folder)
    for more in ((), ("--follow",)):
        logged = flowfabric("logs", made["execution_id"], *more, cwd=shop.folder)
        assert (logged.returncode, "info      until: it looks" in logged.stdout) == (0, True), logged.stdout


def test_a_flow_from_a_file_as_people_save_them(shop: Dev) -> None:
    """With a byte-order mark, Windows line ends and as UTF-16; the same key again is the same flow."""
    document = {
        "flow_kind": "saved",
        "answer": "b",
        "members": [
            {"name": "a", "kind": "join", "input": {"texts": ["é", "x"]}},
            {
                "name": "b",
                "kind": "join",
                "input": {"texts": [None]},
                "after": [{"name": "a", "into": "/texts/0"}],
            },
        ],
    }
    text = "\ufeff" + json.dumps(document, ensure_ascii=False, indent=2).replace("\n", "\r\n")
    for name, encoding in (("plain.json", "utf-8"), ("wide.json", "utf-16-le")):
        (shop.folder / name).write_bytes(text.encode(encoding))
        done = flowfabric("flow", "submit", name, "--wait", "--key", "k", cwd=shop.folder)
        assert (done.returncode, done.stdout) == (0, '"é+x"\n'), done.stderr
    assert "this had been submitted before" in done.stderr


def test_flows_of_an_app(shop: Dev) -> None:
    """By a variable, by the flow's own name, or built by a function from arguments."""
    (shop.folder / "a.txt").write_text("A")
    ends = [
        flowfabric("flow", "submit", *words, "--wait", cwd=shop.folder)
        for words in (
            ("app.py:collect", "-i", '{"names": ["a.txt", "a.txt"]}'),
            ("app:both",),
            ("app.py:two",),
        )
    ]
    assert [done.returncode for done in ends] == [0, 0, 0], ends
    assert ends[0].stdout == '"A+A"\n'
    assert ends[1].stdout == ends[2].stdout and ends[1].stdout.endswith('+end"\n')


def test_what_failed_is_shown_and_goes_on(shop: Dev) -> None:
    """The tree says what failed and why; a replay runs that again and what follows, and nothing else."""
    missing = shop.folder / "b.txt"
    (shop.folder / "a.txt").write_text("A")
    (shop.folder / "runs").write_text("")
    words = ("flow", "submit", "app.py:collect", "-i", '{"names": ["a.txt", "b.txt"]}', "--watch")
    failed = flowfabric(*words, cwd=shop.folder)
    assert (failed.returncode, "task_failed" in failed.stderr) == (1, True)
    run = failed.stderr.partition("submitted ")[2].split()[0][-36:][:8]
    assert f"flowfabric workflow rerun {run}" in failed.stderr
    shown = flowfabric("flow", "describe", run, cwd=shop.folder).stdout
    lines = {line.split()[1]: " ".join(line.split()[3:]) for line in shown.splitlines() if "─ " in line}
    assert lines["read:2"].startswith("failed permanent_error: there is no b.txt")
    assert lines["read:all"] == "skipped read:2 did not succeed"
    assert lines["join"] == "skipped read:all did not succeed"
    missing.write_text("B")
    (skipped,) = [
        each["execution"]["execution_id"]
        for each in answer("flow", "describe", run, cwd=shop.folder)["members"]
        if each["name"] == "join"
    ]
    early = flowfabric("replay", skipped, cwd=shop.folder)
    assert (early.returncode, f"`flowfabric workflow describe {run}` shows" in early.stderr) == (4, True), (
        early
    )
    again = flowfabric("flow", "replay", run, "--watch", cwd=shop.folder)
    assert (again.returncode, again.stdout.splitlines()[-1]) == (0, '"A+B"'), again.stderr
    assert sorted((shop.folder / "runs").read_text().split()) == ["a.txt", "b.txt", "b.txt"]
    assert flowfabric("flow", "watch", run, cwd=shop.folder).returncode == 0
    late = flowfabric("flow", "cancel", run, cwd=shop.folder)
    assert (late.returncode, f"flowfabric workflow describe {run}`" in late.stderr) == (4, True), late.stderr
    listed = answer("flow", "list", "--kind", "collect", "-n", "1", cwd=shop.folder)["flows"]
    assert (listed[0]["flow_id"][-36:][:8], listed[0]["flow_state"]) == (run, "completed")


def test_why_a_member_does_not_run(shop: Dev) -> None:
    """A member that nobody can run says so in the tree."""
    run = submit(shop, {"flow_kind": "lost", "members": [{"name": "a", "kind": "nobody_does_this"}]})
    shown = flowfabric("flow", "describe", run, cwd=shop.folder).stdout
    assert "waiting    no live worker runs task nobody_does_this" in shown, shown
    flowfabric("flow", "cancel", run, cwd=shop.folder)


def test_waiting_for_a_flow(shop: Dev) -> None:
    """Whoever waits for a flow is told how many of its members do what."""
    (shop.folder / "go").unlink(missing_ok=True)
    waiting = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "flow", "submit", "-", "--wait"],
        cwd=shop.folder, env=environment({}), stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert waiting.stdin is not None and waiting.stderr is not None
    with waiting:
        waiting.stdin.write(json.dumps(SLOW))
        waiting.stdin.close()
        said = [waiting.stderr.readline(), waiting.stderr.readline()]
        (shop.folder / "go").touch()
        assert waiting.wait(30) == 0
    assert said[1] == "members: 1 active, 1 waiting\n", said


def test_what_happens_to_flows(shop: Dev) -> None:
    """`watch` tells of a flow and of what its members do, not of those that only wait for others."""
    with subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "watch", "--only", "completed"],
        cwd=shop.folder, env=environment({}), text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as watching:  # fmt: skip
        assert watching.stdout is not None and watching.stderr is not None
        try:
            assert watching.stderr.readline().startswith("watching")
            given = '{"names": ["app.py"]}'
            flowfabric("flow", "submit", "app.py:collect", "-i", given, "--wait", cwd=shop.folder)
            kinds = [watching.stdout.readline().split()[4] for _ in range(3)]
        finally:
            watching.terminate()
    assert kinds == ["read", "join", "collect"], "the task called join"


def test_a_tree_that_lives(shop: Dev) -> None:
    """On a terminal the tree is drawn until the flow ends."""
    run = slow(shop)
    ours, its = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "flow", "watch", run],
        cwd=shop.folder, env=environment({"TERM": "xterm", "LINES": "30"}), stdin=its, stdout=its, stderr=its,
    )  # fmt: skip
    os.close(its)
    shown = ""
    try:
        while "after first" not in shown:
            shown += os.read(ours, 65_536).decode()
        (shop.folder / "go").touch()
        while "2 completed" not in shown:
            shown += os.read(ours, 65_536).decode()
        assert process.wait(30) == 0
    finally:
        process.kill()
        process.wait()
        os.close(ours)


def test_what_a_member_calls_belongs_to_the_tree(shop: Dev) -> None:
    """It is shown when it ends, and afterwards below the member that called it."""
    (shop.folder / "go").unlink(missing_ok=True)
    run = submit(
        shop, {"flow_kind": "asking", "members": [{"name": "a", "kind": "ask", "input": {"name": "go"}}]}
    )
    watching = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "flow", "watch", run],
        cwd=shop.folder, env=environment(), stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert watching.stdout is not None
    assert "asking" in watching.stdout.readline()
    (shop.folder / "go").touch()
    shown, _ = watching.communicate(timeout=60)
    assert (watching.returncode, "until  completed" in shown) == (0, True), shown
    described = flowfabric("flow", "describe", run, cwd=shop.folder).stdout.splitlines()
    assert [line[:9] for line in described[-2:]] == ["└─ a     ", "   └─ unt"]


def test_cancelling_with_and_without_waiting(shop: Dev) -> None:
    """What runs may finish if the policy says so, and is waited for if wanted; nothing else starts."""
    run = slow(shop)
    late = flowfabric(
        "flow", "cancel", run, "--policy", "cancel_pending", "--wait", "--timeout", "1ms", cwd=shop.folder
    )
    assert (late.returncode, "still running after 1ms: 1" in late.stderr) == (4, True), late
    again = flowfabric("flow", "cancel", run, cwd=shop.folder)
    assert "was cancelled before" in again.stdout and "still running, to their end: 1" in again.stderr
    (shop.folder / "go").touch()
    assert answer("flow", "cancel", run, "--wait", cwd=shop.folder)["running"] == 0
    states = [
        member["execution"]["public_state"]
        for member in answer("flow", "describe", run, cwd=shop.folder)["members"]
    ]
    assert states == ["completed", "cancelled"]
    run = slow(shop)
    done = flowfabric("flow", "cancel", run, "--reason", "no use", cwd=shop.folder)
    assert (done.returncode, done.stdout) == (0, f"{run}: cancelled\n")
    assert "by cli: no use" in flowfabric("flow", "describe", run, cwd=shop.folder).stdout
    watched = flowfabric("flow", "watch", run, cwd=shop.folder)
    assert (watched.returncode, "task_cancelled" in watched.stderr) == (1, True)


def test_large_flows_are_shortened(shop: Dev) -> None:
    """Many members of one kind are one line, and those that failed are named."""
    members: list[dict[str, Any]] = [
        {"name": f"m{at}", "kind": "read", "input": {"name": "app.py" if at % 10 else "none"}}
        for at in range(80)
    ]
    every = [{"name": member["name"]} for member in members]
    members.append({"name": "last", "kind": "join", "is_flow": True, "after": every, "need": 1})
    run = submit(shop, {"flow_kind": "large", "members": members})
    assert flowfabric("flow", "watch", run, cwd=shop.folder).returncode == 0
    shown = flowfabric("flow", "describe", run, cwd=shop.folder).stdout
    assert "read x 80" in shown and len(shown.splitlines()) < 20
    assert len(flowfabric("flow", "describe", run, "--all", cwd=shop.folder).stdout.splitlines()) > 81
    drawn = flowfabric("flow", "describe", run, "--mermaid", cwd=shop.folder).stdout.splitlines()
    assert '  n1 -. "1 of 80" .-> n2' in drawn and len([line for line in drawn if "-->" in line]) == 0


def test_names_stay_text_in_a_graph(shop: Dev) -> None:
    """Whatever a member is called, Mermaid takes it for text, and a terminal is not steered."""
    names = [
        '"]; click n1 "javascript:x"',
        "<img src=x>",
        "fa:fa-car",
        "$$x$$",
        "1. `a` **b**",
        "\x1b[31m\n%% end",
    ]
    document = {"flow_kind": "names", "members": [{"name": name, "kind": "nobody"} for name in names]}
    run = submit(shop, document)
    drawn = flowfabric("flow", "describe", run, "--mermaid", cwd=shop.folder).stdout
    labels = [line.partition('["')[2].partition('"]')[0] for line in drawn.splitlines() if '["' in line]
    assert len(labels) == len(names)
    for label in labels:
        name = label.replace("<br>waiting", "")
        assert not set(name) & set('"<>`*$:.%[]();\\') - {";"}, name
    assert "\x1b" not in flowfabric("flow", "describe", run, cwd=shop.folder).stdout
    assert flowfabric("flow", "cancel", run, cwd=shop.folder).returncode == 0


@pytest.mark.parametrize(
    ("words", "text", "said"),
    [
        (("submit", "none.json"), "", "there is no file none.json"),
        (("submit", "-"), "{", "standard input is not JSON"),
        (("submit", "-"), '{"flow_kind": "x", "membrs": []}', "unknown field membrs"),
        (
            ("submit", "-"),
            '{"flow_kind":"x","members":[{"name":"a","kind":"k","after":[{"name":"a"}]}]}',
            "cycle",
        ),
        (("submit", "app.py:none"), "", "it has two, one, both"),
        (("submit", "app.py:collect"), "", "missing a required argument: 'names'"),
        (("submit", "app.py:collect", "-i", '{"names": [1]}'), "", "Expected `str`"),
        (("submit", "app.py:both", "-i", '{"names": []}'), "", "takes no arguments"),
        (("cancel", "00", "--policy", "all"), "", "there is no policy all"),
    ],
)
def test_mistakes(shop: Dev, words: tuple[str, ...], text: str, said: str) -> None:
    """Each is told with what to do about it, before anything is submitted."""
    before = answer("flow", "list", cwd=shop.folder)["flows"]
    done = flowfabric("flow", *words, cwd=shop.folder, text=text)
    assert (done.returncode, said in done.stderr) == (4 if said == "cycle" else 2, True), done
    assert answer("flow", "list", cwd=shop.folder)["flows"] == before


def test_an_execution_that_is_no_flow(shop: Dev) -> None:
    """It is named as such."""
    run = answer("submit", "join", "-i", '{"texts": []}', cwd=shop.folder)["execution_id"]
    done = flowfabric("flow", "watch", run, cwd=shop.folder)
    assert (done.returncode, "is no workflow" in done.stderr) == (4, True)


def test_a_flow_of_a_module_that_has_one(shop: Dev, tmp_path: Path) -> None:
    """It need not be named; without parts it is refused."""
    (tmp_path / "lonely.py").write_text(
        'from flowfabric import App\napp = App("x")\nflow = app.flow("empty")\n'
    )
    done = flowfabric("flow", "submit", tmp_path / "lonely.py", cwd=shop.folder)
    assert (done.returncode, "has no parts" in done.stderr) == (2, True), done.stderr


def test_a_flow_and_calls_as_executions(shop: Dev) -> None:
    """`describe` shows what a run has called, and of a flow what it has in common with runs; lists leave joins out."""
    (shop.folder / "asked").touch()
    run = flowfabric("submit", "ask", "--input", '{"name": "asked"}', "--wait", "--json", cwd=shop.folder)
    assert run.returncode == 0, run.stderr
    (asked, *_) = answer("list", "--kind", "ask", cwd=shop.folder)["executions"]
    shown = flowfabric("describe", asked["execution_id"], cwd=shop.folder).stdout
    assert "\ncalled\n" in shown and "until  " in shown.split("\ncalled\n")[1]
    done = flowfabric(
        "flow", "submit", "app.py:collect", "-i", '{"names": ["app.py"]}', "--wait", cwd=shop.folder
    )
    assert done.returncode == 0, done.stderr
    flow = answer("flow", "list", "--kind", "collect", cwd=shop.folder)["flows"][0]
    shown = flowfabric("describe", flow["flow_id"], cwd=shop.folder)
    assert (
        "input" not in shown.stdout and "attempts" not in shown.stdout and "workflow describe" in shown.stderr
    )
    kinds = [each["kind"] for each in answer("list", "--limit", "3", cwd=shop.folder)["executions"]]
    assert kinds == ["join", "read", "collect"], "the task called join, and no list of one"
    late = flowfabric("cancel", flow["flow_id"], cwd=shop.folder).stderr
    assert f"`flowfabric describe {flow['flow_id'][-36:][:8]}` shows how it ended" in late
    again = flowfabric("flow", "replay", flow["flow_id"], cwd=shop.folder)
    assert again.returncode == 4 and "has succeeded: nothing in it" in again.stderr


def test_a_run_that_waits_for_its_calls(shop: Dev) -> None:
    """It asks nobody for anything: no list of approvals has it, and nobody is told to send it a signal."""
    (shop.folder / "call").unlink(missing_ok=True)
    run = flowfabric("submit", "ask", "--input", '{"name": "call"}', cwd=shop.folder).stdout.strip()[-36:][:8]
    wait_until((shop.folder / "call.begun").exists, "the called task runs")
    shown = flowfabric("describe", run, cwd=shop.folder).stdout
    assert "it waits for what it has called: until" in shown and "flowfabric signal" not in shown
    assert answer("approvals", cwd=shop.folder)["approvals"] == []
    assert "asks for nothing" in flowfabric("approve", run, "--yes", cwd=shop.folder).stderr
    (shop.folder / "call").touch()
    assert flowfabric("wait", run, cwd=shop.folder).stdout == '"call"\n'
