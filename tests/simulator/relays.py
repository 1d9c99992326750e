"""Tasks that pass a `File` along a route: through steps, calls, workflows, signals, new lives and undo functions.

The file's content is read back on the way. It has to stay the same, also when the runs that it came from are gone.
"""

from __future__ import annotations

import contextlib
import random
from pathlib import Path
from typing import Any

from flowfabric import App, Context, File, SignalTimeout
from flowfabric.contract.errors import Corrupt, Unavailable
from tests.simulator.history import History
from tests.simulator.loop import pause

SOURCE = Path(__file__).with_name("__init__.py")
KINDS = ("relay", "brief_relay")
CALLS = ("call", "map", "race", "workflow", "submit")
HOPS = ("step", "fresh", "read", "read", "sleep", "fail", "anew", "signal", "undo", "show")


def draw_route(chance: random.Random, depth: int = 0) -> list[Any]:
    """Return hops; one that calls has a route of its own, and says whether the called run is kept only briefly."""
    hops = chance.choices([*HOPS, *CALLS * 2 * (depth < 2)], k=chance.randint(1, 5 - 2 * depth))
    return [
        [hop, draw_route(chance, depth + 1), chance.randrange(2)] if hop in CALLS else [hop] for hop in hops
    ]


async def read(run: str, file: File) -> None:
    """Note whether a file has its content, as soon as its place answers."""
    while True:
        try:
            content = b"".join([each async for each in file.read()])
        except Unavailable:
            await pause(1)
        except Corrupt as error:
            History.current.note("reads", run, problem=error.message)
            return
        else:
            History.current.note("reads", run, problem=content != SOURCE.read_bytes() and content)
            return


async def _fresh() -> File:
    return File.at(SOURCE)


async def _same(file: File) -> File:
    return file


def add_tasks(app: App) -> None:
    async def relay(ctx: Context, file: File, route: list[Any]) -> File:
        for number, (hop, *more) in enumerate(route):
            if hop == "anew":
                History.current.note("relays_anew", ctx.execution_id)
                await ctx.begin_anew(file=file, route=route[number + 1 :])
            name = f"{hop}{number}"
            file = await (_call(app, ctx, hop, name, file, *more) if more else _hop(ctx, hop, name, file))
        return file

    app.task(relay, name="relay", retries=6, backoff="1s")
    app.task(relay, name="brief_relay", retries=6, backoff="1s", keep="1s")


async def _hop(ctx: Context, hop: str, name: str, file: File) -> File:
    match hop:
        case "step":
            return await ctx.step(name, _same, file)
        case "fresh":
            return await ctx.step(name, _fresh)
        case "read":
            await read(ctx.execution_id, file)
        case "show":
            await ctx.stream({name: file})
            History.current.note("shows", ctx.execution_id)
            await ctx.sleep(name, 1)
        case "sleep":
            await ctx.sleep(name, 3)
        case "fail" if not ctx.retry_count:
            raise ConnectionError("not yet")
        case "signal":
            History.current.note("wants_file", ctx.execution_id, name=name)
            with contextlib.suppress(SignalTimeout):
                return await ctx.wait_for_signal(name, type=File, timeout=5)
        case "undo":
            await ctx.undo(name, read, ctx.execution_id, file)
            return await ctx.step(name, _same, file)
    return file


async def _call(app: App, ctx: Context, hop: str, name: str, file: File, route: Any, kind: int) -> File:
    task, other = app.tasks[KINDS[kind]], app.tasks[KINDS[1 - kind]]
    match hop:
        case "map":
            return (await ctx.map(task, [file, file], route=route))[1]
        case "race":
            return await ctx.race([task, other], file, route=route)
        case "workflow":
            flow = app.workflow("workflow")
            return await ctx.call(flow.add(other, flow.add(task, file, route).result, [["read"]]))
        case "submit":
            await ctx.submit(task.using(name=name), file, route)
            return file
    return await ctx.call(task.using(name=name), file, route)
