"""A workflow keeps its order and passes its results on, whatever its data looks like."""

from __future__ import annotations

import enum
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

from flowfabric import App, Context

app = App("shapes")
seen: list[Any] = []


@pytest.fixture
def flowfabric_app() -> App:
    seen.clear()
    return app


@app.task
async def echo(value: Any, more: Any = None) -> Any:
    seen.append(value)
    return value


@app.task
async def migrate(ctx: Context) -> None:
    await ctx.sleep("slow", 5)
    seen.append("migrated")


class Model(enum.Enum):
    FAST = "fast"


KEYS = [
    Model.FAST,
    datetime(2030, 1, 1, tzinfo=UTC),
    date(2030, 1, 1),
    timedelta(1),
    b"a",
    1e20,
    1,
    "",
    "a/~",
]


@pytest.mark.parametrize("key", KEYS, ids=repr)
def test_a_result_arrives_under_its_key(ff, key) -> None:
    workflow = app.workflow("keys")
    last = workflow.add(echo, {key: workflow.add(echo, 5).result})
    assert [*ff.submit(last).result().values()] == [5]


MAPS = {
    "after": lambda flow, first, items: flow.after(first).map(echo, items),
    "argument": lambda flow, first, items: flow.map(echo, items, more=first.result),
    "outcomes": lambda flow, first, items: flow.after(first).map(echo, items, return_exceptions=True),
    "twice": lambda flow, first, items: flow.after(flow.after(first).map(echo, [])).map(echo, items),
}


@pytest.mark.parametrize("items", [[], ["item"]], ids=len)
@pytest.mark.parametrize("way", MAPS)
def test_a_map_passes_the_order_on(ff, way, items) -> None:
    workflow = app.workflow("release")
    mapped = MAPS[way](workflow, workflow.add(migrate), items)
    assert workflow.wanted().name == mapped.name
    workflow.add(echo, "published", [mapped.result, mapped.result])
    assert ff.submit(workflow).result() == "published"
    assert seen == ["migrated", *items, "published"]


@pytest.mark.parametrize("key", [None, "order 1"])
async def test_only_a_key_makes_a_duplicate(ff, key, monkeypatch) -> None:
    create = ff.backend.flow.create

    async def with_lost_reply(command):
        await create(command)
        return await create(command)

    monkeypatch.setattr(ff.backend.flow, "create", with_lost_reply)
    run = await ff.client.submit(app.workflow("once").add(echo, 1), idempotency_key=key)
    assert run.duplicate is (key is not None)


JOINS = {
    "first": lambda flow, nodes: flow.first(nodes),
    "quorum": lambda flow, nodes: flow.quorum(nodes, need=2),
    "outcomes": lambda flow, nodes: flow.outcomes(nodes),
    "first of an empty map": lambda flow, nodes: flow.first([flow.map(echo, []), *nodes]),
}


@pytest.mark.parametrize("join", JOINS)
def test_after_holds_for_tasks_behind_a_join(ff, join) -> None:
    flow = app.workflow("ordered")
    joined = JOINS[join](flow.after(flow.add(migrate)), [flow.add(echo, 1), flow.add(echo, 2)])
    assert ff.submit(flow.add(echo, "last", joined.result)).result() == "last"
    assert seen[-2:] == ["migrated", "last"]


@pytest.mark.parametrize("key", [None, "k"])
async def test_a_submit_is_repeated_under_its_id(ff, key) -> None:
    """An unknown outcome names the id for that."""
    flow = app.workflow("once").add(echo, 1)
    run = await ff.client.submit(flow, idempotency_key=key)
    again = await ff.client.submit(flow, idempotency_key=key, execution_id=run.id)
    assert (again.id, again.duplicate) == (run.id, True)
