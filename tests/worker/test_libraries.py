"""What a library finds that a handler calls: the handler's context, and the errors of its own type."""

from __future__ import annotations

import asyncio
import json
import threading
from collections import Counter
from dataclasses import dataclass
from http import HTTPStatus

import attrs
import msgspec
import pytest

import flowfabric
from flowfabric import App, Context, StepFailed, SyncContext, TaskFailed
from flowfabric.contract import limits
from flowfabric.worker.raised import Raised, make, raised_by

app = App("libraries")
done: Counter[str] = Counter()


@pytest.fixture
def flowfabric_app() -> App:
    done.clear()
    return app


class HTTPError(Exception):
    """An error as client libraries have them: it takes something else than it passes on."""

    def __init__(self, status_code: int, *, body: object = None) -> None:
        super().__init__(f"the server answered {status_code}")
        self.status_code = status_code
        self.body = body


class WithConnection(Exception):
    """An error that holds what cannot be kept."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.lock = threading.Lock()
        self.status_code = 503


def where() -> tuple[str, bool]:
    ctx = flowfabric.current_context()
    return type(ctx).__name__, ctx is not None and ctx.is_in_step


async def awaited() -> tuple[str, bool]:
    return where()


@app.task
async def looks(ctx: Context) -> list[tuple[str, bool]]:
    found = [where(), await ctx.step("plain", where), await ctx.step("awaited", awaited)]
    return [*found, await asyncio.to_thread(where), await asyncio.create_task(awaited())]


@app.task
def looks_plainly(ctx: SyncContext) -> list[tuple[str, bool]]:
    return [where(), ctx.step("plain", where)]


def test_the_context_is_found_however_deep(ff) -> None:
    """It is that of the event loop or of a thread, says whether a step runs, and is not there outside of handlers."""
    assert flowfabric.current_context() is None
    here, in_step = ("Context", False), ("Context", True)
    found = [tuple(each) for each in ff.submit(looks).result()]
    assert found == [here, ("SyncContext", True), in_step, ("SyncContext", False), here]
    plain = [tuple(each) for each in ff.submit(looks_plainly).result()]
    assert plain == [("SyncContext", False), ("SyncContext", True)]


ERRORS = [
    HTTPError(503, body={"try": ["again", 1.5, None]}),
    KeyError("name"),
    FileNotFoundError(2, "No such file", "orders.csv"),
    json.JSONDecodeError("Expecting value", "[1,", 3),
    HTTPError(500, body=HTTPStatus.CONFLICT),
    ValueError("declined", HTTPStatus.PAYMENT_REQUIRED),
    WithConnection("busy"),
    ExceptionGroup("both", [ValueError("one"), ValueError("two")]),
    HTTPError(500, body="x" * limits.RAISED_BYTES_MAX),
]


def ask(number: int) -> None:
    done["asked"] += 1
    raise ERRORS[number]


@app.task
async def survives(ctx: Context, number: int) -> list[str]:
    try:
        await ctx.step("ask", ask, number)
    except StepFailed as failed:
        seen = [repr(failed.details.get("status_code"))]
        try:
            failed.reraise()
        except Exception as error:
            seen += [type(error).__name__, str(error), repr(getattr(error, "body", ""))]
    first = await ctx.step("seen", lambda: seen)
    await ctx.sleep("a while", "1h")
    assert seen == first, "the handler sees the same after a restart"
    return seen


@pytest.mark.parametrize("number", range(len(ERRORS)))
def test_an_error_is_the_same_after_a_restart(ff, number: int) -> None:
    """What can be made again has its type, text and fields; what cannot is the step's failure, both times."""
    status, kind, text, body = ff.submit(survives, number=number).result()
    assert done["asked"] == 1
    error = ERRORS[number]
    assert status == {0: "503", 4: "500", 6: "503"}.get(number, "None")
    if number < 6:
        assert (kind, text, body) == (type(error).__name__, str(error), repr(getattr(error, "body", "")))
    else:
        assert kind == "StepFailed"


@attrs.frozen
class Declined(Exception):
    status: HTTPStatus


@dataclass(slots=True)
class Busy(Exception):
    seconds: int


class Gone(Exception):
    __slots__ = ("connection", "never_set", "path")

    def __init__(self, path):
        self.path, self.connection = path, object()


@pytest.mark.parametrize(
    ("error", "field"),
    [
        (Declined(HTTPStatus.CONFLICT), "status"),
        (Busy(5), "seconds"),
        (Gone("a.csv"), "path"),
        (ModuleNotFoundError("no pandas", name="pandas"), "name"),
    ],
    ids=repr,
)
def test_fields_in_slots_are_restored(error, field) -> None:
    stored = msgspec.json.decode(msgspec.json.encode(raised_by(error)), type=Raised)
    again = make(stored)
    assert type(again) is type(error)
    assert repr(getattr(again, field)) == repr(stored.read_fields()[field]) == repr(getattr(error, field))


def fail_twice() -> str:
    done["tried"] += 1
    if done["tried"] <= 2:
        raise HTTPError(503)
    return "answered"


@app.task(retries=3, backoff="1s")
async def asks_again(ctx: Context) -> str:
    try:
        return await ctx.step("ask", fail_twice)
    except StepFailed as failed:
        await ctx.step("note", done.update, ["noted"])
        failed.reraise()


def test_an_error_that_is_raised_again_is_tried_again(ff) -> None:
    """It stands for the step's failure: the next attempt asks again, though the handler did something in between."""
    run = ff.submit(asks_again)
    assert run.result() == "answered"
    assert done["tried"] == 3
    first = run.attempts()[0].failure
    assert first.message == "HTTPError: the server answered 503"
    assert "fail_twice" in first.traceback


@app.task
async def fails(ctx: Context) -> None:
    await ctx.step("ask", ask, 0)


def test_a_run_shows_its_arguments_steps_and_where_it_failed(ff) -> None:
    """A library reads them without knowing how they are stored."""
    run = ff.submit(survives, number=1)
    run.result()
    ask_, seen, a_while = run.steps()
    assert (ask_.outcome, ask_.value, ask_.failure.message) == ("failed", None, "KeyError: 'name'")
    assert (seen.name, seen.outcome, seen.value[1], seen.failure) == ("seen", "done", "KeyError", None)
    assert (a_while.name, a_while.outcome) == ("a while", "timed_out")
    failed = ff.submit(fails)
    with pytest.raises(TaskFailed):
        failed.result()
    assert "raise ERRORS[number]" in failed.attempts()[0].failure.traceback


async def test_a_failed_step_without_its_value(ff) -> None:
    run = await ff.submit(survives, number=1)
    await run.result()
    first, *_ = await run._run.steps(values=False)
    assert (first.outcome, first.value, first.failure) == ("failed", None, None)


async def test_the_arguments_are_those_of_the_submit(ff) -> None:
    """They are read as JSON, with defaults left out as they were."""
    run = await ff.submit(survives, number=1)
    assert await run._run.input() == {"number": 1}


@app.task(retries=1)
async def counts_up(number: int = 0) -> int:
    done[f"start {number}"] += 1
    assert done[f"start {number}"] <= 2
    if number == 0:
        await flowfabric.current_context().begin_anew(number=1)
    if done["start 1"] == 1:
        raise ConnectionError
    return number


def test_a_task_without_a_context_parameter_begins_anew(ff) -> None:
    """It gets the new arguments, also in its next attempt."""
    assert ff.submit(counts_up).result() == 1
    assert done == {"start 0": 1, "start 1": 2}
