"""Opening a store file, which only SQLite has: what may be opened, and that everything else stays as it was."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import signal
import sqlite3
import sys
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from flowfabric.backends import ManualClock, connect
from flowfabric.backends.sqlite import disk, opening
from flowfabric.backends.sqlite.backend import SqliteBackend
from flowfabric.contract.errors import Corrupt, FlowFabricError, Misuse, Unavailable
from flowfabric.contract.execution import ExecutionReadState
from flowfabric.contract.ids import PartitionCounts
from tests.backends.older.sqlite import restore
from tests.backends.sqlite.store import claim, create, create_many, fingerprint, opened, tamper, url_of

OLDER = Path(__file__).parents[1] / "older"


async def refused(path: Path, kind: type[FlowFabricError], words: str) -> None:
    """Opening is refused with these words, and no file beside or under the path has changed."""
    before = fingerprint(path)
    with pytest.raises(kind, match=words):
        await connect(url_of(path))
    assert fingerprint(path) == before
    assert not path.with_name(path.name + "-wake").exists()


async def test_a_store_is_made_on_first_use(tmp_path: Path) -> None:
    """Opening a file that does not exist makes it, with its folder; opening it again finds what was created."""
    path = tmp_path / "new" / "folder" / "store.db"
    async with opened(path) as store:
        execution_id = await create(store)
    assert path.stat().st_mode & 0o077 == 0
    async with opened(path) as store:
        await store.execution.read_state(ExecutionReadState(execution_id=execution_id))


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("~/a.db", "home/a.db"), ("~/a.db\r", "home/a.db"), ("a.db ", "a.db"), ("~a.db", "~a.db")],
)
def test_a_name_as_people_type_it(
    typed: str, meant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No shell has expanded it. A file that has the literal name is still the store."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    assert opening.parse_url(f"sqlite:///{typed}").path == tmp_path / meant
    (tmp_path / typed).parent.mkdir(exist_ok=True)
    (tmp_path / typed).touch()
    assert opening.parse_url(f"sqlite:///{typed}").path == tmp_path / typed


async def test_closing_leaves_one_file(tmp_path: Path) -> None:
    """After the last close nothing but the store's file is left."""
    async with opened(tmp_path / "store.db") as store:
        await create(store)
    assert [entry.name for entry in tmp_path.iterdir()] == ["store.db"]


async def test_a_relative_url_is_relative_to_the_working_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`sqlite:///name.db` lies in the working folder, also when that changes later."""
    monkeypatch.chdir(tmp_path)
    store = await connect("sqlite:///kept/here.db")
    monkeypatch.chdir("/")
    assert isinstance(store, SqliteBackend)
    await create(store)
    await store.close()
    assert (tmp_path / "kept" / "here.db").is_file()
    assert store.url == "sqlite:///kept/here.db"


@pytest.mark.parametrize(
    "url",
    [
        "sqlite://",
        "sqlite:///",
        "sqlite:////tmp/",
        "sqlite:///a.db?mode=ro",
        "sqlite:///a%00b",
        "mysql://x",
        "x",
    ],
)
async def test_a_malformed_url_is_misuse(url: str) -> None:
    """A URL that names no store is refused."""
    with pytest.raises(Misuse):
        await connect(url)


async def test_a_file_of_another_kind_is_refused(tmp_path: Path) -> None:
    """A text file is not opened and not changed."""
    path = tmp_path / "notes.txt"
    path.write_text("dear diary, " * 50)
    await refused(path, Misuse, "no SQLite file")


async def test_a_folder_is_refused(tmp_path: Path) -> None:
    """A folder is not a store."""
    (tmp_path / "folder").mkdir()
    with pytest.raises(Misuse, match="folder"):
        await connect(url_of(tmp_path / "folder"))


async def test_a_file_of_another_application_is_refused(tmp_path: Path) -> None:
    """A SQLite file that is not a store is not opened and not changed."""
    path = tmp_path / "theirs.db"
    tamper(path, "CREATE TABLE theirs (x)")
    await refused(path, Misuse, "another application")


async def test_a_file_of_a_newer_version_is_refused(tmp_path: Path) -> None:
    """A store that a newer FlowFabric migrated is not opened and not changed."""
    path = tmp_path / "store.db"
    async with opened(path) as store:
        await create(store)
    tamper(path, f"PRAGMA user_version = {len(opening.MIGRATIONS) + 1}")
    await refused(path, Misuse, "newer FlowFabric")


def older(folder: Path) -> Path:
    """Make a store as an earlier version wrote it."""
    written = json.loads(gzip.decompress((OLDER / "sqlite_2.json.gz").read_bytes()))
    return Path(restore(folder, written["content"]).removeprefix("sqlite:///"))


async def test_an_older_store_is_left_alone_while_somebody_has_it_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who has it open is of the older version: nothing is changed, and the error says what to do."""
    monkeypatch.setattr(opening, "BUSY_PATIENCE_S", 0.0)
    path = older(tmp_path)
    other = sqlite3.connect(path)
    try:
        schema = other.execute("SELECT sql FROM sqlite_schema").fetchall()
        with pytest.raises(Misuse, match="stop every server, worker"):
            await connect(url_of(path))
        assert other.execute("SELECT sql FROM sqlite_schema").fetchall() == schema
    finally:
        other.close()
    async with opened(path) as store:
        await create(store)
        assert await claim(store)


