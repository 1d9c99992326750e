"""A wait ends in time also while steps keep its task from being suspended."""

from __future__ import annotations

from typing import Any

from flowfabric.contract.conditions import holds
from flowfabric.worker.answers import deciding_at_ms, seen_by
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
    for note in history.notes["has_waited"] if not history.had(*CLOCK_FAULTS, "wrong_worker_clock") else ():
        wait = note.wait
        signals = [each for each in outcome.signals.get(note.run, ()) if each.waitpoint == wait.key]
        is_answered = signals and holds(wait.condition, seen_by(signals))
        ends = [outcome.seconds(deciding_at_ms(signals, wait.condition))] if is_answered else []
        ends += [outcome.seconds(wait.expires_at_ms)] if wait.expires_at_ms is not None else []
        end = max(note.began, min(ends, default=note.t))
        is_excused = any(each.began <= note.t and each.ended >= end - RECOVERY_S for each in history.faults)
        if note.t > end + LATE_S and not is_excused:
            history.violate("a wait ends late", note, note.run)


CHECKS = [check_waits_end]
