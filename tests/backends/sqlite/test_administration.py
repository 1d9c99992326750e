"""A store after other programs have analyzed or copied it."""

import re
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import flowfabric
from flowfabric.backends.sqlite import opening
from tests.backends.filling import Filling
from tests.backends.working import create

MANUAL = Path(__file__).parents[3] / "docs/concepts/operating-sqlite.md"


async def test_statistics_of_a_small_store_are_dropped(tmp_path):
    url = f"sqlite:///{tmp_path}/a.db"
    async with flowfabric.connect(url) as ff:
        await create(ff.stores)
    plan = "EXPLAIN QUERY PLAN SELECT * FROM execution e JOIN definition d USING (seq) WHERE e.uuid = x'00'"
    with closing(sqlite3.connect(tmp_path / "a.db")) as other:
        before = other.execute(plan).fetchall()
        other.execute("ANALYZE")
        with closing(opening.open_writer(opening.parse_url(url), None, 0)[0]) as writer:
            assert writer.execute(plan).fetchall() == before
        assert not other.execute("SELECT name FROM sqlite_master WHERE name LIKE 'sqlite_stat%'").fetchall()


async def test_a_dump_opens_with_the_header_of_the_manual(tmp_path):
    async with flowfabric.connect(f"sqlite:///{tmp_path}/a.db") as ff:
        await (filling := Filling(ff.stores)).fill()
    with (
        closing(sqlite3.connect(tmp_path / "a.db")) as old,
        closing(sqlite3.connect(tmp_path / "b.db")) as new,
    ):
        new.executescript("\n".join(old.iterdump()))
        with pytest.raises(flowfabric.Misuse, match=r"\.dump"):
            await flowfabric.connect(f"sqlite:///{tmp_path}/b.db")
        new.executescript(re.search("```sql\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1])
        for name in ("application_id", "user_version", "auto_vacuum"):
            assert new.execute(f"PRAGMA {name}").fetchall() == old.execute(f"PRAGMA {name}").fetchall()
    async with flowfabric.connect(f"sqlite:///{tmp_path}/b.db") as ff:
        report = await ff.stores.maintenance.fsck()
        assert (report.findings, report.executions) == ((), len(filling.made))
