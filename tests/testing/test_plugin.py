"""The pytest plugin: the fixture `ff` runs an app's tasks by a clock that takes no time."""

from __future__ import annotations

import asyncio
import shlex
import socket
import subprocess
import sys

import pytest

from flowfabric import App, TaskCancelled, TaskFailed
from flowfabric.contract.errors import Misuse
from flowfabric.testing import StillWaiting
from tests.cli.running import environment
from tests.docs.pages import ONLY_OURS
from tests.testing import refunds

DAY_S = 86_400


@pytest.fixture
def flowfabric_app() -> App:
    refunds.reports.clear()
    return refunds.app


def test_time_that_passes_takes_none(ff) -> None:
    """Retries, sleeps of months, timers of asyncio, called tasks and limits are skipped, each by its own length."""
    began = ff.now()
    run = ff.submit(refunds.flaky, fail=4)
    assert run.result() == 4 and len(run.attempts()) == 5
    assert ff.now() - began == pytest.approx(15, abs=8)
    began = ff.now()
    assert ff.submit(refunds.spread).result() == [2, 4, 6]
    assert ff.now() - began == pytest.approx(3_600, abs=5)
    began = ff.now()
    assert ff.submit(refunds.patient).result() == "rested"
    # What is no step is done again after a wait.
    assert ff.now() - began == pytest.approx(400 * DAY_S + 2 * 7_200, abs=5)
    with pytest.raises(TaskFailed, match="600000 ms"):
        ff.submit(refunds.endless).result()


