"""`dev`, `serve` and `worker` as processes: what they say, how they reload, how they stop."""

from __future__ import annotations

import json
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import flowfabric as flowfabric_package
from flowfabric.cli.source import AppSource, Watch
from flowfabric.worker.loading import AppBroken
from tests.cli.running import APP, Dev, answer, dev, environment, flowfabric, wait_until

PATIENCE_S = 60.0


def log_of(found: Dev) -> str:
    """Return what a dev wrote to standard error."""
    return (found.folder / "dev.log").read_text(encoding="utf-8")


def test_second_dev_on_a_store_is_told(tmp_path: Path) -> None:
    """A second `dev` on the same file is refused and says where the first one is; afterwards it may start."""
    with dev(tmp_path) as first:
        second = flowfabric("dev", "app.py", cwd=tmp_path)
        assert (second.returncode, first.url in second.stderr) == (4, True)
        assert first.stop() == 0
        assert not (tmp_path / ".flowfabric" / "dev.json").exists()
    with dev(tmp_path) as third:
        assert answer("list", cwd=tmp_path)["executions"] == []
        assert third.url


def test_dev_reloads_and_lets_running_attempts_finish(tmp_path: Path) -> None:
    """Saving the app reloads the worker; what runs finishes with the old code, what comes next runs the new."""
    with dev(tmp_path) as found:
        slow = answer("submit", "sleep", "-i", '{"seconds": 4}', cwd=tmp_path)
        flowfabric("tail", slow["execution_id"], "--no-follow", cwd=tmp_path)
        (tmp_path / "app.py").write_text(
            APP.replace("greeted {name}", "saluted {name}").replace("awake", "never"), encoding="utf-8"
        )
        wait_until(lambda: "reloaded" in log_of(found), "the reload")
        new = answer("submit", "greet", "-i", '{"name": "x"}', "--wait", cwd=tmp_path)
        old = answer("wait", slow["execution_id"], cwd=tmp_path)
        assert (new["result"], old["result"], old["attempt_index"]) == ("saluted x", "awake", 0)


WANDERING = """
import os, tempfile

@app.task(retries=0)
def wander() -> str:
    before = os.getcwd()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
    return before

@app.task(process=True, retries=0)
def apart() -> str:
    return wander.function()
"""


def test_a_task_may_leave_and_remove_the_working_directory(tmp_path: Path) -> None:
    """Attempts in processes of their own, and a reloaded app, begin in the worker's folder all the same."""
    program = APP + WANDERING
    with dev(tmp_path, app=program) as found:
        for task in ("wander", "apart"):
            assert answer("submit", task, "--wait", cwd=tmp_path)["result"] == str(tmp_path)
        assert flowfabric("submit", "refuse", "--wait", cwd=tmp_path).returncode == 1
        wait_until(lambda: "no, thank you" in log_of(found), "the line of the failure")
        (tmp_path / "app.py").write_text(program.replace("greeted", "met"), encoding="utf-8")
        wait_until(lambda: "reloaded" in log_of(found), "the reload")
        assert answer("submit", "wander", "--wait", cwd=tmp_path)["result"] == str(tmp_path)
        assert found.stop() == 0


@pytest.mark.skipif(sys.platform != "linux", reason="other file systems refuse such names")
def test_the_name_of_a_folder_need_not_be_utf_8(tmp_path: Path) -> None:
    (folder := tmp_path / "bl\udce9").mkdir()
    program = APP + WANDERING.replace("return before", "return ascii(before)")
    with dev(folder, app=program) as found:
        assert answer("submit", "apart", "--wait", cwd=folder)["result"] == ascii(str(folder))
        assert answer("admin", "fsck", cwd=folder)["executions"] == 1
        assert found.stop() == 0


def test_dev_survives_an_app_that_does_not_load(tmp_path: Path) -> None:
    """An app saved with a mistake is reported with its place, and what was loaded before goes on."""
    with dev(tmp_path) as found:
        (tmp_path / "app.py").write_text(APP + "\nx = (\n", encoding="utf-8")
        wait_until(lambda: "does not load" in log_of(found), "the report")
        assert "app.py:" in log_of(found)
        assert (
            answer("submit", "greet", "-i", '{"name": "x"}', "--wait", cwd=tmp_path)["result"] == "greeted x"
        )
        (tmp_path / "app.py").write_text(APP.replace("greeted", "met"), encoding="utf-8")
        wait_until(lambda: "reloaded" in log_of(found), "the reload")
        assert answer("submit", "greet", "-i", '{"name": "x"}', "--wait", cwd=tmp_path)["result"] == "met x"


