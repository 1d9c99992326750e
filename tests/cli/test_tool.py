"""The tool itself: help, version, completion, and that it starts quickly."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import certifi
import pytest

from tests.cli.running import answer, flowfabric

COMMANDS = (
    "new", "dev", "serve", "worker", "submit", "tail", "wait", "cancel", "rerun", "list", "describe", "queue",
    "workers", "admin", "completion", "version",
)  # fmt: skip


def test_help_names_every_command_and_status() -> None:
    """`--help` lists every command and says what exit statuses mean."""
    shown = flowfabric("--help", own_process=True).stdout
    assert all(f" {command} " in shown for command in COMMANDS)
    assert "4 refused" in shown


def test_help_imports_no_server_and_no_store() -> None:
    """Help does not pay for what only commands need."""
    program = (
        "import contextlib, io, sys\n"
        "from flowfabric.cli.root import run\n"
        "with contextlib.suppress(SystemExit), contextlib.redirect_stdout(io.StringIO()):\n"
        "    run(['--help'])\n"
        "heavy = {'uvicorn', 'aiohttp', 'starlette', 'sqlite3', 'flowfabric.backends', 'flowfabric.client'}\n"
        "print(sorted(heavy & set(sys.modules)))\n"
    )
    done = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True)
    assert done.stdout.strip() == "[]"


def test_plain_parameters_load_no_pydantic() -> None:
    """Commands do not pay for what reads no parameter of theirs, however often they run in a process."""
    program = (
        "import contextlib, sys\n"
        "from typer import core\n"
        "from flowfabric.cli.root import run\n"
        "seen = set()\n"
        "for _ in range(3):\n"
        "    with contextlib.suppress(SystemExit):\n"
        "        run(['completion', 'bash'])\n"
        "    seen.add(core.TyperOption.process_value)\n"
        "assert len(seen) == 1 and 'pydantic' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True, capture_output=True)


def _after_submit(arguments: list[str], result: str, before: str = "") -> str:
    """Submit in a fresh process, and return the value of the expression `result` afterwards."""
    program = (
        f"import contextlib, os, sys\n{before}\n"
        "from flowfabric.cli.root import run\n"
        f"with contextlib.suppress(SystemExit):\n    run(['submit', 'greet', *{arguments!r}])\n"
        f"print({result})\n"
    )
    done = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True)
    return done.stdout.splitlines()[-1]


def test_submit_to_a_store_loads_no_logging_and_no_http(tmp_path: Path) -> None:
    """A submit to SQLite imports none of the libraries that would double its time."""
    # Old versions of typer import rich themselves.
    before = "import typer; slow = {'aiohttp', 'structlog', *({'rich'} - set(sys.modules))}"
    loaded = "slow & set(sys.modules), 'flowfabric.backends.sqlite' in sys.modules"
    assert _after_submit(["--store", f"sqlite:///{tmp_path}/work.db"], loaded, before) == "set() True"


@pytest.mark.parametrize(
    ("scheme", "before", "is_trusting"),
    [("http", "", False), ("https", "", True), ("http", "import flowfabric.worker", True)],
)
def test_certificates_are_loaded_where_tls_may_be_used(scheme: str, before: str, is_trusting: bool) -> None:
    """Only a command without TLS and without an app skips the certificates; the environment stays as it was."""
    before += f"\nos.environ['SSL_CERT_FILE'] = {certifi.where()!r}"
    context = "sys.modules['aiohttp.connector']._SSL_CONTEXT_VERIFIED"
    result = f"{context}.cert_store_stats()['x509_ca'] > 0, os.environ['SSL_CERT_FILE']"
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        url = f"{scheme}://127.0.0.1:{refusing.getsockname()[1]}"
        assert _after_submit(["--server", url], result, before) == f"{is_trusting} {certifi.where()}"


def test_version_is_one_line_or_json() -> None:
    """`version` names FlowFabric, Python and SQLite."""
    for asked in ("version", "--version"):
        assert flowfabric(asked, own_process=True).stdout.startswith("flowfabric 0.")
    assert set(answer("version")) == {"flowfabric", "python", "sqlite"}


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_script_names_the_command(shell: str) -> None:
    """`completion SHELL` prints a script for that shell."""
    done = flowfabric("completion", shell)
    assert done.returncode == 0
    assert "flowfabric" in done.stdout
    assert "_FLOWFABRIC_COMPLETE" in done.stdout


def test_completion_answers(tmp_path: Path) -> None:
    """The shell's question is answered with commands, also below `admin`."""

    def completed(words: str, index: int) -> list[str]:
        question = {
            "_FLOWFABRIC_COMPLETE": "complete_bash", "COMP_WORDS": words, "COMP_CWORD": str(index),
        }  # fmt: skip
        return flowfabric(own_process=True, cwd=tmp_path, variables=question).stdout.split()

    assert completed("flowfabric des", 1) == ["describe"]
    assert completed("flowfabric admin lease rele", 3) == ["release"]
