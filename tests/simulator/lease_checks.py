"""The promise that leases last, checked on the whole history."""

from __future__ import annotations

from flowfabric.contract.lease import NO_KIND, LeaseEvent
from flowfabric.worker.attempts import RELEASE_WITHIN_S, STOPPED
from tests.simulator import scripted
from tests.simulator.cluster import LEASE_TTL_S
from tests.simulator.history import History
from tests.simulator.outcome import Outcome
from tests.simulator.task_checks import is_answer

SILENCING_FAULTS = ("failover", "wrong_server_clock")
"""Any worker may lose its leases."""
OUTAGES = ("kill_server", "store_away", "full_disk")


def check_leases_last(outcome: Outcome, history: History) -> None:
    """No lease runs out while its worker lives and is heard: none is granted and then forgotten, or dropped."""
    if _may_lose_any(outcome, history):
        return
    causes = _Causes(outcome, history)
    for run_id, run in outcome.runs.items():
        for event in run.lease_events if run.info.kind != scripted.KIND else ():
            if event.reason == "lease_expired" and not causes.explain_expiry(run_id, event):
                history.violate("a lease runs out without a cause", event, run_id)
            elif event.reason == STOPPED and event.name.value == "released" and run_id not in causes.stopped:
                history.violate("a worker drops a run without a cause", event, run_id)


def _may_lose_any(outcome: Outcome, history: History) -> bool:
    # A worker on the store itself runs timers while no server hears the others.
    is_unheard = history.had("kill_server", "freeze_server") and any(
        call.by.startswith("worker") for call in history.called("lease.expire")
    )
    # All renewals may go to the frozen one of two servers, by chance.
    is_unheard |= outcome.servers > 1 and any(
        fault.name == "freeze_server" and fault.ended - fault.began > LEASE_TTL_S / 2
        for fault in history.faults
    )
    return is_unheard or history.had(*SILENCING_FAULTS)


class _Causes:
    """The reasons for which a live worker may lose a lease."""

    def __init__(self, outcome: Outcome, history: History) -> None:
        self.outcome, self.history = outcome, history
        self.revoked = {each.execution_id for each in history.requested("lease.revoke")}
        self.started = {(note.run, note.epoch) for note in history.notes["start"] if not note.is_past}
        # A member of a cancelled workflow may keep its lease, and is refused a new call.
        refusals = [call for call in history.called("flow.call") if is_answer(call.reply)]
        # A plain function may end just after its worker's drain has.
        self.stopped = {call.command.execution_id for call in refusals} | {
            line.rpartition("execution_id=")[2].strip("'")
            for line in history.warnings
            if "attempt_abandoned" in line
        }
        # The release after a refusal is repeated only for a while, and an outage may outlast that.
        self.left_leases = _find_overtaken_claims(history) | {
            call.command.fence.lease_id
            for call in refusals
            if history.had_throughout(
                "kill_server", "store_away", since=call.ended, until=call.ended + RELEASE_WITHIN_S
            )
        }
        # An outage may last for the whole drain of a worker.
        self.had_outage = history.had(*OUTAGES)
        gone = {str(note.by) for note in history.notes["start"] if note.by.died_at and self.had_outage}
        gone -= {call.by for call in history.called("worker.mark_dead") if call.is_ok}
        self.silent_workers = gone | history.silenced

    def explain_expiry(self, run_id: str, event: LeaseEvent) -> bool:
        history = self.history
        at = self.outcome.seconds(event.at_ms) if self.outcome.is_clock_steady else 0
        return (
            event.lease_id in self.left_leases
            or (event.worker_instance or "").partition(":")[0] in self.silent_workers
            or (run_id in self.stopped and history.had("hiccups"))
            or history.had("lossy_network", since=at - LEASE_TTL_S - 2)
            # Reads do not show a full disk, and the holder may still back off when it is cleared.
            or any(each.name == "full_disk" and 0 <= at - each.ended <= 3 for each in history.faults)
            or (run_id in self.revoked and self._revoke_found_it_overdue(run_id, at))
            or ((run_id, event.lease_epoch) not in self.started and self._claim_was_lost(run_id, event))
        )

    def _revoke_found_it_overdue(self, run_id: str, at: float) -> bool:
        """A revoke gives the holder no time to renew after a fault."""
        if self.history.had("freeze_server", "clock_jump"):
            return True
        return self.had_outage and any(
            call.command.execution_id == run_id
            and getattr(call.reply, "reason", "") == "already_expired"
            and (not at or call.began - 0.01 <= at <= call.ended + 0.01)
            for call in self.history.called("lease.revoke")
        )

    def _claim_was_lost(self, run_id: str, event: LeaseEvent) -> bool:
        history, events = self.history, self.outcome.runs[run_id].lease_events
        granted_at = min(
            self.outcome.seconds(each.at_ms) for each in events if each.lease_id == event.lease_id
        )
        due_at = granted_at + LEASE_TTL_S
        return (
            history.had("freeze_server")  # its answer may be stuck there
            or history.had(*OUTAGES, since=due_at, until=due_at)  # it could not be repeated
            # A full disk refuses both a stalled admission and the return of its lease.
            or (
                history.had("slow_store", since=granted_at, until=granted_at + 1)
                and history.had("full_disk", since=granted_at, until=granted_at + 3)
            )
        )


def _find_overtaken_claims(history: History) -> set[str]:
    """Return the leases that a cancelled claim got after its worker had looked for them. They just run out."""
    recovered, leases = set(), set()
    for call in (each for each in history.called("lease.claim") if each.is_ok):
        if call.command.kinds != (NO_KIND,):
            leases |= {lease.lease_id for lease in call.reply.leases if call.command.claim_id in recovered}
        elif not call.reply.leases:
            recovered.add(call.command.claim_id)
    return leases


CHECKS = [check_leases_last]