@pytest.mark.parametrize(
    ("name", "written"), [("malformed", "x = ("), ("raising", "raise ValueError"), ("missing", None)]
)
def test_what_keeps_an_app_from_loading_is_watched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, written: str | None
) -> None:
    """A file that the app imports for the first time is one of its own, also when it is what has to be put right."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    app, helper = tmp_path / f"app_of_{name}.py", tmp_path / f"{name}.py"
    app.write_text(APP, encoding="utf-8")
    source = AppSource(str(app))
    source.load()
    if written is not None:
        helper.write_text(written, encoding="utf-8")
    app.write_text(APP + f"\nimport {name}\n", encoding="utf-8")
    with pytest.raises(AppBroken):
        source.load()
    watch = Watch(source.files)
    helper.write_text("x = 1", encoding="utf-8")
    assert watch.look() == [helper]
    assert len(source.load()) == 3


def test_every_file_of_an_app_is_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It also is when the app was named as a module, did not load before, or imports from a folder without a file."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.chdir(tmp_path)
    app, helper = tmp_path / "folder_of_app" / "tasks.py", tmp_path / "folder_of_app" / "helper.py"
    app.parent.mkdir()
    app.write_text(APP, encoding="utf-8")
    source = AppSource("folder_of_app.tasks:app")
    source.load()
    app.write_text(APP + "\nfrom folder_of_app.helper import greeting\n", encoding="utf-8")
    with pytest.raises(AppBroken):
        source.load()
    watch = Watch(source.files)
    helper.write_text("", encoding="utf-8")
    assert watch.look() == [helper]
    with pytest.raises(AppBroken):
        source.load()
    app.write_text(
        "from folder_of_app import helper\n" + APP.replace('"testing"', "helper.greeting"), encoding="utf-8"
    )
    for greeting in ("hello", "welcome"):
        helper.write_text(f"greeting = {greeting!r}", encoding="utf-8")
        assert source.load().name == greeting


def test_flowfabric_is_not_imported_twice(tmp_path: Path) -> None:
    """An app beside FlowFabric's own source, as in a checkout, can be loaded again."""
    package = Path(flowfabric_package.__file__).parent
    shutil.copytree(package, tmp_path / "src" / package.name, ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "app.py").write_text(APP, encoding="utf-8")
    code = "from flowfabric.cli.source import AppSource; app = AppSource('app.py'); app.load(); app.load()"
    subprocess.run(
        [sys.executable, "-B", "-c", code],
        check=True, cwd=tmp_path, env=environment({"PYTHONPATH": str(tmp_path / "src")}),
    )  # fmt: skip


def test_dev_hands_work_back_at_the_second_interrupt(tmp_path: Path) -> None:
    """The first Ctrl-C waits for running attempts, the second hands them back; nothing is lost."""
    with dev(tmp_path) as found:
        made = answer("submit", "sleep", "-i", '{"seconds": 600}', cwd=tmp_path)
        wait_until(
            lambda: answer("describe", made["execution_id"], cwd=tmp_path)["public_state"] == "active",
            "the start",
        )
        found.process.send_signal(signal.SIGINT)
        wait_until(lambda: "stopping: 1 running" in log_of(found), "the first interrupt")
        found.process.send_signal(signal.SIGINT)
        assert found.process.wait(PATIENCE_S) == 0
    history = answer(
        "admin", "lease", "history", "--execution-id", made["execution_id"],
        "--store", "sqlite:///.flowfabric/dev.db", cwd=tmp_path,
    )  # fmt: skip
    assert [event["name"] for event in history["events"]][-1] == "released"


def test_dev_heeds_two_interrupts_at_once(tmp_path: Path) -> None:
    """The second Ctrl-C counts even when it comes before the first was acted upon."""
    twice = """

@app.task
async def interrupt(ctx: Context) -> None:
    import signal
    signal.raise_signal(signal.SIGINT)
    signal.raise_signal(signal.SIGINT)
    await asyncio.sleep(3600)
"""
    with dev(tmp_path, "--drain-timeout", "1h", app=APP + twice) as found:
        answer("submit", "interrupt", cwd=tmp_path)
        assert found.process.wait(PATIENCE_S) == 0
    assert "handing running tasks back" in log_of(found)


