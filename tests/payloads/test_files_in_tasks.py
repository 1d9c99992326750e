"""A file is the same at each start of a task, also in another process, and tests with `ff` can pass one."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import NamedTuple

import pytest

from flowfabric import App, Context, File, StepFailed, SyncContext, TaskFailed
from flowfabric.contract.flow_graph import FlowMember
from flowfabric.contract.payloads import Payload
from flowfabric.payloads import files
from flowfabric.payloads.envelope import Reference
from flowfabric.worker.answers import encode_about
from flowfabric.worker.changed_calls import compare_arguments
from flowfabric.worker.input_digests import digest_input
from tests.payloads.conftest import working

app = App("scans")
seen: list[object] = []


@pytest.fixture
def flowfabric_app() -> App:
    seen.clear()
    return app


class Page(NamedTuple):
    file: File
    number: int


def render(path: str, number: int) -> Page:
    Path(path).write_text(f"page {number}")
    return Page(File.at(path), number)


async def text_of(file: File) -> bytes:
    return b"".join([piece async for piece in file.read()])


@app.task
async def printed(ctx: Context, path: str) -> None:
    pages = [await ctx.step(f"page {number}", render, path, number) for number in range(2)]
    Path(path).unlink(missing_ok=True)
    seen.append([await text_of(page.file) for page in pages])
    await ctx.sleep("dry", 1)


@app.task
def printed_plainly(ctx: SyncContext, path: str) -> None:
    pages = [ctx.step(f"page {number}", render, path, number) for number in range(2)]
    seen.append([page.file.save_sync(path).read_bytes() for page in pages])
    ctx.sleep("dry", 1)


@pytest.mark.parametrize("task", [printed, printed_plainly])
async def test_a_step_returns_the_same_file_at_each_start(ff, folder, keys, tmp_path, task, caplog) -> None:
    await (await ff.submit(task, path=str(tmp_path / "out"))).result()
    assert seen == [[b"page 0", b"page 1"]] * 2
    assert not caplog.messages


@app.task(process=True)
def printed_apart(ctx: SyncContext, path: str) -> File:
    first = ctx.step("page 0", render, path, 0).file
    ctx.step("page 1", render, path, 1)
    assert first.size == len("page 0")
    return first


async def test_so_does_one_in_a_process_of_its_own(folder, keys, tmp_path) -> None:
    async with working(f"sqlite:///{tmp_path / 'store.db'}", app, tmp_path) as client:
        run = await client.submit(printed_apart, str(tmp_path / "out"))
        assert await text_of(await run.result(timeout="60s")) == b"page 0"


@app.task
async def lost(ctx: Context, path: str) -> str:
    def render_and_tidy() -> Page:
        seen.append(page := render(path, 0))
        Path(path).unlink()
        return page

    with pytest.raises(StepFailed, match="cannot be read") as failed:
        await ctx.step("page", render_and_tidy)
    await ctx.sleep("dry", 1)
    return failed.value.category


async def test_a_file_that_is_gone_is_a_failure_of_its_step(ff, folder, tmp_path) -> None:
    assert await (await ff.submit(lost, path=str(tmp_path / "out"))).result() == "step_encode_error"
    assert len(seen) == 1


@app.task
async def reviewed(ctx: Context, scan: File) -> File:
    seen.append(json.loads(encode_about("review", [scan]).data))
    await ctx.wait_for_signal("review", about=[scan])
    return scan


async def test_another_process_goes_on_after_an_approval_of_a_file(ff, folder, tmp_path, monkeypatch) -> None:
    (path := tmp_path / "scan").write_bytes(b"scan")
    run = await ff.submit(reviewed, File.at(path, "image/png"))
    monkeypatch.setattr(files, "_secret", "of another process")
    await run.approve()
    assert await text_of(await run.result()) == b"scan"
    assert seen == [[{"type": "image/png", "bytes": 4, "sha256": hashlib.sha256(b"scan").hexdigest()}]] * 2


def test_a_copy_of_a_file_is_the_same_argument() -> None:
    def arguments(run: str, digest: str) -> Payload:
        return Payload(
            b'{"scan":%s}' % files.json_of(Reference(run=run, digest=digest, bytes=4, is_file=True))
        )

    member = FlowMember(name="task", kind="reviewed", input=arguments("callee", "1"))
    assert compare_arguments(arguments("caller", "1"), member) == ""
    assert compare_arguments(arguments("caller", "2"), member) == "another `scan`"


@app.task
async def scanned(ctx: Context, scan: File) -> None:
    await ctx.step("scan", seen.append, "scanned")
    await ctx.sleep("cool", 100)


@app.task
async def polls(ctx: Context, scan: File) -> None:
    await ctx.first("soon", done=ctx.call(scanned, scan), late=10)
    await ctx.call(scanned, scan)


async def test_another_process_takes_up_a_call_with_a_file(ff, folder, tmp_path, monkeypatch) -> None:
    (path := tmp_path / "scan").write_bytes(b"scan")
    run = await ff.submit(polls, File.at(path))
    await ff.advance(seconds=20)
    monkeypatch.setattr(files, "_secret", "of another process")
    await run.result()
    assert seen == ["scanned"]


async def withdraw(file: File) -> None:
    seen.append(await text_of(file))


@app.task(retries=1, backoff=1)
async def publish(ctx: Context, file: File, is_inside: bool) -> None:
    async def send() -> None:
        if is_inside:
            await ctx.undo("send", withdraw, file)
        raise ConnectionError

    if not is_inside:
        await ctx.undo("send", withdraw, file)
    await ctx.step("send", send)


@app.task
async def edit(ctx: Context, file: File, is_inside: bool) -> None:
    await ctx.call(publish, file, is_inside)


@pytest.mark.parametrize("is_inside", [False, True])
async def test_a_copy_of_a_file_is_the_same_argument_of_an_undo_function(
    ff, folder, tmp_path, caplog, is_inside
) -> None:
    """The task has its caller's file, and the stored registration a copy. Each attempt registers it."""
    run = await ff.submit(edit, render(str(tmp_path / "out"), 1).file, is_inside)
    with pytest.raises(TaskFailed):
        await run.result()
    await ff.advance(minutes=1)
    assert seen == [b"page 1"]
    assert not [each for each in caplog.messages if "stored arguments" in each]


@app.task
async def shows(ctx: Context, file: File) -> None:
    seen.append(digest_input({"pages": [Page(file, 1)]}))
    await ctx.stream({"page": file})
    await ctx.stream("shown")
    await ctx.sleep("read", 10)


async def test_a_file_is_the_same_frame_and_input_in_another_process(
    ff, folder, tmp_path, monkeypatch
) -> None:
    run = await ff.submit(shows, render(str(tmp_path / "out"), 1).file)
    await ff.advance(seconds=1)
    monkeypatch.setattr(files, "_secret", "of another process")
    await run.result()
    assert len(await run.stream()) == len(seen) == 2
    await (await ff.submit(shows, render(str(tmp_path / "out"), 2).file)).result()
    assert seen[0] == seen[1] != seen[2]
