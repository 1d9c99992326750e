"""A denied run gives up its lease: it waits, fails, or asks a person. Metrics count the denials."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

import msgspec

from flowfabric.backends.deciding import Decider
from flowfabric.contract.budget import HardBreach, UsageApplied
from flowfabric.contract.conditions import Single
from flowfabric.contract.execution import ExecutionDelay, ExecutionFail
from flowfabric.contract.lease import BY_LIMIT, Lease
from flowfabric.contract.limit import Held, HeldBy
from flowfabric.contract.limit_words import describe_hold
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import FailureClass
from flowfabric.contract.step import StepList
from flowfabric.contract.suspension import REJECTION_FAILS, Suspend, SuspensionReason, WaitpointCreate
from flowfabric.contract.transient import suppress_refusal
from flowfabric.rules.admission import Denial
from flowfabric.rules.undo_claim import deny_lease


async def deny(
    decided: Decider, lease: Lease, denial: Denial, confirm: Callable[[Held], Awaitable[None]] | None = None
) -> bool:
    """End the lease of a denied run; if that fails, it expires. Return whether the run went back to wait.

    `confirm` is called when the run has asked a person about a limit.
    """
    with suppress_refusal():
        for each in denial.held:
            if each.on_hard_limit == "fail":
                await _fail(decided, lease, each)
                return False
            if each.on_hard_limit == "ask":
                with suppress_refusal():  # approvals need a secret
                    await _ask(decided, lease, each)
                    if confirm is not None:
                        await confirm(each)
                    return False
        if denial.held and denial.again_at_ms is not None and not denial.line:
            await decided.stores["execution"].delay(
                ExecutionDelay(
                    execution_id=lease.execution_id,
                    fence=lease.fence,
                    delay_until_ms=denial.again_at_ms,
                    actor=BY_LIMIT,
                )
            )
            return False
        await decided.decide(
            lease.execution_id,
            lambda loaded, now_ms: deny_lease(loaded, lease.fence, now_ms, denial.again_at_ms),
            fence=lease.fence,
        )
        return True
    return False


async def _fail(decided: Decider, lease: Lease, held: Held) -> None:
    await decided.stores["execution"].fail(
        ExecutionFail(
            execution_id=lease.execution_id,
            fence=lease.fence,
            failure_class=FailureClass.PERMANENT,
            category=HeldBy.BUDGET.value,
            message=describe_hold(held),
        )
    )


async def _ask(decided: Decider, lease: Lease, held: Held) -> None:
    """Suspend a run until a person has raised the limit and approved."""
    key = f"budget {held.name}: {held.maximum} {held.dimension}"
    store = decided.stores["suspension"]
    about = Payload(msgspec.json.encode(f"{describe_hold(held)}. Raise the limit, then approve."))
    journal = await decided.stores["step"].list(StepList(execution_id=lease.execution_id, payloads=False))
    if any(each.key == key for each in journal.waitpoints):  # it has asked in an earlier period
        key += f" ({lease.lease_epoch})"
    await store.create_waitpoint(
        WaitpointCreate(execution_id=lease.execution_id, fence=lease.fence, key=key, about=about)
    )
    await store.suspend(
        Suspend(
            execution_id=lease.execution_id,
            fence=lease.fence,
            condition=Single(waitpoint=key),
            reason=SuspensionReason.WAITING_FOR_APPROVAL,
            metadata=REJECTION_FAILS,
        )
    )


def count_held(held: Iterable[Held]) -> None:
    """Count each limit that denied a run."""
    from flowfabric.telemetry import metrics  # noqa: PLC0415 -- programs that only submit do without

    for each in held:
        match each.reason:
            case HeldBy.RUNNING:
                metrics.quota_hit("concurrency")
            case HeldBy.RATE:
                metrics.quota_hit("rate")
            case HeldBy.BUDGET:
                metrics.budget_hit(each.dimension)
            case HeldBy.MISSING:
                metrics.limit_missing(each.concept)


def count_breach(outcome: HardBreach | UsageApplied) -> None:
    """Count a report or a reservation that would have passed a hard limit."""
    if isinstance(outcome, HardBreach):
        from flowfabric.telemetry import metrics  # noqa: PLC0415 -- programs that only submit do without

        metrics.budget_hit(outcome.dimension)
