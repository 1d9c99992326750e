"""A call whose result is too large to store with the steps behaves like any other call."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial

import msgspec
import pytest

from flowfabric import App, Context, PermanentError, StepFailed
from flowfabric.client.facade import Client
from flowfabric.client.merged_results import read_result
from flowfabric.contract.errors import ExecutionNotFound
from flowfabric.contract.execution import ExecutionList
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import PublicState
from flowfabric.contract.suspension import SuspensionList
from flowfabric.worker import Worker, calls
from flowfabric.worker.history import history_from, read_history
from flowfabric.worker.history_check import play
from tests.worker.rig import Rig, until
from tests.worker.test_changed_steps import log_of

done: Counter[str] = Counter()
withdrawn: list[tuple[int, int]] = []


@pytest.fixture(autouse=True)
def no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", 0)
    done.clear()
    withdrawn.clear()


async def render(label: str) -> str:
    done[label] += 1
    return f"{label} {done[label]}"


def version(name: str, *, is_step: bool = False, **options) -> App:
    """Make a version that renders a page under this name, and waits twice."""
    app = App("print")
    task = app.task(render, keep="1m")

    @app.task(**options)
    async def book(ctx: Context) -> list[str]:
        cover = await ctx.step("cover", render, "cover")
        page = await (ctx.step(name, render, "page") if is_step else ctx.call(task.using(name=name), "page"))
        await ctx.wait_for_signal("review")
        await ctx.wait_for_signal("last")
        return [cover, page, await ctx.step("index", render, "index")]

    return app


async def answer(rig: Rig, run, *keys: str, name: str = "approved") -> None:
    async def waits_for(key: str) -> bool:
        waits = (await rig.stores.suspension.list(SuspensionList())).suspensions
        return any(each.key == key for wait in waits for each in wait.waitpoints)

    for key in keys:
        await until(partial(waits_for, key))
        await rig.answer(run.id, key, name=name)


async def begun(rig: Rig, name: str = "old"):
    """Return a run that has its page, and waits for its review."""
    async with Worker(rig.stores, version(name)):
        run = Client(rig.stores).run(await rig.submit("book"))
        await answer(rig, run, "review")
        await rig.until_state(run.id, PublicState.SUSPENDED)
    return run


async def test_a_new_name_gets_a_warning(rig: Rig) -> None:
    run = await begun(rig)
    async with Worker(rig.stores, version("new")):
        await rig.answer(run.id, "last")
        assert await run.result(timeout="20s") == ["cover 1", "page 2", "index 1"]
    assert "'new' is new, and nothing asks any more for 'old'" in await log_of(rig, run.id)


@pytest.mark.parametrize(("decision", "page"), [("approved", "page 1"), ("rejected", "page 2")])
async def test_a_person_decides_about_a_new_name(rig: Rig, decision: str, page: str) -> None:
    run = await begun(rig)
    async with Worker(rig.stores, version("new", on_changed_steps="ask")):
        await rig.answer(run.id, "last")
        await answer(rig, run, "new: new or renamed", name=decision)
        assert await run.result(timeout="20s") == ["cover 1", page, "index 1"]


@pytest.mark.parametrize("name", ["old", "new"])
async def test_a_check_finds_a_new_name(rig: Rig, name: str) -> None:
    run = await begun(rig)
    history = await read_history(rig.stores, run.id, (await rig.describe(run.id)).created_at_ms + 1_000)
    verdict = await asyncio.to_thread(play, history, version(name).tasks["book"])
    assert (verdict.outcome == "goes_on", "'old'" in verdict.message) == (name == "old", name == "new")


@pytest.mark.parametrize("failed_attempts", [0, 1])
@pytest.mark.parametrize("labels", [["a", "b"], ["a", "torn"], ["torn"]])
async def test_a_check_looks_past_a_map(rig: Rig, labels: list[str], failed_attempts: int) -> None:
    def mapping(name: str) -> App:
        app = App("print")

        @app.task(retries=0)
        async def page(label: str) -> str:
            if label == "torn":
                raise ValueError(label)
            return label

        @app.task(retries=1, backoff="1ms")
        async def book(ctx: Context) -> None:
            pages = await ctx.map(page, labels, return_exceptions=True)
            if ctx.attempt < failed_attempts:
                raise ConnectionError
            for number, each in enumerate(pages):
                await ctx.step(f"{name} {number} {isinstance(each, str)}", render, "page")
            await ctx.wait_for_signal("review")
            await ctx.wait_for_signal("last")

        return app

    async with Worker(rig.stores, mapping("old")):
        run = Client(rig.stores).run(await rig.submit("book"))
        await answer(rig, run, "review")
        await rig.until_state(run.id, PublicState.SUSPENDED)
    read = await read_history(rig.stores, run.id, (await rig.describe(run.id)).created_at_ms + 1_000)
    history = history_from(msgspec.json.encode(read))
    assert history.attempt_index == failed_attempts
    same, renamed = [
        await asyncio.to_thread(play, history, mapping(name).tasks["book"]) for name in ("old", "new")
    ]
    assert (same.outcome, same.message) == ("goes_on", "waits for 'last'")
    assert renamed.outcome == "fails"
    assert "asks no more for 'old 0" in renamed.message


async def test_a_step_in_its_place_runs_with_a_warning(rig: Rig) -> None:
    """Only a call can read the result of a run."""
    run = await begun(rig)
    async with Worker(rig.stores, version("old", is_step=True)):
        await rig.answer(run.id, "last")
        assert await run.result(timeout="20s") == ["cover 1", "page 2", "index 1"]
    assert (await log_of(rig, run.id)).startswith(
        "step 'old' runs, although a call of that name has succeeded"
    )


@pytest.mark.parametrize("name", ["page", "p" * 120])
async def test_a_rerun_begins_at_it(rig: Rig, name: str) -> None:
    run = await begun(rig, name)
    async with Worker(rig.stores, version(name)):
        await rig.answer(run.id, "last")
        await run.result(timeout="20s")
        await run.rerun(from_step=name)
        await answer(rig, run, "review", "last")
        assert await run.result(timeout="20s") == ["cover 1", "page 2", "index 2"]


app = App("print")
brief = app.task(render, keep="1m")


@app.task
async def reprint(ctx: Context) -> list[str]:
    page = await ctx.call(brief, "page")
    return [page, await ctx.step("index", render, "index")]


@pytest.fixture
def flowfabric_app() -> App:
    return app


async def test_a_rerun_warns_if_retention_has_removed_its_run(ff, caplog) -> None:
    run = await ff.submit(reprint)
    await run.result()
    await ff.advance(hours=1)
    await ff.client.run(run.id).rerun(from_step="index")
    assert await run.result() == ["page 2", "index 2"]
    before, after = caplog.messages
    assert "retention has removed its run" in before and "gets another result" in after


@app.task
async def proof(ctx: Context, page: int) -> str:
    if ctx.attempt:
        await ctx.wait_for_signal("corrected")
    return "proof"


@app.task(retries=1, backoff="1h")
async def publish(ctx: Context, is_mapped: bool) -> None:
    await (ctx.map(proof, [1]) if is_mapped else ctx.call(proof, 1))
    await ctx.step("index", render, "index")
    raise ConnectionError


@pytest.mark.parametrize("is_mapped", [False, True])
async def test_a_check_cannot_look_past_a_call_that_is_being_rerun(ff, is_mapped: bool) -> None:
    run = await ff.client.submit(publish, is_mapped=is_mapped)
    await ff.advance(seconds=10)
    (called,) = (await ff.backend.execution.list(ExecutionList(kind="proof"))).executions
    await ff.client.run(called.execution_id).rerun()
    await ff.advance(seconds=10)
    verdict = await asyncio.to_thread(play, await read_history(ff.backend, run.id, 0), publish)
    assert verdict.outcome == "unknown" and "runs again" in verdict.message


@app.task
async def scan(ctx: Context, page: int, takes_s: int, then: str) -> int:
    await ctx.sleep("scanning", 100 if ctx.attempt else takes_s)
    if ctx.attempt and then == "fails":
        raise PermanentError("torn")
    return page


async def rerun_scans(ff, pages: list[int]) -> None:
    scans = (
        await ff.backend.execution.list(ExecutionList(kind="scan", state=PublicState.COMPLETED))
    ).executions
    for called in (ff.client.run(each.execution_id) for each in scans):
        if await called.result() in pages:
            await called.rerun()


@app.task
async def caption(page: int) -> int:
    done[f"caption {page}"] += 1
    return page


@app.task
async def album(ctx: Context, gap_s: int, then: str) -> list[int]:
    async def branch(page: int) -> int:
        with suppress(StepFailed):
            await ctx.call(scan, page, 1 + page * gap_s, then)
        text = await ctx.call(caption, page)
        await ctx.sleep(f"dry {page}", 20)
        return await ctx.step(f"print {page}", int, text)

    done["starts"] += 1
    return await asyncio.gather(*map(branch, range(3)))


@pytest.mark.parametrize("then", ["succeeds", "fails"])
@pytest.mark.parametrize("gap_s", [0, 1])
@pytest.mark.parametrize("pages", [[0], [1], [0, 1]])
async def test_no_branch_overtakes_a_call_that_is_being_rerun(ff, pages, gap_s: int, then: str) -> None:
    """Else the branches swap the numbers of their next calls, and get each other's results."""
    run = await ff.client.submit(album, gap_s=gap_s, then=then)
    await ff.advance(seconds=10)
    await rerun_scans(ff, pages)
    done["starts"] = 0
    await ff.advance(seconds=200)
    assert await run.result(timeout=0) == [0, 1, 2]
    assert [done[f"caption {page}"] for page in range(3)] == [1, 1, 1]
    assert done["starts"] <= 4  # it does not poll


