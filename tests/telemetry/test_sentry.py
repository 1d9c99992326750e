"""Failed attempts reach Sentry, as its own client sends them to a server on loopback."""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.cli.running import environment
from tests.telemetry.collector import Collector, collecting

PROGRAM = """
import asyncio, sys
import flowfabric
from flowfabric import App
from flowfabric.engine.supervisor import Engine
from flowfabric.worker import Worker

app = App("failing")

@app.task(retries=1, backoff="1ms")
async def charge(card: str) -> None:
    noted = card
    raise ValueError("declined")

@app.task
async def typed(amount: int) -> None:
    pass

async def main():
    async with flowfabric.connect("sqlite:///:memory:") as ff, Worker(ff.stores, app):
        engine = Engine(ff.stores)
        await engine.start()
        for run in (await ff.submit("charge", card="s3cret"), await ff.submit("typed", amount="s3cret")):
            try:
                await run.result(timeout=30)
            except flowfabric.TaskFailed:
                print(run.id)
        await engine.stop()

if len(sys.argv) > 1:
    import sentry_sdk
    # It would import every framework there is here.
    sentry_sdk.init(sys.argv[1], auto_enabling_integrations=False)
asyncio.run(main())
"""

SCOPES = """
import asyncio, sys
import flowfabric, sentry_sdk
from flowfabric import App
from flowfabric.engine.supervisor import Engine
from flowfabric.worker import Worker

app = App("shop")

@app.task
async def invoice(customer: str) -> None:
    sentry_sdk.set_tag("customer", customer)

@app.task
def remind(customer: str) -> None:
    sentry_sdk.set_tag("customer", customer)
    raise flowfabric.PermanentError("no address")

@app.task
async def clean() -> None:
    raise flowfabric.PermanentError("no disk")

async def main():
    async with flowfabric.connect("sqlite:///:memory:", engine=Engine) as ff, Worker(ff.stores, app):
        for task, given in ((invoice, "a"), (remind, "b"), (clean, None)):
            run = await ff.submit(task, **({"customer": given} if given else {}))
            try:
                await run.result(timeout=30)
            except flowfabric.TaskFailed:
                pass

sentry_sdk.init(sys.argv[1], auto_enabling_integrations=False)
sentry_sdk.set_tag("region", "eu")
asyncio.run(main())
"""

TOGETHER = """
from threading import Barrier, Thread
from flowfabric.telemetry.sentry import FailedAttempt, capture

barrier = Barrier(16)

def fail(index):
    barrier.wait()
    capture(FailedAttempt("charge", f"{index}", 0, "default", "error", "declined", (), True))

threads = [Thread(target=fail, args=(index,)) for index in range(16)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
"""

CAPTURING = """
import sys
from flowfabric.telemetry.exception_texts import find_origins
from flowfabric.telemetry.sentry import FailedAttempt, capture

class Declined(Exception): pass

if len(sys.argv) > 1:
    import sentry_sdk
    ignored = [LookupError, "OSError", "__main__.Declined"]
    sentry_sdk.init(sys.argv[1], default_integrations=False, ignore_errors=ignored)
caused = ValueError()
caused.__cause__ = KeyError()
for error in (KeyError(), OSError(), Declined(), TimeoutError(), caused, None):
    capture(FailedAttempt(type(error).__name__, "1", 0, "default", "error", "", find_origins(error), True))
sys.modules["sentry_sdk"].flush(30)
"""


def events(collector: Collector) -> list[dict[str, Any]]:
    """Return the events that were sent, in their order."""
    found: list[dict[str, Any]] = []
    while not collector.posts.empty():
        path, body = collector.posts.get()
        assert path == "/api/1/envelope/"
        assert b"s3cret" not in body
        lines = body.splitlines()
        found += [
            json.loads(item) for head, item in pairwise(lines) if json.loads(head).get("type") == "event"
        ]
    return found


@pytest.mark.parametrize("by", ["variable", "program"])
def test_each_failed_attempt_is_reported_once(tmp_path: Path, by: str) -> None:
    """An event names task, execution and attempt and where it failed; nothing of inputs or variables is in it."""
    (tmp_path / "program.py").write_text(PROGRAM)
    with collecting() as collector:
        dsn = f"http://key@{collector.address}/1"
        done = subprocess.run(
            [sys.executable, "program.py", *([dsn] if by == "program" else [])],
            cwd=tmp_path, env=environment({"SENTRY_DSN": dsn} if by == "variable" else {}),
            check=True, capture_output=True, text=True, timeout=60,
        )  # fmt: skip
        found = events(collector)
    charge, typed = done.stdout.split()
    told = {
        tuple(event["tags"][f"flowfabric.{name}"] for name in ("task", "execution_id", "attempt")): event
        for event in found
    }
    assert len(found) == 3
    assert {key: event["level"] for key, event in told.items()} == {
        ("charge", charge, "0"): "warning",
        ("charge", charge, "1"): "error",
        ("typed", typed, "0"): "error",
    }
    exception = told["charge", charge, "0"]["exception"]["values"][0]
    assert (exception["type"], exception["value"]) == ("ValueError", "declined")
    frame = exception["stacktrace"]["frames"][-1]
    assert (frame["function"], frame["context_line"]) == ("charge", 'raise ValueError("declined")')


def test_tasks_keep_their_tags_to_themselves(tmp_path: Path) -> None:
    """What a task tells Sentry is on its own failure, with the program's tags, and on no other task's."""
    with collecting() as collector:
        subprocess.run(
            [sys.executable, "-c", SCOPES, f"http://key@{collector.address}/1"],
            cwd=tmp_path, env=environment({}), check=True, timeout=60,
        )  # fmt: skip
        found = events(collector)
    customers = {event["transaction"]: event["tags"].get("customer") for event in found}
    assert customers == {"remind": "b", "clean": None}
    assert {event["tags"]["region"] for event in found} == {"eu"}


def test_attempts_that_fail_at_once_are_all_reported(tmp_path: Path) -> None:
    """The first failures of a worker set up one client for all of them."""
    with collecting() as collector:
        subprocess.run(
            [sys.executable, "-c", TOGETHER],
            cwd=tmp_path, env=environment({"SENTRY_DSN": f"http://key@{collector.address}/1"}),
            check=True, timeout=60,
        )  # fmt: skip
        found = events(collector)
    assert {event["tags"]["flowfabric.execution_id"] for event in found} == {
        str(index) for index in range(16)
    }


def test_errors_that_the_program_ignores_are_not_reported(tmp_path: Path) -> None:
    """As in Sentry's client, a class covers its subclasses and a name does not. Causes do not count."""
    with collecting() as collector:
        subprocess.run(
            [sys.executable, "-c", CAPTURING, f"http://key@{collector.address}/1"],
            cwd=tmp_path, env=environment({}), check=True, timeout=60,
        )  # fmt: skip
        found = events(collector)
    assert {event["transaction"] for event in found} == {"TimeoutError", "ValueError", "NoneType"}


def test_a_mistake_in_the_address_is_logged(tmp_path: Path) -> None:
    """An exception would cut off what the worker does after the report of a failure."""
    done = subprocess.run(
        [sys.executable, "-c", CAPTURING],
        cwd=tmp_path, env=environment({"SENTRY_DSN": "s3cret"}),
        check=True, capture_output=True, text=True, timeout=60,
    )  # fmt: skip
    assert "failures_not_sent" in done.stderr and "s3cret" not in done.stderr
