"""However a handler ends, the store learns it: results, failures by class and category, retries."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import time
from typing import Any

import msgspec
import pytest

from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.backend import Backend
from flowfabric.contract.execution import ResultCompleted, ResultFailed
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import FailureClass
from flowfabric.worker import App, Context, PermanentError, RetryableError, SyncContext, Worker
from flowfabric.worker.running import Attempt
from tests.worker.rig import Rig, until

app = App("outcomes")


@app.task
async def double(n: int) -> int:
    return 2 * n


@app.task
def double_in_thread(n: int) -> int:
    return 2 * n


@app.task
async def echo(data: bytes) -> bytes:
    return data


@app.task(retries=1, backoff="1ms")
async def fails(how: str) -> Any:
    return end(how)


@app.task(retries=1, backoff="1ms")
def fails_in_thread(how: str) -> Any:
    return end(how)


class Row(msgspec.Struct):
    """A type whose own code fails, and not with one of the errors by which types refuse a value."""

    number: int

    def __post_init__(self) -> None:
        raise KeyError(self.number)


@app.task
async def takes_row(row: Row) -> None: ...


class Speechless(Exception):
    def __str__(self) -> str:
        raise AttributeError("text")


class Delegating(Exception):
    """Passes on what it does not have to something that it does not have either."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.response, name)


@app.task(retries=1, backoff="1ms", retry_on={"special"})
async def listed() -> None:
    raise PermanentError("no", category="special")


@app.task(retries=5, backoff="1ms")
async def third_time(ctx: Context) -> list[int]:
    if ctx.attempt < 2:
        raise ConnectionError("refused")
    return [ctx.attempt, ctx.retry_count, ctx.max_retries]


@app.task(timeout="50ms")
async def hangs() -> None:
    await asyncio.Event().wait()


@app.task(timeout="50ms")
def hangs_in_thread(ctx: SyncContext) -> None:
    while not ctx.is_cancelled:
        time.sleep(0.01)  # sleeps: a plain function that waits to be cancelled has nothing to await


def end(how: str) -> Any:
    match how:
        case "value":
            try:
                raise KeyError("id")
            except KeyError as error:
                raise ValueError("bad row") from error
        case "permanent":
            raise PermanentError("cannot work")
        case "named":
            raise PermanentError("cannot work", category="no_such_file")
        case "retryable":
            raise RetryableError("not now", category="rate_limit")
        case "exit":
            sys.exit(3)
        case "closed":
            raise GeneratorExit
        case "result":
            return object()
        case "coroutine":
            return asyncio.sleep(0)
        case "large":
            return "x" * 2_000_000
        case "group":
            raise ExceptionGroup(
                "both", [ValueError("x"), ExceptionGroup("in", [PermanentError("no", category="c")])]
            )
        case "speechless":
            raise Speechless
        case "delegating":
            raise Delegating("no answer")
        case "odd category":
            raise PermanentError("no", category=404)  # pyright: ignore[reportArgumentType] -- users may err
        case "cancelled":
            raise asyncio.CancelledError
        case _:
            raise ValueError("\x00\ud800")


@pytest.mark.parametrize("task", [double, double_in_thread])
async def test_async_and_plain_functions_run(backend: Backend, rig: Rig, task: Any) -> None:
    """Both kinds of functions are given typed arguments, and their results are stored."""
    async with Worker(backend, app):
        ended = await rig.run(task, n=21)
    assert isinstance(ended, ResultCompleted)
    assert task.decode_result(ended.result) == 42


async def test_bytes_go_in_and_out_as_they_are(backend: Backend, rig: Rig) -> None:
    """Bytes in and out are stored as bytes, not as JSON."""
    async with Worker(backend, app):
        ended = await rig.run(echo, data=b"\x00\xff")
    assert isinstance(ended, ResultCompleted)
    assert ended.result == Payload(b"\x00\xff", "application/octet-stream")


@pytest.mark.parametrize("task", [fails, fails_in_thread], ids=["async", "thread"])
@pytest.mark.parametrize(
    ("how", "failure_class", "category", "message", "attempts"),
    [
        ("value", FailureClass.TRANSIENT, "handler_error", "ValueError: bad row: KeyError: 'id'", 2),
        ("permanent", FailureClass.PERMANENT, "permanent_error", "cannot work", 1),
        ("named", FailureClass.PERMANENT, "no_such_file", "cannot work", 1),
        ("retryable", FailureClass.TRANSIENT, "rate_limit", "not now", 2),
        ("exit", FailureClass.INFRA_CRASH, "handler_crash", "SystemExit: 3", 2),
        ("closed", FailureClass.INFRA_CRASH, "handler_crash", "GeneratorExit", 2),
        ("cancelled", FailureClass.TRANSIENT, "handler_error", "CancelledError", 2),
        ("result", FailureClass.PERMANENT, "result_encode_error", "object has no JSON form", 1),
        ("coroutine", FailureClass.PERMANENT, "result_encode_error", "returned a coroutine", 1),
        ("large", FailureClass.PERMANENT, "result_encode_error", "2000002 bytes", 1),
        ("group", FailureClass.PERMANENT, "c", "(2 sub-exceptions): ValueError: x; ExceptionGroup: in", 1),
        ("speechless", FailureClass.TRANSIENT, "handler_error", "Speechless, which cannot say more", 2),
        ("delegating", FailureClass.TRANSIENT, "handler_error", "Delegating: no answer", 2),
        ("odd category", FailureClass.PERMANENT, "404", "no", 1),
        ("odd", FailureClass.TRANSIENT, "handler_error", "ValueError: \\0\\ud800", 2),
    ],
)
async def test_each_way_to_fail_has_its_class_and_category(
    backend: Backend,
    rig: Rig,
    task: Any,
    how: str,
    failure_class: FailureClass,
    category: str,
    message: str,
    attempts: int,
) -> None:
    """The class decides about the retry; the category and the chain of causes say what happened."""
    async with Worker(backend, app):
        execution_id = await rig.submit(task, how=how)
        ended = await rig.result(execution_id)
    assert isinstance(ended, ResultFailed)
    assert (ended.failure_class, ended.category) == (failure_class, category)
    assert message in ended.message
    made = await backend.attempt.list(AttemptList(execution_id=execution_id))
    assert len(made.attempts) == attempts


