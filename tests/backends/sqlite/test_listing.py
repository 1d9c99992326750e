"""Listing more than one call looks at: the bounds of SQLite's one big table."""

from __future__ import annotations

import re
import sqlite3
from pathlib import Path

import pytest

from flowfabric.backends.clock import ManualClock
from flowfabric.backends.sqlite import listing
from flowfabric.backends.sqlite.backend import SqliteBackend
from flowfabric.backends.sqlite.rows import Snapshot
from flowfabric.contract import limits
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.execution import ExecutionChangeMany, ExecutionHeld, ExecutionList
from flowfabric.contract.execution_lists import LIVE
from flowfabric.contract.ids import Kind
from flowfabric.contract.states import PublicState
from tests.backends.sqlite.store import create, create_many, opened


async def every(store: SqliteBackend, **fields: object) -> tuple[list[str], int]:
    """List all pages; return the ids and how many calls it took."""
    found: list[str] = []
    calls, cursor = 0, None
    while True:
        page = await store.execution.list(ExecutionList(cursor=cursor, **fields))  # type: ignore[arg-type]
        calls += 1
        found += [info.execution_id for info in page.executions]
        cursor = page.next_cursor
        if cursor is None:
            return found, calls


async def test_a_rare_match_is_found_in_bounded_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One match among many is found by going on with the cursor: a call looks at so many; so is one by prefix."""
    monkeypatch.setattr(limits, "LIST_LOOKED_AT_MAX", 1_000)
    clock = ManualClock()
    async with opened(tmp_path / "store.db", clock=clock) as store:
        await create_many(store, 950)
        clock.advance(1_000)
        rare = await create(store, kind=Kind("rare"), tags={"app.colour": "red"})
        clock.advance(1_000)
        await create_many(store, 1_550)
        assert await every(store, kind=Kind("rare")) == ([rare], 3)
        assert await every(store, tag="app.colour=red") == ([rare], 1)
        assert await every(store, tag="app.colour") == ([rare], 3)
        assert await every(store, tag="app.colour=blue") == ([], 1)
        at_ms = clock.now_ms() - 1_000
        assert await every(store, created_from_ms=at_ms, created_before_ms=at_ms + 1) == ([rare], 1)
        assert (await every(store, id_prefix=rare[-36:-20])) == ([rare], 1)
        found, calls = await every(store, created_before_ms=at_ms, limit=100)
        assert (len(found), calls) == (950, 10)


async def test_what_is_held_is_found_behind_all_that_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However many have ended, and however many wait, the oldest of each task says what it waits for."""
    clock = ManualClock()
    async with opened(tmp_path / "store.db", clock=clock) as store:
        await create_many(store, 450)
        await store.execution.change_many(ExecutionChangeMany(action="cancel", states=LIVE, limit=450))
        monkeypatch.setattr(limits, "LIST_LOOKED_AT_MAX", 100)
        clock.advance(1_000)
        await create_many(store, 150)
        await create(store, kind=Kind("rare"))
        held = (await store.execution.held(ExecutionHeld())).groups
        assert sorted((group.kinds[0], group.count) for group in held)[-1] == ("rare", 1)
        assert sum(group.count for group in held) == 151


@pytest.mark.parametrize("cursor", ["x", "9" * 30, "0x1", "a1"])
async def test_a_cursor_of_somebody_else_is_refused(tmp_path: Path, cursor: str) -> None:
    """A cursor that no listing returned is invalid input."""
    async with opened(tmp_path / "store.db") as store:
        with pytest.raises(InvalidInput):
            await store.execution.list(ExecutionList(cursor=cursor))


async def test_a_prefix_may_end_anywhere(tmp_path: Path) -> None:
    """Every beginning of an id's uuid finds it, with its dashes where a uuid has them; others find nothing."""
    async with opened(tmp_path / "store.db") as store:
        execution_id = await create(store)
        uuid = execution_id[-36:]
        for length in range(2, 37):
            assert await every(store, id_prefix=uuid[:length]) == ([execution_id], 1)
        for wrong in ("-" + uuid[1:5], uuid[:8] + "a", uuid.replace("-", "")[:12]):
            assert await every(store, id_prefix=wrong) == ([], 1)


async def test_no_list_goes_through_everything(tmp_path: Path) -> None:
    """Only a list that anything may be on is read in the order of the rows, which ends soon; others use their index."""
    async with opened(tmp_path / "store.db"):
        connection = sqlite3.connect(tmp_path / "store.db")
        for statements in (listing._PAGE, listing._LOOKED_AT):
            for (way, order), statement in statements.items():
                given = dict.fromkeys(re.findall(r":(\w+)", statement))
                plan = [row[3] for row in connection.execute(f"EXPLAIN QUERY PLAN {statement}", given)]
                reads = next(step for step in plan if " execution" in step)
                assert ("PRIMARY KEY (rowid=?)" in reads or " INDEX " in reads) == (way != "among_all"), (
                    way,
                    order,
                    plan,
                )
        connection.close()


async def test_a_page_costs_the_same_however_many_there_are(tmp_path: Path) -> None:
    """What a page of the newest costs SQLite does not grow with what is stored, filtered or not."""
    async with opened(tmp_path / "store.db", clock=ManualClock()) as store:
        connection = sqlite3.connect(tmp_path / "store.db")
        steps = 0

        def count() -> None:
            nonlocal steps
            steps += 1

        def cost(command: ExecutionList) -> int:
            nonlocal steps
            steps = 0
            listing.list_executions(Snapshot(connection, 0), command)
            return steps

        connection.set_progress_handler(count, 100)
        pages = [
            ExecutionList(limit=10, **fields)  # type: ignore[arg-type]
            for fields in ({}, {"state": PublicState.WAITING}, {"kind": Kind("k")})
        ]
        await create_many(store, 300)
        few = [cost(page) for page in pages]
        await create_many(store, 3_000)
        assert all(cost(page) <= 1.5 * before for page, before in zip(pages, few, strict=True))
        connection.close()
