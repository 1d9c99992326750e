"""`flowfabric admin restore`: bring a lost store back from its backup, and say what that means for the work."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Annotated, Final

import msgspec

from flowfabric.cli import output, target
from flowfabric.cli.admin import Store
from flowfabric.cli.backing_up import postgres_program, show_progress
from flowfabric.cli.command import Session
from flowfabric.cli.options import argument
from flowfabric.contract import limits
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ExecutionList
from flowfabric.contract.execution_lists import LIVE
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import pages
from flowfabric.contract.states import PublicState

SHOWN_MAX: Final = 20
LOAD_TIMEOUT_S: Final = 24 * 3_600.0


class RestoreSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a restored store."""

    store: str
    is_older: bool = False
    """An earlier version made it. It was not looked at, which would upgrade it: the rest is not known."""
    executions: int = 0
    findings: int = 0
    """Violations found by `fsck`."""
    newest_id: ExecutionId | None = None
    newest_created_at_ms: int | None = None
    """Runs that were submitted later are gone."""
    running: tuple[ExecutionId, ...] = ()
    """Under way when the backup was made: they run again."""
    unfinished: int = 0
    """Includes `running`; some may have finished after the backup, and do so once more."""
    missing_partitions: int = 0
    """Partitions of a Valkey cluster that had runs and are in none of the backups."""


async def restore(
    session: Session,
    sources: Annotated[
        list[Path],
        argument(
            "BACKUP...",
            "SQLite: the file that `admin backup` made. Postgres: a dump by `pg_dump --format=custom`. Valkey: "
            "dump.rdb, or the folder appendonlydir; of a cluster, one of each primary.",
        ),
    ],
    store: Store = None,
) -> int:
    """Fill a store that does not exist from a backup, check it, and list what runs again.

    Nothing is ever replaced. Stop every server and worker that uses the store before, and start them after it.
    """
    from flowfabric import backends
    from flowfabric.backends.urls import kind_of, public_url

    url = target.choose_store(store)
    for source in sources:
        if not source.exists():
            raise Misuse(f"there is no {source}", next="name the backup's file")
    progress, missing = show_progress("restored"), 0
    match kind_of(url):
        case "valkey":
            async with _load_backups(sources) as copies:
                missing = await backends.restore(url, copies=copies, progress=progress)
        case "postgres":
            await backends.restore(
                url, copies=[str(each.absolute()) for each in sources], program=postgres_program("pg_restore")
            )
        case _:
            await backends.restore(url, copies=[str(each.absolute()) for each in sources], progress=progress)
    is_older = await backends.is_older(url)
    found = RestoreSummary(store=public_url(url), is_older=True) if is_older else await _look(url)
    status = 1 if found.findings or missing else 0
    if session.as_json:
        output.document(msgspec.structs.replace(found, missing_partitions=missing))
        return status
    if missing:
        output.line(f"missing: the runs of at least {missing} partitions are in none of the backups")
        output.note(
            "next: if a primary's dump was left out, run FLUSHDB on each primary and restore all dumps"
        )
    if is_older:
        output.line(f"{found.store}: restored as it was, a store of an earlier FlowFabric")
        output.note("next: start that version, or upgrade the store with `flowfabric migrate`")
        return status
    output.line(f"{found.store}: restored {found.executions} runs")
    _show_consequences(found)
    if found.findings:
        output.note("next: `flowfabric admin fsck --repair`, before servers and workers start")
    return status


def _show_consequences(found: RestoreSummary) -> None:
    """Say what became of the work."""
    if found.newest_id is not None:
        output.line(
            f"gone: what was submitted after {output.instant(found.newest_created_at_ms)} ({found.newest_id}): submit "
            "it again"
        )
    output.line(
        f"runs again: {len(found.running)} that were running at the backup, from their last finished step"
        + "".join(f"\n  {each}" for each in found.running[:SHOWN_MAX])
        + ("\n  ... `flowfabric list --state running` shows all" if len(found.running) > SHOWN_MAX else "")
    )
    output.line(
        f"goes on: {found.unfinished - len(found.running)} that had not finished then. What they did after the backup, "
        "they do again"
    )
    if found.findings:
        output.line(f"wrong: {found.findings} findings of `flowfabric admin fsck`")


async def _look(url: str) -> RestoreSummary:
    """Check a restored store and find what was under way in it."""
    from flowfabric import backends
    from flowfabric.backends.urls import public_url

    backend = await backends.connect(url)
    try:
        checked = await backend.maintenance.fsck(progress=show_progress("checked"))
        newest = (await backend.execution.list(ExecutionList(limit=1))).executions
        running: list[ExecutionId] = []
        unfinished = 0
        async for page in pages(backend.execution.list, ExecutionList(states=LIVE, limit=limits.PAGE_MAX)):
            running += [
                each.execution_id for each in page.executions if each.public_state is PublicState.ACTIVE
            ]
            unfinished += len(page.executions)
    finally:
        await backend.close()
    return RestoreSummary(
        store=public_url(url),
        executions=checked.executions,
        findings=len(checked.findings),
        newest_id=newest[0].execution_id if newest else None,
        newest_created_at_ms=newest[0].created_at_ms if newest else None,
        running=tuple(running),
        unfinished=unfinished,
    )


@asynccontextmanager
async def _load_backups(sources: Sequence[Path]) -> AsyncGenerator[list[str]]:
    """Load each backup of a Valkey server into one of its own on this machine; yield their URLs."""
    from flowfabric.provision.valkey import ValkeyServer

    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="flowfabric-restore-")))
        urls: list[str] = []
        for number, source in enumerate(sources):
            place = folder / str(number)
            place.mkdir()
            server = ValkeyServer(place, options=await asyncio.to_thread(_lay, source.absolute(), place))
            stack.callback(server.stop)
            await asyncio.to_thread(server.start, timeout_s=LOAD_TIMEOUT_S)
            if b"aof-load-truncated" in (place / server.log_name).read_bytes():
                output.note(
                    f"{source} ends in the middle of a write, which is left out. That is normal after a crash, or "
                    "for a copy of a running server. Otherwise the copy was cut short, and lacks all later writes"
                )
            urls.append(server.url)
        yield urls


def _lay(source: Path, place: Path) -> dict[str, str]:
    """Put a backup where a server that starts in a folder finds it; return the options with which it loads it."""
    if not source.is_dir():
        # With the append-only file on, a server ignores its snapshot.
        (place / "dump.rdb").symlink_to(source)
        return {"appendonly": "no", "dbfilename": "dump.rdb"}
    manifests = list(source.glob("*.manifest"))
    if len(manifests) != 1:
        raise Misuse(
            f"{source} is no append-only folder of Valkey: it has no file *.manifest",
            next="name the folder that `CONFIG GET appenddirname` tells, or a dump.rdb",
        )
    # The server writes to it.
    shutil.copytree(source, place / "appendonlydir")
    return {"appenddirname": "appendonlydir", "appendfilename": manifests[0].name.removesuffix(".manifest")}
