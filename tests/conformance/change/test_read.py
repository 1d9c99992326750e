"""change.read: the feed of what happens to executions, which a reader follows and resumes."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import pytest

from flowfabric.contract import limits
from flowfabric.contract.change import Change, ChangeSignal
from flowfabric.contract.conditions import Single
from flowfabric.contract.errors import InvalidInput, Unavailable
from tests.conformance.flow.building import ids_of, member
from tests.conformance.world import TTL_MS, World, retrying

FLOW = "{fp:1}:00000000-0000-4000-8000-000000000000"


async def begin(world: World, **filters: Any) -> str:
    """Follow the feed from now on."""
    page = await world.change.read(**filters)
    assert (page.changes, page.trimmed) == ((), False)
    return page.next_cursor


async def read(world: World, after: str, **fields: Any) -> tuple[list[Change], str]:
    """Read everything after a cursor."""
    found: list[Change] = []
    while True:
        page = await world.change.read(after=after, **fields)
        assert not page.trimmed
        if not page.changes and page.next_cursor == after:
            return found, after
        found += page.changes
        after = page.next_cursor


async def test_a_life(world: World) -> None:
    """Everything that lists show of an execution is told in order, each step once."""
    await world.create(lane="before")
    after = await begin(world)
    lease = await world.leased(policy=retrying(delay_ms=1_000))
    await world.lease.renew(lease)
    await world.execution.progress(lease, percent=10)
    await world.execution.fail(lease)
    await world.advance(1_000)
    lease = await world.claim_one()
    await world.advance(TTL_MS)
    await world.execution.set_tags(lease.execution_id, tags={"a.b": "c"})
    await world.execution.complete(await world.claim_one())
    await world.execution.replay(lease.execution_id)
    await world.execution.cancel(lease.execution_id)
    found, _ = await read(world, after)
    assert [change.name.value for change in found] == [
        *("created", "leased", "changed", "changed", "leased", "lost", "changed", "leased", "completed"),
        *("changed", "cancelled"),
    ]
    assert {change.execution_id for change in found} == {lease.execution_id}
    assert found[-1].execution == await world.execution.read_info(lease.execution_id)
    assert [found[0].at_ms, found[-1].at_ms] == [world.now_ms - 1_000 - TTL_MS, world.now_ms]


async def test_signals(world: World) -> None:
    """An accepted signal is told once: what it was, who sent it, and whether the run goes on by it."""
    lease = await world.leased(tags={"app.customer": "acme"})
    made = await world.suspension.create_waitpoint(lease, key="two words/é")
    after = await begin(world)
    by_token = {"waitpoint_token": made.token, "idempotency_key": "k"}
    kept = await world.signal.deliver(**by_token)
    await world.signal.deliver(**by_token)
    await world.suspension.suspend(lease, condition=Single(waitpoint="two words/é", name="it's 100% fine"))
    decided = await world.signal.decide(
        lease.execution_id, waitpoint_id=made.waitpoint_id, name="it's 100% fine", actor="anna b"
    )
    found, _ = await read(world, after, tag="app.customer=acme")
    assert [change.name for change in found] == ["signalled", "changed", "signalled", "changed"]
    assert [change.signal for change in found if change.signal is not None] == [
        ChangeSignal(
            signal_id=kept.signal_id, waitpoint="two words/é", name="", source="token", resumed=False
        ),
        ChangeSignal(
            signal_id=decided.signal_id,
            waitpoint="two words/é",
            name="it's 100% fine",
            source="anna b",
            resumed=True,
            via="claimed",
        ),
    ]
    only, _ = await read(world, after, names=("signalled",), namespace="other")
    assert only == []


async def test_resuming_loses_nothing(world: World) -> None:
    """Whatever the page size, a reader that goes on at a cursor gets every change once, across all partitions."""
    after = await begin(world)
    created = [await world.create(lane=f"lane-{index % 3}") for index in range(20)]
    for limit in (1, 7, 100):
        found, _ = await read(world, after, limit=limit)
        assert sorted(change.execution_id for change in found) == sorted(created)
    _, end = await read(world, after)
    assert await read(world, end) == ([], end)


async def test_filters(world: World) -> None:
    """A reader gets the changes of a namespace, lane, kind or tag, or only some kinds of change."""
    after = await begin(world)
    made = {
        "namespace": await world.create(namespace="other"),
        "lane": await world.create(lane="other"),
        "kind": await world.create(kind="other"),
        "tag": await world.create(tags={"app.customer": "acme"}),
    }
    await world.execution.cancel(made["kind"])
    for filters, names in (
        ({"namespace": "other"}, ["namespace"]),
        ({"lane": "other"}, ["lane"]),
        ({"kind": "other"}, ["kind", "kind"]),
        ({"tag": "app.customer=acme"}, ["tag"]),
        ({"tag": "app.customer"}, ["tag"]),
        ({"tag": "app.customer=x"}, []),
        ({"names": ("cancelled",)}, ["kind"]),
    ):
        found, _ = await read(world, after, **filters)
        assert [change.execution_id for change in found] == [made[name] for name in names], filters


async def test_flows(world: World) -> None:
    """A reader gets the changes of the flows that it names and of their own members, not of what is in these."""
    after = await begin(world)
    members = (member("a"), member("inner", is_flow=True), member("deep", within="inner"))
    flow = (await world.flow.create(flow_kind="f", members=members)).flow_id
    other = (await world.flow.create(flow_kind="f", members=members)).flow_id
    await world.create()
    ids = await ids_of(world, flow)
    for flow_ids, expected in (
        ((flow,), {flow, ids["a"], ids["inner"]}),
        ((ids["inner"],), {ids["inner"], *(await ids_of(world, ids["inner"])).values()}),
        (
            (flow,) * (limits.CHANGE_FLOWS_MAX - 1) + (other,),
            {flow, other, *ids.values(), *(await ids_of(world, other)).values()},
        ),
    ):
        found, _ = await read(world, after, flow_ids=flow_ids)
        assert {change.execution_id for change in found} == expected


async def test_a_reader_waits(world: World) -> None:
    """A read with `wait_ms` is answered by the next change that it wants, not by others."""
    after = await begin(world)
    waiting = asyncio.create_task(world.change.read(after=after, lane="wanted", wait_ms=20_000))
    await world.create(lane="other")
    wanted = await world.create(lane="wanted")
    page = await waiting
    assert [change.execution_id for change in page.changes] == [wanted]


async def test_a_cursor_beyond_the_end_is_of_another_store(world: World) -> None:
    after = await begin(world)
    created = await world.create()
    page = await world.change.read(after="9" * 18 if after.isdigit() else "fffffff-1")
    assert page.trimmed and [change.execution_id for change in page.changes] == [created]


async def test_it_ends_when_nobody_reads(world: World) -> None:
    """An hour after the last read nothing is written any more; who comes back is told that something is missing."""
    after = await begin(world)
    await world.create()
    await world.advance(limits.CHANGES_KEPT_MS - 1)
    assert len((await read(world, after))[0]) == 1
    await world.advance(limits.CHANGES_KEPT_MS + 1)
    await world.create()
    await world.backend.timers.sweep()
    page = await world.change.read(after=after)
    assert page.trimmed
    after = page.next_cursor
    created = await world.create()
    assert [change.execution_id for change in (await read(world, after))[0]] == [created]


@pytest.mark.parametrize(
    "fields",
    [
        {"after": "x y"},
        {"after": "\x00"},
        {"after": "x" * (limits.CHANGE_CURSOR_LENGTH_MAX + 1)},
        {"limit": 0},
        {"wait_ms": limits.WAIT_MAX_MS + 1},
        {"lane": "a b"},
        {"flow_ids": ("x",)},
        {"flow_ids": (FLOW,) * (limits.CHANGE_FLOWS_MAX + 1)},
    ],
    ids=str,
)
async def test_malformed(world: World, fields: dict[str, Any]) -> None:
    """A foreign cursor and values out of range are refused."""
    await world.refused(InvalidInput, world.change.read(**fields))


@pytest.mark.every_store
async def test_a_wait_passes_over_unwanted_changes(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The wanted change is many pages behind the cursor, and nothing happens any more that would wake the reader."""
    monkeypatch.setattr(f"{type(local.backend.change).__module__}.LOOKED_AT_MAX", 2)
    after = await begin(local)
    for _ in range(30):
        await local.create(namespace="other")
    wanted = await local.create()
    page = await local.change.read(after=after, namespace="default", wait_ms=5_000)
    assert [each.execution_id for each in page.changes] == [wanted]


@pytest.mark.every_store
async def test_a_reader_gets_on_although_each_wait_meets_an_error(local: World, monkeypatch) -> None:
    module = sys.modules[type(local.backend.change).__module__]
    wait_for_changes = module.wait_for_changes

    def failing(read_page, *args):
        readers = [read_page] * 2

        async def read_two(cursor):
            if not readers:
                raise Unavailable("all connections are in use")
            return await readers.pop()(cursor)

        return wait_for_changes(read_two, *args)

    after = await begin(local)
    for _ in range(30):
        await local.create(namespace="other")
    wanted = await local.create()
    monkeypatch.setattr(module, "LOOKED_AT_MAX", 2)
    monkeypatch.setattr(module, "wait_for_changes", failing)
    while not (page := await local.change.read(after=after, namespace="default", wait_ms=5_000)).changes:
        after = page.next_cursor
    assert [each.execution_id for each in page.changes] == [wanted]
