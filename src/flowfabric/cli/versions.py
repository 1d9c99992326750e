"""`flowfabric versions`: the runs that each version of your code still has, and retiring a version."""

from __future__ import annotations

import asyncio
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from flowfabric.cli import known, output
from flowfabric.cli.command import Session
from flowfabric.cli.options import NamespaceName, option
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import Misuse, Refused
from flowfabric.contract.ids import Namespace
from flowfabric.contract.paging import pages
from flowfabric.contract.versions import VersionInfo, VersionList, VersionRetire

SETTLES_S: Final = 1.5

Retire = Annotated[
    str | None, option("--retire VERSION", "Have it finish its runs and leave new ones to others.")
]
Resume = Annotated[str | None, option("--resume VERSION", "Let a retired version begin runs again.")]


class VersionNotFound(Refused, code="version_not_found"):
    """No live worker and no unfinished run has this version."""


async def versions(
    session: Session, retire: Retire = None, resume: Resume = None, namespace: NamespaceName = "default"
) -> None:
    """Show how many runs each version of your code still has, and whether its workers may be stopped.

    Workers get their version from FLOWFABRIC_VERSION. A version begins new runs until it is retired.
    """

    if retire is not None and resume is not None:
        raise Misuse("give --retire or --resume, not both")
    stores = (await session.client()).stores
    if resume is not None:
        await stores.worker.retire_version(
            VersionRetire(version=resume, namespace=Namespace(namespace), retired=False)
        )
    found = await _count(stores, namespace)
    if retire is not None:
        names = [each.version for each in found]
        if retire not in names:
            raise VersionNotFound(
                f"no worker and no run has version {retire}{known.suggest(retire, names)}",
                next="`flowfabric versions` shows the versions",
            )
        await stores.worker.retire_version(VersionRetire(version=retire, namespace=Namespace(namespace)))
        found = await _count(stores, namespace)
    if any(_verdict(each, found) == "yes" for each in found):
        # Claims follow a retirement within a second, and a run that a claim is moving counts for the claimer.
        await asyncio.sleep(SETTLES_S)
        found = await _count(stores, namespace)
    verdicts = [_verdict(each, found) for each in found]
    if session.as_json:
        rows = zip(found, verdicts, strict=True)
        output.document(
            {"versions": [{**msgspec.to_builtins(each), "may_stop": word == "yes"} for each, word in rows]}
        )
        return
    output.table(
        ("VERSION", "WORKERS", "RUNS", "RUNNING", "NEW RUNS", "MAY BE STOPPED"),
        [
            (
                each.version,
                str(each.workers),
                str(each.runs),
                str(each.running),
                "retired" if each.retired else "yes" if each.workers else "-",
                verdict,
            )
            for each, verdict in zip(found, verdicts, strict=True)
        ],
        empty="no worker and no run has a version: start workers with FLOWFABRIC_VERSION",
    )


async def _count(stores: Stores, namespace: str) -> list[VersionInfo]:
    """Add up all pages."""

    found: dict[str, VersionInfo] = {}
    async for page in pages(stores.worker.list_versions, VersionList(namespace=Namespace(namespace))):
        for each in page.versions:
            before = found.get(each.version)
            runs, running = (before.runs, before.running) if before is not None else (0, 0)
            found[each.version] = replace(each, runs=runs + each.runs, running=running + each.running)
    return [found[name] for name in sorted(found)]


def _verdict(version: VersionInfo, found: list[VersionInfo]) -> str:
    """Say whether a version's workers may be stopped, or what must happen first."""
    if not version.workers:
        return "it is stopped: its runs go on with another version"
    if not any(each.workers and not each.retired and each is not version for each in found):
        return "no: no other version begins runs"
    if version.sole_tasks:
        return f"no: only it takes {', '.join(version.sole_tasks)}"
    if not version.retired:
        return f"after --retire {version.version}, once its runs have ended"
    return "when its runs have ended" if version.runs else "yes"