async def test_several_processes_bring_an_older_store_up_to_date(tmp_path: Path) -> None:
    """Processes of the new version that are started together do not take each other for old ones."""
    path = older(tmp_path)
    stores = await asyncio.gather(*(connect(url_of(path)) for _ in range(4)))
    await create_many(stores[0], len(stores))
    assert all([await claim(store) for store in stores])
    for store in stores:
        await store.close()


UPGRADE_WITHIN = """
import resource, signal, sys, flowfabric
from flowfabric.backends.sqlite import opening
sys.dont_write_bytecode = True
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[2]),) * 2)
opening.open_writer(opening.parse_url(sys.argv[1]), None, 0)
"""


async def test_an_upgrade_goes_on_after_a_crash_in_each_step(tmp_path: Path) -> None:
    """The process dies in a commit, at its first write past a size. Each try allows a larger file."""
    path, formats = older(tmp_path), set()
    for size in count(path.stat().st_size, 16_384):
        upgrading = await asyncio.create_subprocess_exec(
            sys.executable, "-c", UPGRADE_WITHIN, url_of(path), str(size)
        )
        if await upgrading.wait() != -signal.SIGXFSZ:
            break
        assert Path(f"{path}-journal").exists()
        formats.add(opening.look_at_older(opening.parse_url(url_of(path))).format)
    assert formats == {2, 3, 4}
    async with opened(path) as store:
        assert (await store.maintenance.fsck()).findings == ()


async def test_a_migration_that_changed_is_refused(tmp_path: Path) -> None:
    """A store whose schema came from other migrations than those known here is not served."""
    path = tmp_path / "store.db"
    async with opened(path) as store:
        await create(store)
    tamper(path, "UPDATE migration SET checksum = 'other'")
    with pytest.raises(Corrupt, match="migration 1"):
        await connect(url_of(path))


@pytest.mark.parametrize("size", [50, 100, 4_096, 20_000])
async def test_a_truncated_file_is_refused(tmp_path: Path, size: int) -> None:
    """A store that lost its end is reported as damaged and not changed."""
    path = tmp_path / "store.db"
    async with opened(path) as store:
        await create_many(store, 200)
    path.write_bytes(path.read_bytes()[:size])
    await refused(path, Corrupt, "truncated")


async def test_a_damaged_file_is_refused(tmp_path: Path) -> None:
    """A store with overwritten pages is reported as damaged and not changed."""
    path = tmp_path / "store.db"
    async with opened(path) as store:
        await create_many(store, 500)
    content = bytearray(path.read_bytes())
    middle = len(content) // 2 // 4_096 * 4_096
    content[middle : middle + 8_192] = b"\xa5" * 8_192
    path.write_bytes(content)
    await refused(path, Corrupt, "damaged")


async def test_partition_counts_are_fixed(tmp_path: Path) -> None:
    """Other partition counts than those the store was made with are refused; none given means its own."""
    path = tmp_path / "store.db"
    counts = PartitionCounts(flow=8, budget=2, quota=2)
    async with opened(path, partitions=counts) as store:
        assert (await store.capabilities()).partitions == counts
    with pytest.raises(Misuse, match="8/2/2"):
        await connect(url_of(path), partitions=PartitionCounts())
    async with opened(path) as store:
        assert (await store.capabilities()).partitions == counts


async def test_a_missing_folder_that_cannot_be_made_is_unavailable(tmp_path: Path) -> None:
    """A path below a file cannot be created."""
    (tmp_path / "file").write_text("x")
    with pytest.raises((Unavailable, Misuse)):
        await connect(url_of(tmp_path / "file" / "store.db"))


