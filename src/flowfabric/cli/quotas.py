"""`flowfabric quota`: say how much runs at once and starts in a while, change it while work waits."""

from __future__ import annotations

from typing import Annotated, Any

from flowfabric.cli import limiting, output
from flowfabric.cli.command import Session
from flowfabric.cli.limiting import Tenant
from flowfabric.cli.options import argument, milliseconds, option
from flowfabric.contract.ids import Namespace
from flowfabric.contract.limit import lane_quota_name
from flowfabric.contract.quota import (
    QuotaById,
    QuotaChange,
    QuotaCreate,
    QuotaCreated,
    QuotaDelete,
    QuotaList,
    QuotaPause,
    QuotaStatus,
)

QuotaName = Annotated[str, argument("QUOTA", "The quota's name; that of a task is kind:<its name>.")]
MaxRunning = Annotated[int | None, option("--max-running", "How many run at once.")]
Rate = Annotated[str, option("--rate", "How many start in a period, such as 60/m.")]


def _rows(status: QuotaStatus) -> list[tuple[str, str]]:
    closed_until_ms = status.closed_until_ms
    return [
        ("quota", status.quota_id),
        ("counts per", status.per),
        ("running", f"{status.running} of {_most(status.max_running)}"),
        ("slots", limiting.holders(status.holders)),
        ("started", _starts(status)),
        ("closed until", output.instant(closed_until_ms) if closed_until_ms is not None else ""),
    ]


def _starts(status: QuotaStatus) -> str:
    if status.max_starts is None:
        return ""
    return f"{status.started} of {status.max_starts} in {status.window_ms / 1_000:g} s"


def _most(value: int | None) -> str:
    return "any number" if value is None else str(value)


def _starts_of(rate: str) -> dict[str, Any]:
    """Read a rate, such as `60/m`, as fields of a quota."""
    from flowfabric.client.rates import parse_rate

    if not rate:
        return {}
    starts, window_ms = parse_rate(rate, "--rate")
    return {"max_starts": starts, "window_ms": window_ms}


async def create(
    session: Session,
    quota: QuotaName,
    max_running: MaxRunning = None,
    rate: Rate = "",
    namespace: Tenant = "default",
) -> None:
    """Define a quota: `flowfabric quota create gpu --max-running 4`."""
    command = QuotaCreate(
        quota_id=quota, namespace=Namespace(namespace), max_running=max_running, **_starts_of(rate)
    )
    await limiting.create(session, "quota", quota, command)


async def change(
    session: Session,
    quota: QuotaName,
    max_running: MaxRunning = None,
    rate: Rate = "",
    lift: Annotated[bool, option("--lift", "Take away what is not given.")] = False,
    namespace: Tenant = "default",
) -> None:
    """Change a quota; waiting runs go on at once."""
    command = QuotaChange(
        quota_id=quota, namespace=Namespace(namespace), max_running=max_running, lift=lift, **_starts_of(rate)
    )
    await limiting.show(session, "quota.change", command, _rows)


async def describe(session: Session, quota: QuotaName, namespace: Tenant = "default") -> None:
    """Show how much of a quota is used, and which runs have its slots."""
    command = QuotaById(quota_id=quota, namespace=Namespace(namespace))
    await limiting.show(session, "quota.describe", command, _rows)


async def pause(
    session: Session,
    quota: QuotaName,
    duration: Annotated[str, argument("TIME", "For how long, such as 5m; 0s: go on.")],
    namespace: Tenant = "default",
) -> None:
    """Let no run start for a while."""

    command = QuotaPause(
        quota_id=quota, namespace=Namespace(namespace), pause_ms=milliseconds(duration, "TIME")
    )
    await limiting.show(session, "quota.pause", command, _rows)


async def list_(session: Session, namespace: Tenant = "default") -> None:
    """List quotas, also those that tasks have by themselves."""
    page = await (await session.client()).stores.quota.list(QuotaList(namespace=Namespace(namespace)))
    session.show_table(
        page,
        ("QUOTA", "RUNNING", "MOST", "STARTED", "PER"),
        [
            (each.quota_id, str(each.running), _most(each.max_running), _starts(each), each.per)
            for each in page.quotas
        ],
        empty="no quotas yet: `flowfabric quota create gpu --max-running 4`, or max_running= of a task",
    )


async def delete(session: Session, quota: QuotaName, namespace: Tenant = "default") -> None:
    """Remove a quota; that of a task comes back with its next run."""
    command = QuotaDelete(quota_id=quota, namespace=Namespace(namespace))
    await limiting.delete(session, "quota", quota, command)


async def limit(
    session: Session,
    lane: Annotated[str, argument("QUEUE", "The queue's name.")],
    max_running: MaxRunning = None,
    rate: Rate = "",
    namespace: Tenant = "default",
) -> None:
    """Limit all runs of a queue: `flowfabric queue limit default --max-running 50`."""
    tenant, name = Namespace(namespace), lane_quota_name(lane)
    fields: dict[str, Any] = {
        "quota_id": name,
        "namespace": tenant,
        "max_running": max_running,
        **_starts_of(rate),
    }
    command = QuotaCreate(**fields)
    command.check()
    created = await (await session.client()).stores.quota.create(command)
    if isinstance(created, QuotaCreated):
        await limiting.show(session, "quota.describe", QuotaById(quota_id=name, namespace=tenant), _rows)
    else:
        await limiting.show(session, "quota.change", QuotaChange(**fields), _rows)
