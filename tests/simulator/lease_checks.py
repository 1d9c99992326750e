"""The promise that leases last, checked on the whole history."""

from __future__ import annotations

from flowfabric.contract.lease import NO_KIND
from flowfabric.worker.attempts import RELEASE_WITHIN_S, STOPPED
from tests.simulator import scripted
from tests.simulator.cluster import LEASE_TTL_S
from tests.simulator.history import History
from tests.simulator.outcome import Outcome
from tests.simulator.task_checks import is_answer

SILENCING_FAULTS = ("failover", "wrong_server_clock")
"""Any worker may lose its leases."""


def check_leases_last(outcome: Outcome, history: History) -> None:
    """No lease runs out while its worker lives and is heard: none is granted and then forgotten, or dropped."""
    # A worker on the store itself runs timers while no server hears the others.
    is_unheard = history.had("kill_server", "freeze_server") and any(
        call.by.startswith("worker") for call in history.called("lease.expire")
    )
    # All renewals may go to the frozen one of two servers, by chance.
    is_unheard |= outcome.servers > 1 and any(
        fault.name == "freeze_server" and fault.ended - fault.began > LEASE_TTL_S / 2
        for fault in history.faults
    )
    revoked = {each.execution_id for each in history.requested("lease.revoke")}
    found_overdue = [
        call
        for call in history.called("lease.revoke")
        if getattr(call.reply, "reason", "") == "already_expired"
    ]
    started = {(note.run, note.epoch) for note in history.notes["start"] if not note.is_past}
    overtaken = _find_overtaken_claims(history)
    # A member of a cancelled workflow may keep its lease, and is refused a new call.
    refusals = [call for call in history.called("flow.call") if is_answer(call.reply)]
    refused = {call.command.execution_id for call in refusals}
    # Its release is repeated only for a while, and an outage may outlast that.
    unreleased = {
        call.command.fence.lease_id
        for call in refusals
        if history.had("kill_server", "store_away", since=call.ended + RELEASE_WITHIN_S, until=call.ended)
    }
    # A plain function may end just after its worker's drain has.
    refused |= {
        line.rpartition("execution_id=")[2].strip("'")
        for line in history.warnings
        if "attempt_abandoned" in line
    }
    # An outage may last for the whole drain of a worker.
    had_outage = history.had("kill_server", "store_away", "full_disk")
    gone = {str(note.by) for note in history.notes["start"] if note.by.died_at and had_outage}
    gone -= {call.by for call in history.called("worker.mark_dead") if call.is_ok}
    for run_id, run in outcome.runs.items() if not (is_unheard or history.had(*SILENCING_FAULTS)) else ():
        for event in run.lease_events if run.info.kind != scripted.KIND else ():
            worker = (event.worker_instance or "").partition(":")[0]
            # The answer to a claim may be stuck in a frozen server, and a revoke may find a lease overdue afterwards.
            is_stuck = history.had("freeze_server") and (
                run_id in revoked or (run_id, event.lease_epoch) not in started
            )
            is_excused = is_stuck or event.lease_id in overtaken or worker in gone | history.silenced
            is_excused |= run_id in revoked and history.had("clock_jump")  # a revoke gives no time to renew
            at = outcome.seconds(event.at_ms) if outcome.is_clock_steady else 0
            is_excused |= had_outage and any(
                call.command.execution_id == run_id
                and (not at or call.began - 0.01 <= at <= call.ended + 0.01)
                for call in found_overdue
            )
            is_excused |= history.had("lossy_network", since=at - LEASE_TTL_S - 2)
            # Reads do not show a full disk, and the holder may still back off when it is cleared.
            is_excused |= any(
                each.name == "full_disk" and 0 <= at - each.ended <= 3 for each in history.faults
            )
            if (
                run_id,
                event.lease_epoch,
            ) not in started:  # an outage may have kept its claim from being repeated
                due_at = LEASE_TTL_S + min(
                    outcome.seconds(each.at_ms)
                    for each in run.lease_events
                    if each.lease_id == event.lease_id
                )
                is_excused |= history.had(
                    "kill_server", "store_away", "full_disk", since=due_at, until=due_at
                )
                # A full disk refuses both a stalled admission and the return of its lease.
                granted_at = due_at - LEASE_TTL_S
                is_excused |= history.had(
                    "slow_store", since=granted_at, until=granted_at + 1
                ) and history.had("full_disk", since=granted_at, until=granted_at + 3)
            is_excused |= event.lease_id in unreleased or (run_id in refused and history.had("hiccups"))
            if event.reason == "lease_expired" and not is_excused:
                history.violate("a lease runs out without a cause", event, run_id)
            elif event.reason == STOPPED and event.name.value == "released" and run_id not in refused:
                history.violate("a worker drops a run without a cause", event, run_id)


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
