"""`flowfabric migrate`: bring a store's schema up to date on purpose, before the processes that need it start."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec

from flowfabric.cli import output, target
from flowfabric.cli.backing_up import back_up
from flowfabric.cli.command import Session
from flowfabric.cli.options import option
from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import PartitionCounts

if TYPE_CHECKING:
    from flowfabric.backends.migrations import MigrationReport

Store = Annotated[
    str | None,
    option(
        "--store URL",
        "The store, such as postgresql://owner@host/database; one with a password is better in FLOWFABRIC_URL, "
        "which `ps` does not show.",
    ),
]
Partitions = Annotated[int | None, option("NUMBER", "For a new store; fixed for ever.", min=1, max=65_535)]


async def migrate(
    session: Session,
    store: Store = None,
    plan: Annotated[bool, option("--plan", "Say what would be done, and change nothing.")] = False,
    grant: Annotated[
        list[str] | None,
        option(
            "--grant ROLE",
            "Let a database role use the store, without any right to change its schema; may be repeated.",
        ),
    ] = None,
    backup: Annotated[
        Path | None,
        option(
            "--backup FILE",
            "Copy the store to a new file first: the way back, by `flowfabric admin restore`.",
        ),
    ] = None,
    flow_partitions: Partitions = None,
    budget_partitions: Partitions = None,
    quota_partitions: Partitions = None,
) -> None:
    """Upgrade a store to this version, or make one. Earlier versions cannot open it then: see --backup.

    Postgres needs a role that owns the schema or may make it; servers and workers need none such. Stop them before an
    upgrade that has migrations. `serve`, `worker` and `dev` bring SQLite and Valkey stores up to date as well.
    """
    from flowfabric import backends

    url = target.choose_store(store)
    if plan and backup is not None:
        raise Misuse(
            "--plan changes nothing, and makes no backup", next="leave one of --plan and --backup out"
        )
    if plan:
        target.existing_store(url)
    saved = await back_up(url, backup) if backup is not None else None
    started = time.monotonic()
    report = await backends.migrate(
        url,
        plan_only=plan,
        partitions=_counts(flow_partitions, budget_partitions, quota_partitions),
        grant=grant or (),
    )
    if report.done:
        report = msgspec.structs.replace(
            report,
            took_ms=int((time.monotonic() - started) * 1_000),
            backup=saved.path if saved is not None else None,
        )
    if session.as_json:
        output.document(report)
        return
    for text in _lines(report):
        output.line(text)
    if plan and report.was is not None:
        output.note(f"next: stop what uses the store, then `{_with_backup(url)}`")
    elif plan and report.replaces_functions:
        output.note("next: `flowfabric migrate` without --plan does it")


def _with_backup(url: str) -> str:
    """Return the command that makes the way back first."""
    from flowfabric.backends.urls import VALKEY, kind_of

    if kind_of(url) == VALKEY:
        return "BGSAVE` on its servers, copy their dump files, and `flowfabric migrate"
    return "flowfabric migrate --backup before-upgrade.backup"


def _counts(flow: int | None, budget: int | None, quota: int | None) -> PartitionCounts | None:
    options = {"flow": flow, "budget": budget, "quota": quota}
    counts = {name: count for name, count in options.items() if count is not None}
    return PartitionCounts(**counts) if counts else None


def _lines(report: MigrationReport) -> list[str]:
    verb = "" if report.done else "would be "
    lines: list[str] = []
    if report.backup is not None:
        lines.append(f"copied first: {report.backup}, which `flowfabric admin restore` brings back")
    if report.was is not None:
        change = f"format {report.was.format} to {report.was.becomes}, about {report.was.executions} runs"
        if report.done:
            lines.append(f"{verb}upgraded: {change}, in {output.duration(report.took_ms or 0)}")
        else:
            lines += [
                f"{verb}upgraded: {change}",
                f"takes: about {output.duration(report.was.estimated_s * 1_000)}, an estimate from their number; a "
                "slow disk takes longer. Nothing else can use the store meanwhile",
                "way back: only a backup from before. Earlier versions cannot open the store afterwards",
            ]
    if report.is_new:
        lines.append(f"{verb}made: the store")
    lines += [f"{verb}applied: {step}" for step in report.steps]
    if report.replaces_functions:
        lines.append(f"{verb}replaced: the functions" if not report.is_new else f"{verb}made: its functions")
    lines += [f"{verb}granted to: {role}" for role in report.granted]
    return lines or [f"{report.store} is up to date"]
