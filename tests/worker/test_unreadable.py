"""A result that cannot be read is no failure of its step: `except Exception` takes no other way because of it."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from flowfabric import App, Context, SyncContext, TaskFailed

app = App("unreadable")
done: list[str] = []
deployed: list[bool] = []


@pytest.fixture
def flowfabric_app() -> App:
    done.clear()
    deployed.clear()
    return app


def charge() -> str:
    done.append("charge")
    return "receipt" * 20_000


def charge_in_cents() -> int:
    """The same step after a deploy."""
    return 5


def current_charge():
    return charge_in_cents if deployed else charge


@app.task
async def caught(ctx: Context) -> None:
    try:
        await ctx.step("charge", current_charge())
    except Exception:
        await ctx.step("apologise", done.append, "apologise")
        return
    await ctx.wait_for_signal("ship")


@app.task
def caught_plainly(ctx: SyncContext) -> None:
    try:
        ctx.step("charge", current_charge())
    except Exception:
        ctx.step("apologise", done.append, "apologise")
        return
    ctx.wait_for_signal("ship")


@app.task
async def collected(ctx: Context) -> None:
    (found,) = await asyncio.gather(ctx.step("charge", current_charge()), return_exceptions=True)
    if isinstance(found, str):
        await ctx.wait_for_signal("ship")


@app.task
async def grouped(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.step("charge", current_charge()))
    await ctx.wait_for_signal("ship")


TASKS = [caught, caught_plainly, collected, grouped]


@pytest.mark.parametrize("task", TASKS)
async def test_a_result_of_another_type_fails_the_run(ff, task) -> None:
    run = await ff.submit(task)
    await ff.advance(seconds=1)
    deployed.append(True)
    await run.signal("ship")
    with pytest.raises(TaskFailed) as failed:
        await run.result()
    assert (failed.value.category, done) == ("step_decode_error", ["charge"])


@pytest.fixture
def place(tmp_path, monkeypatch):
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS", str(tmp_path / "place"))
    (tmp_path / "place").mkdir()
    return tmp_path / "place"


@pytest.mark.parametrize("task", TASKS)
async def test_a_large_result_that_is_missing_is_waited_for(place, ff, task) -> None:
    run = await ff.submit(task)
    await ff.advance(seconds=1)
    away = place.rename(place.with_name("away"))
    place.mkdir()
    await run.signal("ship")
    await ff.advance(seconds=30)
    assert await run.state not in ("completed", "failed")
    shutil.copytree(away, place, dirs_exist_ok=True)
    await run.result()
    assert done == ["charge"]
