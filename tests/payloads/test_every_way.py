"""A value arrives as it was on every way between tasks, also when it is encrypted, large or a file."""

from __future__ import annotations

from typing import Any

import pytest

from flowfabric import App, Context, File, Outcome

app = App("ways")
LARGE = 2_000
VALUES = {
    "bytes": b"\xff\x00",
    "large_bytes": b"\xff\x00" * LARGE,
    "none": None,
    "large": {"a/~": ["x" * LARGE], "": 1},
    "like_an_envelope": {"$flowfabric": {"sealed": "x"}},
    "like_one_inside": {"a": [{"$flowfabric": {"value": 1}}]},
    "file": "scan",
    "file_inside": {"pages": ["scan", "x" * LARGE]},
}
current: dict[str, Any] = {}
arrived: list[Any] = []


@pytest.fixture
def flowfabric_app() -> App:
    arrived.clear()
    return app


def with_scan(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: with_scan(each) for name, each in value.items()}
    if isinstance(value, list):
        return [*map(with_scan, value)]
    return File.at(current["path"]) if value == "scan" else value


async def plain(value: Any) -> Any:
    """Undo `with_scan`, by the content of each file."""
    if isinstance(value, dict):
        return {name: await plain(each) for name, each in value.items()}
    if isinstance(value, list):
        return [await plain(each) for each in value]
    return b"".join([piece async for piece in value.read()]).decode() if isinstance(value, File) else value


async def make(fails: bool = False) -> Any:
    assert not fails
    return with_scan(current["value"])


async def make_bytes(fails: bool = False) -> bytes:
    return await make(fails)


async def take(value: Any) -> None:
    current["taken"] = await plain(value)


async def take_bytes(value: bytes) -> None:
    await take(value)


TASKS = {function: app.task(function) for function in (make, make_bytes, take, take_bytes)}


@app.task
async def slow(ctx: Context) -> int:
    await ctx.sleep("rest", "1d")
    return 0


@app.task
async def pass_on(ctx: Context) -> None:
    is_bytes = isinstance(current["value"], bytes)
    source, sink = (TASKS[make_bytes], TASKS[take_bytes]) if is_bytes else (TASKS[make], TASKS[take])
    flows = [app.workflow(f"way{number}") for number in range(3)]
    found = [
        await ctx.step("make", source.function),
        await ctx.call(source),
        *await ctx.map(source, [False]),
        (await ctx.map(source, [False, True], return_exceptions=True))[0],
        await ctx.race([source, source]),
        await ctx.race([slow, source]),
        *await ctx.call(flows[0].quorum([flows[0].add(each) for each in (slow, source, source)], need=2)),
        (await ctx.wait_for_signal("signal")).value,
        (await ctx.inbox("inbox").get()).value,
    ]
    outcome: Outcome = (await ctx.call(flows[1].outcomes([flows[1].add(source)])))[0]
    await ctx.call(flows[2].add(sink, flows[2].add(source).result))
    arrived.extend([*await plain([*found, outcome.value]), current["taken"]])
    await ctx.sleep("again", 1)


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("name", VALUES)
async def test_a_value_arrives(
    ff, folder, tmp_path, request, monkeypatch, caplog, name, is_encrypted
) -> None:
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS_FROM", str(LARGE))
    if is_encrypted:
        request.getfixturevalue("keys")
    (tmp_path / "scan").write_text("scan")
    current.update(value=VALUES[name], path=tmp_path / "scan")
    run = await ff.submit(pass_on)
    for key in ("signal", "inbox"):
        await run.signal(key, await make())
    await run.result()
    assert arrived == [VALUES[name]] * 24
    assert not caplog.messages