@app.task
async def folder(ctx: Context) -> list[int]:
    async def branch(page: int, takes_s: int) -> int:
        await ctx.call(scan.using(name=f"scan {page}"), page, takes_s, "succeeds")
        await ctx.step(f"file {page}", int, page)
        return await ctx.call(scan, page + 10, 20 + 10 * page, "succeeds")

    return await asyncio.gather(branch(0, 1), branch(1, 2), branch(2, 15))


@pytest.mark.parametrize("page", [0, 1])
async def test_calls_that_end_beside_a_rerun_are_no_sign_of_a_change(ff, page: int, caplog) -> None:
    run = await ff.client.submit(folder)
    await ff.advance(seconds=10)
    await rerun_scans(ff, [page])
    await ff.advance(seconds=200)
    assert await run.result(timeout=0) == [10, 11, 12] and not caplog.messages


@app.task
async def exhibit(ctx: Context, gap_s: int, naming: str) -> None:
    async def branch(page: int) -> None:
        await ctx.call(scan, page, 1 + page * gap_s, "succeeds")
        if naming == "call":
            name, frame = "caption", await ctx.call(caption, page)
        else:
            name = ctx.unique_name("frame") if naming == "numbered" else f"frame {page}"
            frame = await ctx.step(name, int, page)
        await ctx.undo(name, lambda: withdrawn.append((page, frame)))

    await asyncio.gather(*map(branch, range(3)), return_exceptions=gap_s == 2)
    await ctx.wait_for_signal("opening")


