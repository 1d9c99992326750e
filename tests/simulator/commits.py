"""Checks of single calls: none changes its run and then denies that, and no create is malformed."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from flowfabric.contract.errors import FlowFabricError
from tests.simulator.history import History

UNCHANGED = ("unavailable", "resource_exhausted", "execution_not_found", "flow_not_found")
"""Answers that deny any change. Others may follow the recording of something overdue."""

_WRITTEN: ContextVar[dict[str, Any] | None] = ContextVar("written", default=None)


class WatchedLedger:
    """Notes the runs that the call under way has changed."""

    def __init__(self, ledger: Any) -> None:
        self._ledger = ledger

    async def settle(self, asked: Any) -> Any:
        decision = await self._ledger.settle(asked)
        if decision.record is not None and (written := _WRITTEN.get()) is not None:
            written[asked.execution_id] = decision.record
        return decision


@contextlib.contextmanager
def watching(name: str, command: Any) -> Iterator[None]:
    """Check the call that is carried out inside."""
    run = getattr(command, "execution_id", None) or getattr(command, "flow_id", None)
    token = _WRITTEN.set(written := {})
    try:
        yield
    except FlowFabricError as error:
        # A description of a run in a limit's line may do the line's due work.
        is_denied = name != "execution.describe" and run in written and error.code in UNCHANGED
        if is_denied and not (
            _has_only_settled(name, command, written[run]) or _may_set_aside(name, command)
        ):
            History.current.violate("a call denies its change", f"{name}: {error}", run)
        # Clients ignore refusals, so the scenario would silently lack these runs.
        if name.endswith(".create") and error.code == "invalid_input":
            History.current.violate("a create of the scenario is malformed", error)
        raise
    finally:
        _WRITTEN.reset(token)


def _may_set_aside(name: str, command: Any) -> bool:
    """Whether an earlier attempt has left this call half written. That is set aside before the new one is made."""
    calls = (each for each in History.current.called(name) if name == "flow.call" and not each.is_ok)
    return any(
        (each.command.execution_id, each.command.name) == (command.execution_id, command.name)
        and each.command.fence.attempt_id != command.fence.attempt_id
        for each in calls
    )


def _has_only_settled(name: str, command: Any, record: Any) -> bool:
    """Whether a cancel, a deadline or a copy of the request has ended the run. This one may settle and remove it."""
    if name == "execution.complete" and record.state.terminal_outcome.value in ("cancelled", "expired"):
        return True
    return any(call.is_ok and call.command is command for call in History.current.called(name))
