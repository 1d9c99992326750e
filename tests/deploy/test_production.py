"""The files in `deploy/` that run servers and workers fit the command line, the settings and the times to stop."""

from __future__ import annotations

import asyncio
import re
import shlex
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import typer.main
import yaml

from flowfabric.cli import root
from flowfabric.client.durations import milliseconds
from flowfabric.client.tokens import TOKEN_FILE_VARIABLE, Token
from flowfabric.server import run
from flowfabric.server.run import running
from flowfabric.server.settings import SHUTDOWN_DELAY_S, ServerSettings
from flowfabric.server.tokens import digest_of
from flowfabric.worker import entry, heartbeat, runtime
from tests.cli.running import flowfabric
from tests.deploy.test_deploy import DEPLOY, SELECTOR, known

ROOT = DEPLOY.parent
SERVER_STOPS_S = SHUTDOWN_DELAY_S + 3 * run.GRACE_S
"""The times for load balancers, requests, timers and the store."""
WORKER_STOPS_S = (
    *(runtime.DRAIN_DEFAULT_S, runtime.CANCEL_GRACE_S, runtime.SETTLE_GRACE_S),
    *(heartbeat.CLOSE_DEADLINE_S, heartbeat.CALL_DEADLINE_MAX_S, entry.ENGINE_GRACE_S),
)


class Process(NamedTuple):
    """One process as a file describes it."""

    place: str
    words: list[str]
    environment: Mapping[str, str]
    stops_within_s: float


def processes() -> Iterator[Process]:
    compose = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    for name, service in compose["services"].items():
        if service["image"] == "flowfabric":
            grace_s = milliseconds(service["stop_grace_period"], "") / 1_000
            yield Process(f"compose {name}", service["command"], service["environment"], grace_s)
    for document in yaml.safe_load_all((DEPLOY / "kubernetes/flowfabric.yaml").read_text()):
        if document["kind"] == "Deployment":
            pod = document["spec"]["template"]["spec"]
            (container,) = pod["containers"]
            environment = {each["name"]: each["value"] for each in container["env"]}
            grace_s = pod["terminationGracePeriodSeconds"]
            yield Process(f"kubernetes {container['name']}", container["args"], environment, grace_s)
    for unit in sorted((DEPLOY / "systemd").iterdir()):
        text = unit.read_text()
        (command,) = re.findall(r"^ExecStart=\S+/flowfabric (.*)$", text, re.MULTILINE)
        environment = dict(re.findall(r"^Environment=(\w+)=(.*)$", text, re.MULTILINE))
        (grace_s,) = re.findall(r"^TimeoutStopSec=(\d+)$", text, re.MULTILINE)
        yield Process(unit.name, shlex.split(command), environment, float(grace_s))


PROCESSES = list(processes())


def check_command(words: list[str]) -> None:
    """Read a command as the command line does, without carrying it out."""
    group: Any = typer.main.get_command(root.build(operations=False))
    name, command, rest = group.resolve_command(group.make_context("flowfabric", [*words]), [*words])
    assert command is not None, words
    command.make_context(name, rest)


@pytest.mark.parametrize("process", PROCESSES, ids=lambda each: each.place)
def test_each_process_starts_as_described(process: Process, tmp_path: Path) -> None:
    """Its command is one, its settings act, and it has the time to stop in order."""
    check_command(process.words)
    secret = tmp_path / "secret"
    secret.write_text("s" * 40)
    secret.chmod(0o600)
    environment = {
        name: str(secret) if name.endswith("_FILE") else value for name, value in process.environment.items()
    }
    if process.words[0] == "serve":
        settings = ServerSettings.load({**environment, "FF_LISTEN_ADDR": "0.0.0.0:9090"})
        assert settings.tokens
        assert process.stops_within_s >= SERVER_STOPS_S
    else:
        assert set(environment) == {"FLOWFABRIC_URL", TOKEN_FILE_VARIABLE}
        assert process.stops_within_s >= sum(WORKER_STOPS_S)