@pytest.mark.parametrize("naming", ["numbered", "call", "own"])
@pytest.mark.parametrize("gap_s", [0, 1, 2])
@pytest.mark.parametrize("page", [0, 1])
async def test_an_undoing_takes_no_number_past_a_lost_result(ff, page: int, gap_s: int, naming: str) -> None:
    """Else the other branches undo each other's steps."""
    run = await ff.client.submit(exhibit, gap_s=gap_s, naming=naming)
    await ff.advance(seconds=10)
    await rerun_scans(ff, [page])
    await run.cancel()
    await ff.advance(seconds=200)
    assert (await run.describe()).undoing.public_state is PublicState.FAILED
    assert all(page == frame for page, frame in withdrawn)
    assert len(withdrawn) == 2 if naming == "own" else len(withdrawn) >= page * bool(gap_s)


async def test_a_check_sees_a_caller_between_the_end_of_its_call_and_the_result(ff) -> None:
    """The caller has stored the signal of that end, and the call has been rerun since."""
    run = await ff.client.submit(album, gap_s=100, then="succeeds")
    await ff.advance(seconds=10)
    history = await read_history(ff.backend, run.id, 0)
    (came,) = (each for each in history.journal.steps if each.name == "scan: came")
    signal = msgspec.structs.replace(came, name="scan~0", is_note=False, payload=Payload(b"[]"))
    history = msgspec.structs.replace(
        history,
        journal=msgspec.structs.replace(history.journal, steps=(signal,)),
        called=tuple(msgspec.structs.replace(each, end=None) for each in history.called),
    )
    assert (await asyncio.to_thread(play, history, album)).outcome == "goes_on"


@pytest.mark.parametrize("is_mapped", [False, True])
@pytest.mark.parametrize("change", ["rerun", "removal"])
async def test_a_history_is_read_while_its_call_changes(
    ff, monkeypatch, is_mapped: bool, change: str
) -> None:
    run = await ff.client.submit(publish, is_mapped=is_mapped)
    await ff.advance(seconds=10)
    (called,) = (await ff.backend.execution.list(ExecutionList(kind="proof"))).executions

    async def read_late(stores, command):
        if change == "removal":
            raise ExecutionNotFound
        await ff.client.run(called.execution_id).rerun()
        return await read_result(stores, command)

    monkeypatch.setattr("flowfabric.worker.history.read_result", read_late)
    history = await read_history(ff.backend, run.id, 0)
    assert [each.end for each in history.called] == [None] * (change == "rerun")