@pytest.mark.parametrize("data", [b'{"n":"x"}', b"[]", b"7", b'{"n":'])
async def test_input_that_does_not_fit_fails_for_good(backend: Backend, rig: Rig, data: bytes) -> None:
    """Input that no version of the task can mean fails the execution at once, without a retry."""
    async with Worker(backend, app):
        ended = await rig.run(double, raw=data)
    assert isinstance(ended, ResultFailed)
    assert (ended.failure_class, ended.category) == (FailureClass.PERMANENT, "payload_decode_error")
    assert ended.message.startswith("input: ")


async def test_a_type_that_crashes_fails_the_attempt(backend: Backend, rig: Rig) -> None:
    """Whatever the code of an argument's type raises is reported, like what the handler itself raises."""
    async with Worker(backend, app):
        ended = await rig.run(takes_row, raw=b'{"row":{"number":7}}')
    assert isinstance(ended, ResultFailed)
    assert (ended.category, ended.message) == ("handler_error", "KeyError: 7")


async def test_a_thread_that_cannot_be_started_costs_one_attempt(
    backend: Backend, rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the system has no thread left for a plain function, the attempt fails, and the next one has its slot."""
    start = threading.Thread.start
    refused: list[str] = []

    def start_later(thread: threading.Thread) -> None:
        if not refused and thread.name.startswith("flowfabric-task"):
            refused.append(thread.name)
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_later)
    async with Worker(backend, app, concurrency=1):
        assert isinstance(await rig.run(double_in_thread, n=1), ResultFailed)
        assert isinstance(await rig.run(double_in_thread, n=1), ResultCompleted)


async def test_a_listed_category_is_retried(backend: Backend, rig: Rig) -> None:
    """A category listed in retry_on is retried although the failure is permanent."""
    async with Worker(backend, app):
        ended = await rig.run(listed)
    assert isinstance(ended, ResultFailed)
    assert ended.attempt_index == 1


async def test_retries_lead_to_success(backend: Backend, rig: Rig) -> None:
    """A handler that fails twice and then works completes, and knows which attempt it is."""
    async with Worker(backend, app):
        ended = await rig.run(third_time)
    assert isinstance(ended, ResultCompleted)
    assert third_time.decode_result(ended.result) == [2, 2, 5]


@pytest.mark.parametrize("task", [hangs, hangs_in_thread])
@pytest.mark.parametrize("timers", [True, False])
async def test_an_attempt_that_takes_too_long_fails_as_timed_out(task: Any, timers: bool) -> None:
    """The worker itself stops an attempt at its timeout; the engine's timers are not needed for it."""
    from tests.worker.rig import opened

    async with opened(engine=timers) as (rig, backend), Worker(backend, app):
        ended = await rig.run(task)
    assert isinstance(ended, ResultFailed)
    assert ended.failure_class is FailureClass.TIMEOUT


async def test_a_kind_nobody_here_handles_is_left_alone(backend: Backend, rig: Rig) -> None:
    """A worker claims only kinds it has a task for; others keep waiting with their attempts untouched."""
    other = await rig.submit("somebody_elses")
    async with Worker(backend, app):
        await rig.run(double, n=1)
        snapshot = await rig.describe(other)
    assert snapshot.total_attempt_count == 0
    assert snapshot.public_state == "waiting"


async def test_defaults_are_published(backend: Backend, rig: Rig) -> None:
    """A worker publishes its tasks' options, and later creates of the kind take them."""
    async with Worker(backend, app):
        snapshot = await rig.describe(await rig.submit("third_time"))
    assert snapshot.kind_known
    assert snapshot.policy.retry_policy is not None
    assert snapshot.policy.retry_policy.max_retries == 5


async def test_what_cannot_be_read_is_forgotten(backend: Backend, rig: Rig) -> None:
    """An attempt that ended before its handler began is not kept until its deadline."""
    limited = App("limited")

    @limited.task(timeout="1h", deadline="1d")
    async def typed(number: int) -> int:
        return number

    async with Worker(backend, limited) as worker:
        for _ in range(5):
            assert isinstance(
                await rig.run(typed, b'{"number":"none"}', policy=typed.defaults.policy), ResultFailed
            )
        await until(lambda: worker.attempts_ended == 5)
        gc.collect()
        assert not [one for one in gc.get_objects() if isinstance(one, Attempt) and one.task is typed]
