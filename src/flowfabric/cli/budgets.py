"""`flowfabric budget`: define budgets, change them while runs wait, see their usage."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any

from flowfabric.cli import limiting, output
from flowfabric.cli.command import Session
from flowfabric.cli.limiting import Tenant
from flowfabric.cli.options import argument, milliseconds, option
from flowfabric.contract.budget import (
    BudgetById,
    BudgetChange,
    BudgetCreate,
    BudgetDelete,
    BudgetList,
    BudgetListUsage,
    BudgetReset,
    BudgetStatus,
)
from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import Namespace
from flowfabric.contract.limit import OnHardLimit
from flowfabric.contract.limits import PAGE_DEFAULT, PAGE_MAX

BudgetName = Annotated[str, argument("BUDGET", "The budget's name.")]
Hard = Annotated[
    list[str] | None, option("--hard DIMENSION=N", "A limit that is never passed; may be repeated.")
]
Soft = Annotated[
    list[str] | None, option("--soft DIMENSION=N", "A limit that stops nothing; passing it is reported.")
]
Every = Annotated[str, option("--reset-every", "Forget all usage so often, such as 1d.")]
At = Annotated[
    str, option("--reset", "Forget all usage by the clock: @daily, @monthly or cron such as 0 6 * * mon.")
]
Zone = Annotated[str, option("--timezone", "The time zone of --reset; UTC unless given.")]
OnHard = Annotated[str, option("--on-hard-limit", "For runs without room: wait, fail or ask.")]


def amounts(texts: Iterable[str] | None, option: str) -> dict[str, int]:
    """Read amounts by dimension, such as `tokens=1000`.

    Raises: `Misuse`.
    """
    found: dict[str, int] = {}
    for text in texts or ():
        dimension, _, number = text.partition("=")
        if not dimension or not number.isdecimal():
            raise Misuse(
                f"{option} {text}: write the dimension and a whole number, such as {option} tokens=1000"
            )
        found[dimension] = int(number)
    return found


def _amounts_text(by_dimension: dict[str, int]) -> str:
    return ", ".join(f"{dimension} {amount:,}" for dimension, amount in by_dimension.items()) or "-"


def _rows(status: BudgetStatus) -> list[tuple[str, str]]:
    reset_at_ms = status.next_reset_at_ms
    return [
        ("budget", status.budget_id),
        ("counts per", status.per),
        ("hard limit", _amounts_text(status.hard)),
        ("soft limit", _amounts_text(status.soft)),
        ("used", _amounts_text(status.used)),
        ("reserved", _amounts_text(status.reserved)),
        ("reserved for", limiting.holders(status.holders)),
        ("resets", _resets(status)),
        ("next reset", output.instant(reset_at_ms) if reset_at_ms is not None else ""),
        ("at the limit", f"runs {status.on_hard_limit}"),
        ("breaches", f"{status.breach_count} hard, {status.soft_breach_count} soft"),
    ]


def _resets(status: BudgetStatus) -> str:
    if status.resets:
        return f"{status.resets} in {status.timezone or 'UTC'}"
    return (
        f"every {output.duration(status.reset_interval_ms)}"
        if status.reset_interval_ms
        else "never by itself"
    )


def _reset_fields(reset_every: str, reset: str, timezone: str) -> dict[str, Any]:
    """Read when usage is forgotten.

    Raises: `Misuse`.
    """
    from flowfabric.client.limits import reset_fields

    if reset_every and (reset or timezone):
        raise Misuse("--reset-every follows no clock: give it alone, or --reset with --timezone")
    if reset_every:
        return {"reset_interval_ms": milliseconds(reset_every, "--reset-every")}
    return reset_fields(reset, timezone)


async def create(
    session: Session,
    budget: BudgetName,
    hard: Hard = None,
    soft: Soft = None,
    reset_every: Every = "",
    reset: At = "",
    timezone: Zone = "",
    per: Annotated[
        str, option("--per", "An argument of tasks: each of its values has this for itself.")
    ] = "",
    on_hard_limit: OnHard = "wait",
    namespace: Tenant = "default",
) -> None:
    """Define a budget: `flowfabric budget create openai --hard tokens=100000`."""
    command = BudgetCreate(
        budget_id=budget,
        namespace=Namespace(namespace),
        hard=amounts(hard, "--hard"),
        soft=amounts(soft, "--soft"),
        per=per,
        on_hard_limit=_on_hard_limit(on_hard_limit),
        **_reset_fields(reset_every, reset, timezone),
    )
    await limiting.create(session, "budget", budget, command)


def _on_hard_limit(text: str) -> OnHardLimit:
    if text not in ("wait", "fail", "ask"):
        raise Misuse(f"--on-hard-limit is wait, fail or ask, not {text}")
    return text


async def change(
    session: Session,
    budget: BudgetName,
    hard: Hard = None,
    soft: Soft = None,
    reset_every: Annotated[
        str, option("--reset-every", "Forget all usage so often, such as 1d; 0s: never.")
    ] = "",
    reset: At = "",
    timezone: Zone = "",
    on_hard_limit: OnHard = "",
    namespace: Tenant = "default",
) -> None:
    """Raise or lower limits; runs that wait for them go on at once."""
    command = BudgetChange(
        budget_id=budget,
        namespace=Namespace(namespace),
        hard=amounts(hard, "--hard"),
        soft=amounts(soft, "--soft"),
        on_hard_limit=_on_hard_limit(on_hard_limit) if on_hard_limit else None,
        **_reset_fields(reset_every, reset, timezone),
    )
    await limiting.show(session, "budget.change", command, _rows)


async def describe(session: Session, budget: BudgetName, namespace: Tenant = "default") -> None:
    """Show how much of a budget is used and reserved."""
    command = BudgetById(budget_id=budget, namespace=Namespace(namespace))
    await limiting.show(session, "budget.describe", command, _rows)


async def reset(
    session: Session,
    budget: BudgetName,
    value: Annotated[
        str | None, option("--value", "Only for this value of what the budget counts per.")
    ] = None,
    namespace: Tenant = "default",
) -> None:
    """Forget what was used."""
    command = BudgetReset(budget_id=budget, namespace=Namespace(namespace), value=value)
    await limiting.show(session, "budget.reset", command, _rows)


async def list_(session: Session, namespace: Tenant = "default") -> None:
    """List budgets with what is used of them."""
    page = await (await session.client()).stores.budget.list(BudgetList(namespace=Namespace(namespace)))
    session.show_table(
        page,
        ("BUDGET", "HARD LIMIT", "USED", "RESERVED", "PER"),
        [
            (
                each.budget_id,
                _amounts_text(each.hard),
                _amounts_text(each.used),
                _amounts_text(each.reserved),
                each.per,
            )
            for each in page.budgets
        ],
        empty="no budgets yet: `flowfabric budget create openai --hard tokens=100000`",
    )


async def usage(
    session: Session,
    budget: BudgetName,
    by: Annotated[str, option("--by", "run, spender, task, value or time.")] = "run",
    namespace: Tenant = "default",
    limit: Annotated[int, option("--limit -n", "How many at most.", min=1, max=PAGE_MAX)] = PAGE_DEFAULT,
) -> None:
    """Show what was spent from a budget in this period, and by which runs."""
    by = {"execution": "run", "kind": "task"}.get(by, by)
    if by not in ("run", "spender", "task", "value", "time"):
        raise Misuse(f"--by is run, spender, task, value or time, not {by}")
    field: Any = {"run": "execution", "task": "kind"}.get(by, by)
    command = BudgetListUsage(budget_id=budget, namespace=Namespace(namespace), by=field, most=limit)
    page = await (await session.client()).stores.budget.list_usage(command)
    session.show_table(
        page,
        (by.upper(), "USED", "RESERVED", "LAST"),
        [
            (
                output.instant(int(each.name)) if by == "time" else each.name or "-",
                _amounts_text(each.used),
                _amounts_text(each.reserved),
                output.instant(each.last_at_ms),
            )
            for each in page.spent
        ],
        empty="nobody has spent anything",
    )
    if len(page.spent) == limit:
        output.note(f"these are the first {limit:,}, and there may be more: --limit takes up to {PAGE_MAX:,}")


async def delete(session: Session, budget: BudgetName, namespace: Tenant = "default") -> None:
    """Remove a budget; runs that name it wait until it is defined again."""
    command = BudgetDelete(budget_id=budget, namespace=Namespace(namespace))
    await limiting.delete(session, "budget", budget, command)