def free_port() -> int:
    """Return a loopback port that was free a moment ago."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def test_server_and_workers_as_processes(tmp_path: Path) -> None:
    """`serve` with a token and `worker --processes 2` run work; without the token the server refuses; both drain."""
    (tmp_path / "app.py").write_text(APP, encoding="utf-8")
    url = f"http://127.0.0.1:{free_port()}"
    secret = "a-token-for-the-tests"
    token = {"FLOWFABRIC_TOKEN": secret, "FLOWFABRIC_URL": url}
    serving = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "serve", "--store", "sqlite:///s.db", "--listen", url[7:]],
        cwd=tmp_path, env=environment({"FF_API_TOKEN": secret}), stderr=subprocess.DEVNULL,
    )  # fmt: skip
    working: subprocess.Popen[bytes] | None = None
    try:
        wait_until(
            lambda: flowfabric("admin", "ping", variables=token).returncode == 0,
            "the server",
        )
        working = subprocess.Popen(
            [sys.executable, "-m", "flowfabric", "worker", "app.py", "--processes", "2"],
            cwd=tmp_path, env=environment(token), stderr=subprocess.DEVNULL,
        )  # fmt: skip
        wait_until(
            lambda: len(answer("workers", "list", variables=token)["workers"]) == 2, "two worker processes"
        )
        refused = flowfabric("list", "--server", url)
        done = answer("submit", "greet", "-i", '{"name": "x"}', "--wait", variables=token)
        assert (refused.returncode, "FLOWFABRIC_TOKEN" in refused.stderr) == (4, True)
        assert done["result"] == "greeted x"
        working.send_signal(signal.SIGTERM)
        assert working.wait(PATIENCE_S) == 0
        serving.send_signal(signal.SIGTERM)
        assert serving.wait(PATIENCE_S) == 0
    finally:
        for process in (working, serving):
            if process is not None and process.poll() is None:
                process.kill()
                process.wait()


def test_port_that_is_taken_is_told(tmp_path: Path) -> None:
    """`serve` on a port that is in use says so and names the option that chooses another."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        done = flowfabric(
            "serve",
            "--store",
            "sqlite:///s.db",
            "--listen",
            f"127.0.0.1:{taken.getsockname()[1]}",
            cwd=tmp_path,
        )
    assert (done.returncode, "--listen" in done.stderr) == (2, True)


def test_banner_names_a_server_that_other_commands_would_not_find(tmp_path: Path) -> None:
    """The command to try reaches this `dev` also where its store is elsewhere and its port another."""
    (tmp_path / "app.py").write_text(APP, encoding="utf-8")
    process = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "dev", "app.py", "--store", "sqlite:///:memory:", "--listen=127.0.0.1:0"],
        cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
    )  # fmt: skip
    try:
        assert process.stdout is not None
        tried = shlex.split([process.stdout.readline() for _ in range(4)][3])[2:]
        assert flowfabric(*tried, cwd=tmp_path).stdout.endswith('"greeted ..."\n')
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=PATIENCE_S)


def test_banner_says_what_to_try(tmp_path: Path) -> None:
    """`dev` prints the store, the dashboard, which it may open, the tasks and a command that works as it stands."""
    (tmp_path / "app.py").write_text(APP, encoding="utf-8")
    browser = tmp_path / "browser"
    browser.write_text('#!/bin/sh\nprintf %s "$1" > opened\n', encoding="utf-8")
    browser.chmod(0o755)
    process = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "dev", "app.py", "--log-level", "error", "--open"],
        cwd=tmp_path, env={**environment(), "BROWSER": f"{browser} %s"},
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
    )  # fmt: skip
    try:
        assert process.stdout is not None
        lines = [process.stdout.readline() for _ in range(4)]
        assert "durability: fsync" in lines[0]
        assert "docs /docs" in lines[1]
        assert "greet  refuse  sleep" in lines[2]
        assert """flowfabric submit greet --input '{"name": "..."}' --tail""" in lines[3]
        described = json.loads((tmp_path / ".flowfabric" / "dev.json").read_text(encoding="utf-8"))
        assert f"dashboard  {described['url']} " in lines[1]
        opened = tmp_path / "opened"
        wait_until(lambda: opened.exists() and opened.read_text() == described["url"], "the browser")
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=PATIENCE_S)


def test_what_handlers_print_is_kept(tmp_path: Path) -> None:
    """`flowfabric worker` keeps it with the attempt, also in a single process; the first attempt is 1."""
    (tmp_path / "app.py").write_text(
        'from flowfabric import App, Context\n\napp = App("a")\n\n\n@app.task\ndef say(ctx: Context) -> None:\n'
        '    print("on the side")\n'
    )
    store = ("--store", "sqlite:///work.db")
    working = subprocess.Popen(
        [sys.executable, "-m", "flowfabric", "worker", "app.py", *store],
        cwd=tmp_path, env=environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        made = answer("submit", "say", *store, "--wait", cwd=tmp_path)
        for attempt in ((), ("--attempt", "1")):
            shown = flowfabric("logs", made["execution_id"], *attempt, *store, cwd=tmp_path)
            assert "on the side" in shown.stdout
    finally:
        working.terminate()
        assert working.wait(PATIENCE_S) == 0