@pytest.mark.parametrize("unit", ["flowfabric.service", "flowfabric-worker@.service"])
def test_a_unit_is_installed_on_a_new_machine_and_outlasts_a_reload(unit: str) -> None:
    """The folder of its token is made with it. For systemd, an end by SIGHUP is no failure."""
    text = (DEPLOY / "systemd" / unit).read_text()
    (token,) = re.findall(r"TOKEN_FILE=(\S+)", text)
    assert re.search(rf"^# +install -D .* {token}$", text, re.MULTILINE)
    assert "Restart=always" in text.splitlines()


def test_the_secrets_of_kubernetes_serve_both_sides(tmp_path: Path) -> None:
    """A server's file lists all tokens, and a worker's holds one secret."""
    texts = [(DEPLOY / "kubernetes" / name).read_text() for name in ("flowfabric.yaml", "monitoring.yaml")]
    for command, output in re.findall(r"#   flowfabric (token [^#>\n]+)>?([\w-]*)", "".join(texts)):
        printed = tmp_path / (output or "terminal")
        printed.write_text(flowfabric(*command.split(), cwd=tmp_path).stdout)
        printed.chmod(0o440)
    (key,) = re.findall(r"key: (\S+), path: token", texts[0])
    secret = Token(tmp_path / key).header.removeprefix("Bearer ")
    assert digest_of(secret).hex() in (tmp_path / "token").read_text()
    assert len(ServerSettings.load({"FF_API_TOKEN_FILE": str(tmp_path / "token")}).tokens) == 3


def test_the_image_has_what_it_copies() -> None:
    """Files that it is made of exist and are sent to the builder; its variables are settings, its command is one."""
    text = (DEPLOY / "Dockerfile").read_text()
    sent = (DEPLOY / "Dockerfile.dockerignore").read_text().splitlines()
    for words in re.findall(r"^COPY (?!--from)(.*)$", text, re.MULTILINE):
        for name in words.split()[:-1]:
            assert (ROOT / name).exists() and f"!{name}" in sent, name
    for name in re.findall(r"-r (\S+)", text):
        assert (ROOT / name).exists()
    ServerSettings.load({**dict(re.findall(r"\b(FF_\w+)=(\S+)", text)), "FF_API_TOKEN": "s" * 40})
    (command,) = re.findall(r'^CMD \["(\w+)"\]$', text, re.MULTILINE)
    check_command([command])


async def test_probes_ask_what_there_is() -> None:
    """The paths that orchestrators ask answer 200 on a healthy server."""
    texts = [(DEPLOY / name).read_text() for name in ("compose.yaml", "kubernetes/flowfabric.yaml")]
    paths = set(re.findall(r"(?:path: |:9090)(/\w+z)\b", "".join(texts)))
    assert paths == {"/livez", "/readyz"}
    async with running("sqlite:///:memory:") as url:
        for path in paths:
            answer = await asyncio.to_thread(urllib.request.urlopen, url + path, timeout=10)
            assert answer.status == 200


def test_workers_are_scaled_by_a_metric_that_there_is() -> None:
    """Servers report the metric that decides about the number of workers."""
    scaled = yaml.safe_load((DEPLOY / "kubernetes/scaling.yaml").read_text())
    (trigger,) = scaled["spec"]["triggers"]
    ((name, _),) = SELECTOR.findall(trigger["metadata"]["query"])
    assert name in known()


def test_the_page_for_the_night_has_commands_and_alerts_that_there_are() -> None:
    """Each command of the page is read by the command line, and each alert is one of the rules."""
    page = (ROOT / "docs/concepts/on-call.md").read_text()
    commands = re.findall(r"(?:^|`)flowfabric ([^`#\n]+)", page, re.MULTILINE)
    assert len(commands) > 20
    for command in commands:
        check_command(shlex.split(command))
    rules = set(re.findall(r"alert: (\w+)", (DEPLOY / "prometheus/flowfabric.rules.yml").read_text()))
    assert set(re.findall(r"`(FlowFabric\w+)`", page)) == rules