def test_people_and_services_are_played_by_the_test(ff) -> None:
    """Steps and called tasks are replaced; a run that asks somebody says so instead of waiting for ever."""
    paid = []
    ff.replace(refunds.tax, lambda cents: cents // 10)
    ff.replace("pa?", lambda cents, key: paid.append(cents) or "paid")
    run, other = ff.submit(refunds.refund, cents=500), ff.submit(refunds.refund, cents=700)
    assert run.state == "suspended"
    with pytest.raises(StillWaiting, match="refund waits for 'review': approve, reject or signal it"):
        run.result()
    run.approve(by="anna")
    assert (run.result(), paid) == ("paid", [450])
    ff.advance(days=2)
    assert other.state == "suspended"
    ff.advance(days=1)
    assert other.result() == "nobody decided"
    pair = ff.submit(refunds.both)
    assert (pair.approve(by="anna"), pair.state, pair.approve(by="ben")) == (False, "suspended", True)
    assert pair.result() is True


def test_plain_functions_run_in_threads_of_the_test(ff) -> None:
    """Handlers that do not await have their steps, sleeps and retries; a process of its own is not needed."""
    assert ff.submit(refunds.plain, name="Ada").result() == "ada"
    assert ff.submit(refunds.apart, n=1).result() == 2


def test_schedules_run_when_the_test_says_so(ff) -> None:
    """A refund that sleeps for a month runs no 30 reports."""
    ff.advance(days=2)
    assert refunds.reports == []
    ff.start_schedules()
    ff.advance(days=3)
    assert refunds.reports == ["report"] * 3


def test_a_handler_that_still_runs_can_be_cancelled(ff) -> None:
    """`submit` does not wait for a handler's own hours."""
    run = ff.submit(refunds.endless)
    assert run.state == "active"
    run.cancel("enough")
    with pytest.raises(TaskCancelled, match="enough"):
        run.result()


def test_a_failure_has_the_frames_of_the_handler_alone(ff) -> None:
    """The cause of `TaskFailed` is what the handler raised."""
    with pytest.raises(TaskFailed) as caught:
        ff.submit(refunds.broken, text="seven").result()
    cause = caught.value.__cause__
    frames = [
        entry.name
        for each in (cause, cause.__cause__)
        for entry in pytest.ExceptionInfo.from_exception(each).traceback
    ]
    assert frames == ["broken", "broken", "parse"]


def test_an_open_connection_is_waited_for(ff) -> None:
    """A handler may talk to a server that the test runs."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(10)
        run = ff.submit(refunds.talk, port=server.getsockname()[1])
        connection, _ = server.accept()
        with connection:
            connection.sendall(b"hi\n")
            assert run.result() == "hi"


def test_what_cannot_be_replaced_is_refused(ff) -> None:
    """A task of another app, and what is no function."""
    with pytest.raises(Misuse, match="no task stranger"):
        ff.replace(App("other").task(name="stranger")(refunds.parse), len)
    with pytest.raises(Misuse, match="takes the function"):
        ff.replace("pay", "paid")


async def test_async_tests_await_the_same_calls(ff) -> None:
    """Test and handlers share an event loop, in which the test's own hour takes no time either."""
    ff.replace(refunds.tax, lambda cents: 0)
    ff.replace("pay", lambda cents, key: "paid")
    run = await ff.submit(refunds.refund, cents=5)
    with pytest.raises(StillWaiting):
        await run.result()
    await asyncio.sleep(3_600)  # sleeps: by the clock of the test
    assert await run.state == "suspended"
    assert await run.approve(by="anna")
    assert await run.result() == "paid"


@pytest.mark.parametrize("before", [False, True])
def test_nothing_happens_twice_when_the_worker_dies(ff, before) -> None:
    """A step whose result was not kept runs again with the same key; steps that were kept do not."""
    done = []
    ff.replace("book", lambda key: done.append(("book", key)) or "booked")
    ff.replace("pay", lambda key: done.append(("pay", key)) or "paid")
    ff.replace("tell", lambda key: done.append(("tell", key)) or "told")
    ff.crash_at("pay", before=before)
    ff.crash_at("tell*")
    other, run = ff.submit(refunds.endless), ff.submit(refunds.trip)
    assert run.result() == ["booked", "paid", "told"]
    assert [name for name, _ in done] == ["book", "pay", *([] if before else ["pay"]), "tell", "tell"]
    assert len({key for _, key in done}) == 1
    assert len(other.attempts()) > 1  # the worker died with all that it ran


def test_plain_functions_die_with_their_worker(ff) -> None:
    """In a thread, too, the step runs again."""
    done = []
    ff.replace("first", lambda name: done.append(name) or name)
    ff.crash_at("first")
    assert ff.submit(refunds.plain, name="Ada").result() == "ada"
    assert done == ["Ada", "Ada"]


def test_resources_are_replaced(ff) -> None:
    """A pool of connections is one of the test's own, for all handlers."""
    pools = []
    ff.replace(refunds.Bank, lambda: pools.append(refunds.Bank("test")) or pools[-1])
    assert [ff.submit(refunds.banking).result() for _ in range(2)] == ["test", "test"]
    assert len(pools) == 1
    with pytest.raises(Misuse, match="no resource"):
        ff.replace(dict, dict)


FAILING = """
from flowfabric import App, PermanentError

app = App("shop")


@app.task(retries=3)
async def parse(text: str) -> int:
    return int(text)


@app.task
async def both() -> None:
    raise PermanentError("not again")
"""
TESTS = """
import asyncio
import functools
from unittest import mock

import app
import pytest


@pytest.fixture
def flowfabric_app():
    return app.app


def test_result(ff):
    ff.submit(app.parse, text="seven").result()


def test_state(ff):
    run = ff.submit(app.both)
    assert run.state == "completed"


def test_crash(ff):
    ff.crash_at("pay")


class TestMany:
    async def test_awaited(self, ff):
        assert await (await ff.submit(app.parse, text="7")).result() == 7

    @mock.patch.object(app, "int", lambda text: 8, create=True)
    async def test_decorated(self, ff):
        assert await (await ff.submit(app.parse, text="7")).result() == 8


def in_its_own_loop(test):
    return functools.wraps(test)(lambda *args, **kwargs: asyncio.run(test(*args, **kwargs)))


@in_its_own_loop
@mock.patch.object(app, "int", create=True, return_value=9)
async def test_with_a_mock(patched, ff):
    assert await (await ff.submit(app.parse, text="7")).result() == 9
"""


@pytest.mark.parametrize(
    "others",
    [
        "",
        "-p pytest_asyncio.plugin -o asyncio_mode=auto -o asyncio_default_fixture_loop_scope=function",
        "-p anyio.pytest_plugin -o anyio_mode=auto -k 'not trio'",
    ],
)
def test_a_failing_test_shows_the_handlers_lines_and_none_of_ours(tmp_path, others) -> None:
    """However often it was tried again, with pytest-asyncio, anyio and no other plugin. Decorators of tests hold."""
    (tmp_path / "app.py").write_text(FAILING)
    (tmp_path / "test_app.py").write_text(TESTS)
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-W", "error", *shlex.split(others)],
        cwd=tmp_path, env=environment(ONLY_OURS), capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    shown = run.stdout
    assert "2 failed, 4 passed, 1 error" in shown, shown + run.stderr
    assert shown.count("return int(text)") == 1
    assert shown.count("not again") == 2, "its line, and as it was raised"
    assert "no step 'pay' ran" in shown
    assert "src/flowfabric" not in shown
    assert "attempt_failed" not in shown
