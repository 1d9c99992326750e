"""A result that a race, a quorum or a list of outcomes passes on has the type of its own task."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from flowfabric import App, Context, Outcome, SyncContext
from flowfabric.contract import limits
from flowfabric.worker import calls

app = App("joined")
seen: list[object] = []


@pytest.fixture
def flowfabric_app() -> App:
    seen.clear()
    return app


@dataclass
class Accepted:
    order: int


@dataclass
class Declined:
    """It has the same JSON as the other."""

    order: int


@app.task
async def accept(ctx: Context, after: int = 60) -> Accepted:
    await ctx.sleep("think", after)
    return Accepted(1)


@app.task
async def decline(ctx: Context, after: int = 1) -> Declined:
    await ctx.sleep("think", after)
    return Declined(1)


@app.task
async def count() -> int:
    return 7


def shapes():
    """Return parts of workflows by name, each with its result."""

    def first(flow):
        return flow.first([flow.add(accept), flow.add(decline)])

    def quorum(flow):
        return flow.quorum([flow.add(accept), flow.add(decline), flow.add(count)], need=2)

    return {
        "race": (lambda flow: flow.race([accept, decline]), Declined(1)),
        "first": (first, Declined(1)),
        "first_wins": (lambda flow: flow.race([decline, accept]), Declined(1)),
        "quorum": (quorum, [7, Declined(1)]),
        "maps": (lambda flow: flow.first([flow.map(accept, [9]), flow.map(decline, [1])]), [Declined(1)]),
        "outcomes": (
            lambda flow: flow.outcomes([flow.add(accept), flow.add(count), first(flow), first(flow)]),
            [Outcome(value=each) for each in (Accepted(1), 7, Declined(1), Declined(1))],
        ),
        "nested": (lambda flow: flow.first([flow.add(accept), quorum(flow)]), [7, Declined(1)]),
    }


@app.task
async def calling(ctx: Context, shape: str) -> None:
    seen.append(await ctx.call(shapes()[shape][0](app.workflow("joins"))))
    await ctx.sleep("again", 1)


@app.task
async def racing(ctx: Context) -> None:
    seen.append(await ctx.race([accept, decline]))
    await ctx.sleep("again", 1)


@app.task
def racing_plainly(ctx: SyncContext) -> None:
    seen.append(ctx.race([accept, decline]))
    ctx.sleep("again", 1)


@app.task
async def racing_for_a_number(ctx: Context) -> None:
    seen.append(await ctx.race([accept, count]))
    await ctx.sleep("again", 1)


@pytest.mark.parametrize("shape", shapes())
async def test_clients_and_callers_get_the_type_of_each_task(ff, shape) -> None:
    build, expected = shapes()[shape]
    assert await (await ff.submit(build(app.workflow("joins")))).result() == expected
    await (await ff.submit(calling, shape=shape)).result()
    assert seen == [expected] * 2


@pytest.mark.parametrize("task", [racing, racing_plainly])
@pytest.mark.parametrize("kept_bytes", [0, limits.JOURNAL_BYTES_MAX])
async def test_a_race_has_the_type_of_its_winner_at_each_start(ff, task, kept_bytes, monkeypatch) -> None:
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", kept_bytes)
    await (await ff.submit(task)).result()
    assert seen == [Declined(1)] * 2


@pytest.mark.parametrize(("task", "expected"), [(racing, Accepted(1)), (racing_for_a_number, 7)])
async def test_a_result_without_winners_has_the_first_type_that_fits(ff, task, expected, monkeypatch) -> None:
    """Earlier versions stored it so, and their runs go on with the value that they had."""

    async def without_winners(stores, flow_id, task, result):
        return result

    monkeypatch.setattr(calls, "with_winners", without_winners)
    await (await ff.submit(task)).result()
    assert seen == [expected] * 2


def test_a_race_of_one_type_is_stored_as_its_result_alone() -> None:
    flow = app.workflow("joins")
    maps = flow.first([flow.map(accept, [1]), flow.map(accept, [2])])
    for part in (flow.race([accept, accept.using(priority=1)]), flow.race(["one", "other"]), maps):
        assert not part.task.mixed_joins
