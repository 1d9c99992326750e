"""A task in a process of its own meets the same outcomes as in the worker, whatever it hands to its context."""

from __future__ import annotations

import asyncio
import decimal
import enum
import socket
import subprocess
import sys

import pytest
from structlog.testing import capture_logs

from flowfabric import App, Client, Context
from flowfabric.contract.errors import FlowFabricError
from flowfabric.worker import Worker, child_process, link
from flowfabric.worker.isolation import Isolation
from tests.worker.rig import until


class Text(str):
    __slots__ = ()


class Whole(int):
    pass


class Real(float):
    pass


class Level(enum.IntEnum):
    LOW = 1


VALUES = [
    *("a", Text("b"), "bl\udce9", b"c", 3, Whole(1), Level.LOW, 2**70, 1.0, Real(1), 1.5, float("nan")),
    *(decimal.Decimal(1), True, None, ["a"], object),
]

app = App("values")


@app.task
async def child() -> None:
    return


async def stream(ctx, **options) -> None:
    await ctx.stream("a line", **options)
    await ctx.flush()


async def reserve(ctx, tokens) -> None:
    async with ctx.reserve(tokens=tokens):
        pass


def submit(ctx, **options):
    return ctx.submit(child.using(name=ctx.unique_name("child"), **options))


CALLS = {
    "step": lambda ctx, value: ctx.step(value, int),
    "frame type": lambda ctx, value: stream(ctx, type=value),
    "correlation": lambda ctx, value: stream(ctx, correlation_id=value),
    "progress": lambda ctx, value: ctx.progress(value),
    "reserve": reserve,
    "report": lambda ctx, value: ctx.usage.report(tokens=value),
    "priority": lambda ctx, value: submit(ctx, priority=value),
    "tag": lambda ctx, value: submit(ctx, tags={"team.a": value}),
    "queue": lambda ctx, value: submit(ctx, queue=value),
}


async def try_all(ctx: Context) -> dict[str, str]:
    outcomes = {}
    for name, call in CALLS.items():
        for value in VALUES:
            outcome = "done"
            try:
                await call(ctx, value)
            except FlowFabricError as error:
                outcome = str(error)
            outcomes[f"{name} {type(value).__name__} {value!a}"] = outcome
    return outcomes


@app.task
async def within(ctx: Context) -> dict[str, str]:
    return await try_all(ctx)


@app.task(process=True)
async def apart(ctx: Context) -> dict[str, str]:
    return await try_all(ctx)


@app.task(process=True)
async def reports(ctx: Context) -> str:
    await ctx.progress(1)
    return "reported"


async def test_values_are_converted_and_refused_as_in_the_worker(backend) -> None:
    async with Worker(backend, app):
        runs = [await Client(backend).submit(task) for task in (within, apart)]
        expected, found = await asyncio.gather(*(run.result(timeout=60) for run in runs))
    assert found == expected
    assert found["reserve float 1.0"] == "done"
    assert found["tag int 3"] == "invalid_input: tags.team.a must be text, not 3"


async def test_a_call_that_breaks_in_the_worker_is_repeated(backend, monkeypatch) -> None:
    """As after an internal error of a server: it may have had its effect, and is safe to repeat."""
    read, calls = link.command_of, []

    def break_once(call):
        calls.append(call.operation)
        return 1 / 0 if calls == ["execution.progress"] else read(call)

    monkeypatch.setattr(link, "command_of", break_once)
    async with Worker(backend, app):
        assert await (await Client(backend).submit(reports)).result(timeout=60) == "reported"
    assert calls == ["execution.progress"] * 2


async def test_an_error_around_a_task_is_logged(backend, monkeypatch) -> None:
    monkeypatch.setattr(Isolation, "run", lambda *_: 1 / 0)
    with capture_logs() as lines:
        async with Worker(backend, app):
            await Client(backend).submit(child)
            await until(lambda: any(line["event"] == "attempt_broken" for line in lines))


def test_a_process_ends_at_a_message_of_another_version() -> None:
    """The package can be replaced under a running worker."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.sendall(link.HEAD.pack(1) + b"\x01")
        command = [sys.executable, "-c", child_process._BOOT, str(theirs.fileno()), *sys.path]
        done = subprocess.run(
            command, pass_fds=[theirs.fileno()], capture_output=True, timeout=60, check=False
        )
    assert b"worker_not_understood" in done.stderr


@pytest.mark.parametrize("path", ["", "a.py", "/srv/café/app.py:app", "/srv/bl\udce9/app.py"])
def test_a_path_arrives_as_it_is(path: str) -> None:
    sent = link.pack(link.Unloadable(link.escape_path(path)))
    assert link.unescape_path(link.TO_WORKER.decode(sent[link.HEAD.size :]).message) == path