async def test_many_open_a_new_file_at_once(tmp_path: Path) -> None:
    """Several openings of a file that does not exist yet all succeed and see one store."""
    path = tmp_path / "store.db"
    stores = await asyncio.gather(*(connect(url_of(path)) for _ in range(8)))
    first = stores[0]
    assert isinstance(first, SqliteBackend)
    execution_id = await create(first)
    for store in stores:
        await store.execution.read_state(ExecutionReadState(execution_id=execution_id))
        await store.close()


async def test_a_store_opens_at_each_moment_of_its_creation(tmp_path: Path, monkeypatch) -> None:
    """Another process may come at that moment, or the first one may die."""
    moments, plain = set(), opening.connect

    def note_files(_: str) -> None:
        files = tmp_path.glob("new.db*")
        moments.add(
            frozenset((each.name, each.read_bytes()) for each in files if each.suffix in {".db", ".db-wal"})
        )

    def traced(*args, **options):
        connection = plain(*args, **options)
        connection.set_trace_callback(note_files)
        return connection

    with monkeypatch.context() as patched:
        patched.setattr(opening, "connect", traced)
        await (await connect(url_of(tmp_path / "new.db"))).close()
    assert len(moments) >= 5
    for number, files in enumerate(moments):
        for name, data in files:
            (tmp_path / f"{number}{name}").write_bytes(data)
        async with opened(path := tmp_path / f"{number}new.db") as store:
            await create(store)
            assert int.from_bytes(path.read_bytes()[68:72]) == opening.APPLICATION_ID


async def test_time_never_goes_back(tmp_path: Path) -> None:
    """A store opened with a clock that is behind goes on from the latest instant it stored."""
    path = tmp_path / "store.db"
    async with opened(path, clock=ManualClock(2_000_000)) as store:
        await create(store)
    async with opened(path, clock=ManualClock(1_000_000)) as store:
        await create(store)
        assert await store.now_ms() == 2_000_000
        assert not (await store.maintenance.fsck()).findings


async def test_mounts_that_lose_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The longest mount point counts. A file that is one itself has its log on another disk."""
    monkeypatch.setattr(disk, "MOUNTS", tmp_path / "mounts")
    disk.MOUNTS.write_text(
        "22 1 254:0 / / rw - ext4 /dev/vda rw\n"
        f"40 22 0:50 / {tmp_path}/far\\040away rw - nfs4 host:/x rw\n"
        f"41 40 0:51 / {tmp_path}/far\\040away/near rw - tmpfs tmpfs rw\n"
        f"42 22 0:52 /work.db {tmp_path}/alone.db rw - ext4 /dev/vdb rw\n"
    )
    (tmp_path / "alone.db").touch()
    with pytest.raises(Misuse, match="nfs4"):
        await connect(f"sqlite:///{tmp_path}/far away/deep/work.db")
    for name, events in (("far away/near/work.db", []), ("far", []), ("alone.db", ["store_file_mounted"])):
        with capture_logs() as logged:
            await (await connect(f"sqlite:///{tmp_path}/{name}")).close()
        assert [each["event"] for each in logged] == events


def test_the_header_names_the_application(tmp_path: Path) -> None:
    """The number in the statements is the one that is looked for."""
    connection = sqlite3.connect(tmp_path / "x.db")
    connection.execute(opening.statement("application_id"))
    (found,) = connection.execute("PRAGMA application_id").fetchone()
    connection.close()
    assert found == opening.APPLICATION_ID


def test_older_versions_understand_every_statement() -> None:
    """Python 3.11 may come with any SQLite; that of Red Hat Enterprise Linux 8 is 3.26."""
    folder = Path(opening.__file__).parent / "sql"
    text = "\n".join(path.read_text(encoding="utf-8") for path in sorted(folder.rglob("*.sql")))
    newer = r"sqlite_schema|->|\b(?:returning|materialized|unixepoch|nulls first|nulls last|drop column)\b"
    assert re.findall(newer, re.sub("--.*", "", text), re.IGNORECASE) == []


def test_a_store_in_memory_is_the_one_that_migrations_make() -> None:
    """It is a copy of an empty store, with its own time and partitions."""
    target = opening.parse_url("sqlite:///:memory:")
    for now_ms, partitions in ((5, None), (6, None), (7, PartitionCounts(flow=4))):
        with (
            closing(opening.connect_writer(target)) as migrated,
            closing(opening.open_writer(target, partitions, now_ms)[0]) as copied,
        ):
            opening.prepare(migrated, target.url, partitions, now_ms)
            assert [*copied.iterdump()] == [*migrated.iterdump()]
            for pragma in ("PRAGMA auto_vacuum", "PRAGMA application_id", "PRAGMA user_version"):
                assert copied.execute(pragma).fetchall() == migrated.execute(pragma).fetchall()
