"""A task that writes faster than a server takes its frames and log lines loses none, whatever makes them large."""

from __future__ import annotations

from typing import Any

import pytest

from flowfabric import App, Client, Context
from flowfabric.client.http import HttpStores
from flowfabric.contract import limits
from flowfabric.contract.execution import ResultCompleted
from flowfabric.server.run import listening
from flowfabric.server.settings import ServerSettings
from flowfabric.worker import Worker

LARGEST = limits.FRAME_BYTES_MAX


async def through_a_server(backend, rig, app: App) -> Any:
    async with listening(backend, ServerSettings.load({}, listen="127.0.0.1:0")) as (server, _):
        stores = HttpStores(server.url)
        async with Worker(stores, app):
            end = await rig.result(run := await rig.submit("writes"))
        await stores.close()
    assert isinstance(end, ResultCompleted), end.message
    return run


@pytest.mark.parametrize(
    ("count", "value", "options"),
    [
        pytest.param(20, "x" * (LARGEST - 2), {}, id="text"),
        pytest.param(20, bytes(LARGEST), {}, id="bytes"),
        pytest.param(20, "\x01" * LARGEST, {"content_type": "text/plain"}, id="escapes"),
        pytest.param(20, "ü" * (LARGEST // 2 - 1), {}, id="umlauts"),
        pytest.param(600, "x" * 200, {"correlation_id": '"' * 128, "type": "t" * 64}, id="names"),
    ],
)
async def test_frames(backend, rig, count: int, value: Any, options: dict[str, Any]) -> None:
    app = App("frames")

    @app.task(retries=0)
    async def writes(ctx: Context) -> None:
        for _ in range(count):
            await ctx.stream(value, **options)

    run = await through_a_server(backend, rig, app)
    assert len(await rig.frames(run)) == count


@pytest.mark.parametrize("text", ["x", '"a", ', "\x1b[0m"])
async def test_log_lines(backend, rig, text: str) -> None:
    app, count = App("lines"), limits.LOG_LINES_AT_ONCE + 1

    @app.task
    async def writes(ctx: Context) -> None:
        for _ in range(count):
            ctx.log.info(text * limits.LOG_LINE_BYTES_MAX)

    run = await through_a_server(backend, rig, app)
    assert len([line async for line in Client(backend).run(run).log()]) == count


async def test_a_log_says_where_it_is_cut(backend, rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOG_LINES_MAX", 3)
    app = App("lines")

    @app.task
    async def writes(ctx: Context) -> None:
        for number in range(5):
            ctx.log.info("line %(number)d", {"number": number})

    run = await through_a_server(backend, rig, app)
    texts = [line.text.partition(":")[0] async for line in Client(backend).run(run).log()]
    assert texts == ["line 0", "line 1", "too many lines"]
