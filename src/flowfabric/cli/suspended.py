"""The steps in `flowfabric describe`: the finished ones, and the waits of a suspended run."""

from __future__ import annotations

import shlex
import time
from typing import TYPE_CHECKING, Final

from flowfabric.cli import output
from flowfabric.cli.identify import short
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.execution import ExecutionSnapshot
from flowfabric.contract.relations import called_by
from flowfabric.contract.states import BlockingReason, PublicState
from flowfabric.contract.step import Journal, StepInfo, StepList
from flowfabric.contract.suspension import WaitpointInfo

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

STEPS_SHOWN: Final = 10


async def with_steps(
    client: Client, snapshot: ExecutionSnapshot, facts: list[tuple[str, str]]
) -> list[tuple[str, str]]:
    """Return the names and values of `describe`, with what the run keeps and, if it is suspended, waits for."""
    if snapshot.current_attempt is None:
        return facts
    is_suspended = snapshot.public_state is PublicState.SUSPENDED
    try:
        journal = await client.stores.step.list(StepList(execution_id=snapshot.execution_id))
    except FlowFabricError:
        if is_suspended:
            raise
        return facts  # a server of before there were steps
    found = facts
    beside: list[tuple[str, str]] = []
    says_all = snapshot.waiting is not None and snapshot.waiting.reason in ("waiting_children", "delayed")
    if is_suspended and not says_all:
        found = [fact for fact in facts if fact[0] not in ("waits", "what helps")]
        beside = _waits(snapshot, journal)
    early = [each for each in journal.waitpoints if each.is_early]
    if early:
        beside.append(("told early", ", ".join(f"{each.key} ({each.signals:,})" for each in early)))
    steps = tuple(step for step in journal.steps if not step.is_note)
    if steps:
        beside.append(("finished", _steps(steps)))
    after = [name for name, _ in found].index("state") + 1
    return [*found[:after], *beside, *found[after:]]


def _waits(snapshot: ExecutionSnapshot, journal: Journal) -> list[tuple[str, str]]:
    now_ms = time.time_ns() // 1_000_000
    over = {step.name for step in journal.steps}
    open_ones = [
        each
        for each in journal.waitpoints
        if not each.is_early
        and each.key not in over
        and (each.expires_at_ms is None or each.expires_at_ms > now_ms)
    ]
    name = short(snapshot.execution_id)
    facts = [("waits", "\n".join(_waitpoint(each, now_ms) for each in open_ones) or "an operator")]
    asks = snapshot.state_vector.blocking_reason is BlockingReason.WAITING_FOR_APPROVAL
    signalled = next(
        (each.key for each in open_ones if each.expires_at_ms is None and called_by(each.key) is None), None
    )
    if any(each.digest for each in open_ones) or (asks and open_ones):
        facts.append(("what helps", f"flowfabric approve {name}, or reject {name}"))
    elif signalled is not None:
        facts.append(("what helps", f"flowfabric signal {name} {shlex.quote(signalled)}"))
    elif not open_ones:
        facts.append(("what helps", f"flowfabric admin suspension resume --execution-id {name}"))
    return facts


def _waitpoint(waitpoint: WaitpointInfo, now_ms: int) -> str:
    call = called_by(waitpoint.key)
    subject = waitpoint.key if call is None else f"{call}, which it has called"
    text = f"{subject}, since {output.ago(waitpoint.created_at_ms, now_ms)}"
    if waitpoint.expires_at_ms is not None:
        text += f", ends {output.ago(waitpoint.expires_at_ms, now_ms)}"
    return text + (f", signals so far: {waitpoint.signals}" if waitpoint.signals else "")


def _steps(steps: tuple[StepInfo, ...]) -> str:
    """Name the latest steps in the order in which they finished."""
    shown = [
        step.name if step.outcome == "done" else f"{step.name} ({step.outcome.replace('_', ' ')})"
        for step in steps[-STEPS_SHOWN:]
    ]
    more = len(steps) - len(shown)
    return (f"{more:,} more, then " if more else "") + ", ".join(shown)
