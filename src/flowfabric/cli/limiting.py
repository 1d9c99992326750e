"""The common part of `budget` and `quota`: defining, removing and showing a limit."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Any

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.options import option
from flowfabric.contract.budget import BudgetExists
from flowfabric.contract.errors import BudgetNotFound, QuotaNotFound
from flowfabric.contract.limit import HolderInfo, LimitConcept
from flowfabric.contract.quota import QuotaExists

Tenant = Annotated[str, option("--namespace", "The tenant whose limits are meant.")]


async def create(session: Session, concept: LimitConcept, name: str, command: Any) -> None:
    """Define a limit, and say whether there was one of this name."""
    command.check()
    reply = await getattr((await session.client()).stores, concept).create(command)
    if session.as_json:
        output.document(reply)
    elif isinstance(reply, BudgetExists | QuotaExists):
        output.line(
            f"{name} is there already, and stays as it is: `flowfabric {concept} change {name}` changes it"
        )
    else:
        output.line(f"{name}: created")


async def delete(session: Session, concept: LimitConcept, name: str, command: Any) -> None:
    """Remove a limit.

    Refuses: quota_not_found, budget_not_found.
    """
    command.check()
    reply = await getattr((await session.client()).stores, concept).delete(command)
    if not reply.existed:
        raise BudgetNotFound(budget_id=name) if concept == "budget" else QuotaNotFound(quota_id=name)
    session.show_line(reply, f"{name}: deleted")


async def show(
    session: Session, operation: str, command: Any, rows: Callable[[Any], Sequence[tuple[str, str]]]
) -> None:
    """Do something about a limit, and show how it stands."""
    command.check()
    concept, _, verb = operation.partition(".")
    status = await getattr(getattr((await session.client()).stores, concept), verb)(command)
    if session.as_json:
        output.document(status)
        return
    output.fields([(name, value) for name, value in rows(status) if value])


def holders(holders: Sequence[HolderInfo]) -> str:
    return ", ".join(f"{holder.execution_id[-36:][:8]} ({holder.kind})" for holder in holders)
