"""The project of the page about Django, with a worker of its own, on Postgres."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.cli.running import environment
from tests.docs.pages import DJANGO, blocks_of
from tests.postgres.session import own_database

SITE = Path(__file__).parent / "django_site"


@pytest.fixture
def manage(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Put the page's files into a project, and return what runs its commands."""
    folder = tmp_path / "site"
    shutil.copytree(SITE, folder)
    for block in blocks_of(DJANGO):
        if block.language == "python" and (name := re.match(r"# (.+)\n", block.text)):
            (folder / name[1]).write_text(block.text, encoding="utf-8")
    with (folder / "shop" / "tasks.py").open("a") as tasks:
        tasks.write("\nfrom shop.more_tasks import *\n")
    with own_database() as url:
        parts = urlsplit(url)
        login = {"host": parts.hostname, "port": parts.port, "user": parts.username}
        name, password = parts.path[1:], parts.password or ""
        services, passwords = tmp_path / "services", tmp_path / "passwords"
        services.write_text(f"[shop]\ndbname={name}\n" + "".join(f"{key}={login[key]}\n" for key in login))
        passwords.write_text(f"*:*:*:*:{password}\n")
        passwords.chmod(0o600)
        place = {
            "settings": {"NAME": name, "PASSWORD": password} | {key.upper(): login[key] for key in login},
            "options": {
                "NAME": name,
                "USER": None,
                "PASSWORD": None,
                "OPTIONS": login | {"password": password},
            },
            "service": {"OPTIONS": {"service": "shop", "passfile": str(passwords)}},
        }[getattr(request, "param", "settings")]
        variables = environment({"PLACE": json.dumps(place), "PGSERVICEFILE": str(services)})

        def run(*words: str, output=subprocess.PIPE) -> subprocess.Popen[str]:
            command = [sys.executable, "manage.py", *words]
            return subprocess.Popen(
                command,
                cwd=folder,
                env=variables,
                stdout=output,
                stderr=subprocess.STDOUT,
                text=True,
            )

        yield run


def test_the_page_works(manage: Callable[..., subprocess.Popen[str]], tmp_path: Path) -> None:
    """Tasks are enqueued with the order, run by a worker, and read again; what was rolled back never was."""
    migrated, _ = manage("flowfabric", "migrate").communicate(timeout=60)
    with (tmp_path / "log").open("w") as log:  # too long for a pipe
        worker = manage("flowfabric", "worker", output=log)
    try:
        said, _ = manage("try_tasks").communicate(timeout=60)
    finally:
        worker.terminate()
        worker.wait(timeout=30)
    assert "all is well" in said, f"{said}\n{migrated}\n{(tmp_path / 'log').read_text()}"


def test_a_project_has_its_tests(manage: Callable[..., subprocess.Popen[str]]) -> None:
    """Django makes a database for them, which has a store, and drops it in the end."""
    tested = manage("test", "--noinput")
    said, _ = tested.communicate(timeout=60)
    assert tested.returncode == 0 and "Ran 3 tests" in said, said


@pytest.mark.parametrize("manage", ["options", "service"], indirect=True)
def test_the_store_is_in_djangos_database(manage: Callable[..., subprocess.Popen[str]]) -> None:
    """However the settings name it. Django's own options are not taken for the command's."""
    enqueue = "from shop.tasks import ship; print(ship.enqueue(1).id)"
    for words in (
        ("flowfabric", "migrate", "--settings=project.own_settings"),
        ("shell", "-c", enqueue),
        ("flowfabric", "--settings", "project.own_settings", "list", "--json"),
    ):
        command = manage(*words)
        output, _ = command.communicate(timeout=60)
        assert command.returncode == 0, output
    assert "shop.tasks.ship" in output


@pytest.mark.parametrize(
    ("options", "queues", "schedules"),
    [
        (["--queue=mail", "--backend", "bulk"], ["mail"], ["shop.more_tasks.greet"]),
        (["--backend=far"], ["far"], ["shop.jobs.clean"]),
    ],
)
def test_a_worker_serves_its_backend_and_queues(manage, options, queues, schedules) -> None:
    backend = [each for each in options if each != "--queue=mail"]
    manage("flowfabric", "migrate", *backend).communicate(timeout=60)
    worker = manage("flowfabric", "worker", *options)
    try:
        started = next(json.loads(line) for line in worker.stdout if "worker_started" in line)
        listed, _ = manage("flowfabric", *backend, "schedule", "list", "--json").communicate(timeout=60)
    finally:
        worker.terminate()
        worker.communicate(timeout=30)
    assert started["lanes"] == queues
    assert sorted(set(re.findall(r"shop\.[\w.]+", listed))) == schedules


def test_a_server_has_the_store_of_the_setting(manage) -> None:
    with manage("flowfabric", "serve", "--backend=far", "--listen=127.0.0.1:0") as server:
        try:
            serving = next(json.loads(line) for line in server.stdout if '"serving"' in line)
        finally:
            server.kill()
    assert serving["store"] == "sqlite:///far.db"


def test_a_stopped_worker_ends_beside_a_thread(manage, tmp_path) -> None:
    with (tmp_path / "site" / "shop" / "tasks.py").open("a") as tasks:
        tasks.write("import threading, flowfabric.process_end\nflowfabric.process_end.GRACE_S = 0.1\n")
        tasks.write("threading.Thread(target=threading.Event().wait).start()\n")
    with manage("flowfabric", "worker", "--drain-timeout=100ms") as worker:
        try:
            next(line for line in worker.stdout if "worker_started" in line)
            worker.terminate()
            assert worker.wait(timeout=30) == 0
        finally:
            worker.kill()


def test_an_unknown_backend_is_named(manage) -> None:
    command = manage("flowfabric", "list", "--backend", "near")
    output, _ = command.communicate(timeout=60)
    assert command.returncode == 1
    assert output == "CommandError: 'near' is none of FlowFabric's backends in TASKS: default, bulk, far\n"
