"""The examples in the documentation run as they stand."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.cli.running import Dev, dev, environment, flowfabric
from tests.docs.pages import ONLY_OURS, ROOT, Block, blocks

HELLO = (ROOT / "examples" / "hello" / "worker.py").read_text(encoding="utf-8")
STAYING = ("flowfabric serve ", "flowfabric worker ")
LOCAL = "http://127.0.0.1:9090"


@pytest.fixture(scope="module")
def hello(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    """A `dev` that runs the example worker."""
    with dev(tmp_path_factory.mktemp("hello"), app=HELLO) as found:
        yield found


@pytest.mark.parametrize("block", blocks("python"), ids=lambda block: block.place)
def test_python_runs(block: Block, hello: Dev, tmp_path: Path) -> None:
    """A Python block runs to its end by itself, and its tests pass."""
    how = ["-c", block.text]
    if "\ndef test_" in block.text:
        (tmp_path / "test_page.py").write_text(block.text, encoding="utf-8")
        how = ["-m", "pytest", "-q"]
    done = subprocess.run(
        [sys.executable, *how],
        check=False, cwd=tmp_path, env=environment({"FLOWFABRIC_URL": hello.url, **ONLY_OURS}), capture_output=True,
        text=True, timeout=60,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr + done.stdout


@pytest.mark.parametrize("block", blocks("json"), ids=lambda block: block.place)
def test_json_is_json(block: Block) -> None:
    """A JSON block is well-formed."""
    import json

    json.loads(block.text)


def commands(block: Block) -> list[str]:
    """Return the commands of a console block."""
    return [line.removeprefix("$ ") for line in block.text.splitlines() if line.startswith("$ ")]


@cache
def help_of(*names: str) -> subprocess.CompletedProcess[str]:
    return flowfabric(*names, "--help")


def outside_readme() -> list[Block]:
    """Return the console blocks that are checked, not run."""
    return [block for block in blocks("console") if block.page.name != "README.md"]


@pytest.mark.parametrize("block", outside_readme(), ids=lambda block: block.place)
def test_commands_exist(block: Block) -> None:
    """Each command and option in a console block exists."""
    for command in commands(block):
        words = shlex.split(command)
        if words[0] == "curl" or "examples." in command:  # run by tests of their own
            continue
        assert words[0] == "flowfabric", command
        names = [word for word in words[1:4] if word.isalpha() and word.islower()]
        while names and help_of(*names).returncode != 0:
            names.pop()
        shown = help_of(*names).stdout
        assert names, command
        assert all(word in shown for word in words if word.startswith("--")), command


def test_make_targets_exist() -> None:
    """Each `make` command in the documentation has its target."""
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z]+):", makefile, re.MULTILINE))
    used = {
        match[1]
        for block in [*blocks("console"), *blocks("")]
        for match in re.finditer(r"\bmake ([a-z]+)", block.text)
    }
    assert {"demo", "test"} <= used
    assert used <= targets


def test_the_first_task_goes_as_the_readme_says(tmp_path: Path) -> None:
    """It waits for an approval, also when everything was killed meanwhile."""
    readme = ROOT / "README.md"
    task = next(block.text for block in blocks("python") if block.page == readme)
    submit, *answers = [
        shlex.split(command)[1:]
        for block in blocks("console")
        for command in commands(block)
        if block.page == readme and command.split()[1] in {"submit", "approvals", "approve", "wait"}
    ]
    with dev(tmp_path, app=task) as first:
        run = flowfabric(*submit, cwd=tmp_path).stdout.strip()

        while "review" not in flowfabric(*answers[0], cwd=tmp_path).stdout:
            time.sleep(0.05)  # sleeps: the task has yet to ask
        first.process.kill()
    with dev(tmp_path, app=task):
        for command in answers:
            done = flowfabric(*(run if word == "ID" else word for word in command), cwd=tmp_path)
            assert done.returncode == 0, done.stderr
    assert done.stdout == '"25000 cents paid back"\n'


def test_requests_go_as_the_page_says(hello: Dev) -> None:
    """The requests on the page about the server are answered."""
    sent = [
        command for block in blocks("console") for command in commands(block) if command.startswith("curl")
    ]
    assert sent
    if shutil.which("curl") is not None:
        for command in sent:
            done = subprocess.run(
                shlex.split(command.replace(LOCAL, hello.url)),
                check=False, capture_output=True, text=True, env=dict(os.environ, no_proxy="*"), timeout=30,
            )  # fmt: skip
            assert done.stdout.startswith("{"), done.stderr
            assert '"error"' not in done.stdout


def test_commands_of_a_deployment_start(tmp_path: Path) -> None:
    """The README's `serve` and `worker` commands name options that exist."""
    readme = [block for block in blocks("console") if block.page.name == "README.md"]
    staying = [command for block in readme for command in commands(block) if command.startswith(STAYING)]
    assert len(staying) == 2
    for command in staying:
        words = shlex.split(command)
        shown = flowfabric(words[1], "--help").stdout
        assert all(word in shown for word in words if word.startswith("--"))
