"""notice.list: the latest notices, and what came of them."""

from __future__ import annotations

import pytest

from flowfabric.contract.notice import ADDRESS_VARIABLE
from flowfabric.contract.relations import NOTICE_LANE
from tests.conformance.world import World


async def test_notices_are_listed_here_alone(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each waits until a server has sent it; no list of executions or lanes shows it."""
    monkeypatch.setenv(ADDRESS_VARIABLE, "http://127.0.0.1:1/hook?key=secret")
    first = await world.notice.test()
    world.clock.advance(1)
    second = await world.notice.test()
    found = await world.notice.list()
    assert found.address == "http://127.0.0.1"
    assert [(each.notice_id, each.notice.type, each.state) for each in found.notices] == [
        (second.notice_id, "test", "waiting"),
        (first.notice_id, "test", "waiting"),
    ]
    assert (await world.execution.list()).executions == ()
    assert (await world.execution.count()).counts == ()
    assert (await world.lane.list()).lanes == ()


async def test_a_notice_that_is_removed_meanwhile_is_left_out(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ADDRESS_VARIABLE, "http://127.0.0.1:1/hook")
    await world.notice.test()
    await world.execution.complete(await world.claim_one(lanes=(NOTICE_LANE,)))
    list_runs = world.backend.execution.list

    async def list_and_remove(command):
        page = await list_runs(command)
        await world.advance(7 * 86_400_000)
        return page

    monkeypatch.setattr(world.backend.execution, "list", list_and_remove)
    assert (await world.notice.list()).notices == ()
