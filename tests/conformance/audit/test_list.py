"""audit.list: who changed what, newest first, for as long as it is kept."""

from __future__ import annotations

import pytest

from flowfabric.backends.composed import audit
from flowfabric.contract import limits
from flowfabric.contract.audit import AuditEntry
from flowfabric.contract.errors import InvalidInput
from tests.conformance.world import World

DAY_MS = 24 * audit.VOLUME_MS


def entry(world: World, actor: str, number: int = 0) -> AuditEntry:
    about = {"lane": f"lane-{number}"}
    return AuditEntry(at_ms=world.now_ms, actor=actor, operation="lane.set_state", about=about)


async def write(world: World, *entries: AuditEntry) -> None:
    await world.backend.write_audit(entries, DAY_MS)


async def test_entries_are_kept_apart(world: World) -> None:
    """They are read newest first, by who, what and when, and no list of runs or lanes shows where they lie."""
    await write(world, entry(world, "ann", 1), entry(world, "ben", 2))
    await world.advance(2 * audit.VOLUME_MS)
    await write(world, entry(world, "ann", 3))
    page = await world.audit.list()
    assert page.entries[0].about["lane"] == "lane-3"
    assert len(page.entries) == 3 and page.next_cursor is None
    assert [each.actor for each in (await world.audit.list(actor="Ben ")).entries] == ["ben"]
    assert len((await world.audit.list(operation="lane")).entries) == 3
    assert len((await world.audit.list(contains="lane-2")).entries) == 1
    assert len((await world.audit.list(from_ms=world.now_ms)).entries) == 1
    assert not await world.listed() and not (await world.lane.list()).lanes
    assert not (await world.backend.maintenance.fsck()).findings


async def test_the_last_one_comes_first(world: World) -> None:
    """Also among those of the same millisecond."""
    await write(world, entry(world, "ann", 1), entry(world, "ann", 2))
    await write(world, entry(world, "ann", 3))
    assert [each.about["lane"] for each in (await world.audit.list()).entries] == [
        "lane-3",
        "lane-2",
        "lane-1",
    ]


async def test_pages_leave_nothing_out(world: World) -> None:
    """Entries of one instant stay together, also across volumes and processes."""
    for number in range(6):
        await write(world, entry(world, "ann", 2 * number), entry(world, "ann", 2 * number + 1))
        await world.advance(audit.VOLUME_MS // 2)
    found: list[AuditEntry] = []
    cursor = None
    while True:
        page = await world.audit.list(limit=3, cursor=cursor)
        found += page.entries
        cursor = page.next_cursor
        if cursor is None:
            break
    assert {each.about["lane"] for each in found} == {f"lane-{number}" for number in range(12)}
    assert len(found) == 12


async def test_they_go_when_their_time_is_over(world: World) -> None:
    """Retention removes them like everything else."""
    await write(world, entry(world, "ann"))
    await world.advance(DAY_MS + 1)
    assert not (await world.audit.list()).entries


async def test_refused(world: World) -> None:
    """Malformed filters."""
    await world.refused(InvalidInput, world.audit.list(limit=0))
    await world.refused(InvalidInput, world.audit.list(cursor="x"))
    await world.refused(InvalidInput, world.audit.list(actor="x" * (limits.NAME_LENGTH_MAX + 1)))


@pytest.mark.parametrize("pause_ms", [1, audit.VOLUME_MS // 3, 2 * audit.VOLUME_MS])
async def test_a_search_goes_on_past_the_volumes_of_one_page(
    world: World, monkeypatch, pause_ms: int
) -> None:
    monkeypatch.setattr(audit, "VOLUME_ENTRIES", 1)
    monkeypatch.setattr(audit, "VOLUMES_MAX", 2)
    for number in range(9):
        await write(world, entry(world, "ben" if number % 4 else "ann", number))
        await world.advance(pause_ms)
    found = await world.pages("audit.list", "entries", actor="ann")
    assert [each.about["lane"] for each in found] == ["lane-8", "lane-4", "lane-0"]
