"""A wait ends in time also while steps keep its task from being suspended."""

from __future__ import annotations

from typing import Any

from flowfabric.contract.conditions import Single
from flowfabric.contract.signal import SignalAccepted
from flowfabric.worker.replay.open_waits import OpenWaits
from tests.simulator.history import History
from tests.simulator.lateness import CLOCK_FAULTS, LATE_S, RECOVERY_S
from tests.simulator.loop import now
from tests.simulator.outcome import Outcome


def watch_waits() -> None:
    """Note how long each wait is open in a running task."""
    until_suspended = OpenWaits.until_suspended

    async def wait_and_note(waits: Any, wait: Any) -> Any:
        began = now()
        try:
            return await until_suspended(waits, wait)
        finally:
            if waits._steps.finished is None and now() > began + LATE_S:
                History.current.note("has_waited", waits._run.lease.execution_id, began=began, wait=wait)

    OpenWaits.until_suspended = wait_and_note


def check_waits_end(outcome: Outcome, history: History) -> None:
    sent = [call for call in history.called("signal.send") if isinstance(call.reply, SignalAccepted)]
    for note in history.notes["has_waited"] if not history.had(*CLOCK_FAULTS, "wrong_worker_clock") else ():
        wait = note.wait
        takes_any = isinstance(wait.condition, Single) or wait.name != wait.key  # the latter is an inbox
        ends = [
            call.ended
            for call in sent
            if (call.command.execution_id, call.command.key) == (note.run, wait.key)
            and call.began > note.began
            and takes_any
            and not call.command.delay_ms
        ]
        ends += [outcome.seconds(wait.expires_at_ms)] if wait.expires_at_ms is not None else []
        end = max(note.began, min(ends, default=note.t))
        is_excused = any(each.began <= note.t and each.ended >= end - RECOVERY_S for each in history.faults)
        if note.t > end + LATE_S and not is_excused:
            history.violate("a wait ends late", note, note.run)


CHECKS = [check_waits_end]
