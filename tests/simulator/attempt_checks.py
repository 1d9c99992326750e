"""Checks of attempts, their times and their workers: as tasks see them, and as the store lists them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from flowfabric.backends.losses import OTHER_VERSION
from flowfabric.client.durations import milliseconds
from flowfabric.contract.lease import NO_KIND, LeasesClaimed
from tests.simulator.cluster import LEASE_TTL_S
from tests.simulator.faults import FAULTS
from tests.simulator.history import History
from tests.simulator.lateness import was_delayed
from tests.simulator.outcome import NEVER, Outcome, Run
from tests.simulator.tasks import OPTIONS

TYPE_AFTER = {"ended_failure": "retry", "interrupted_reclaimed": "reclaim"}
ENDS = ("released", "revoked", "expired")
VAGUE = ("stream_closed", "stale_owner_cannot_append", "execution_not_active", "stale_lease", "failed")
CLOCKS_APART_MS = 500
"""A worker times tries and timeouts by its estimate of the store's time."""
UNHEARD = FAULTS.keys() - {
    "kill_worker",
    "kill_children",
    "stop_worker",
    "deploy",
    "canary",
    "new_key",
    "wrong_worker_clock",
}
"""The faults that may hold up the notice of a lost lease."""
BLURRING = [name for name in FAULTS if name.startswith(("slow", "lossy", "busy", "freeze", "cut", "wrong"))]
"""Faults that delay answers, and with them that estimate."""


def _runs(outcome: Outcome, history: History) -> Iterator[tuple[str, Run, dict[str, Any], list[Any]]]:
    """Yield the runs of tasks whose history is whole, each with its task's options and its starts."""
    starts = defaultdict(list)
    for note in history.notes["start"]:
        if not note.is_past:
            starts[note.run].append(note)
    for run_id, run in outcome.runs.items():
        options = OPTIONS.get(run.info.kind.removesuffix("-renamed"))
        if run.is_of_task and options is not None and not outcome.may_be_forgotten(run_id):
            yield run_id, run, options, starts[run_id]


def _ms(options: dict[str, Any], name: str) -> Any:
    return milliseconds(options[name], name) if name in options else None


def check_resuming(outcome: Outcome, history: History) -> None:
    """`ctx.is_resumed` says whether the task has begun before in this attempt."""
    delays = (each for each in history.requested("execution.delay") if each.actor == OTHER_VERSION)
    handed_back = {(each.execution_id, each.fence.lease_epoch) for each in delays}  # a value was missing
    for run_id, _, _, all_starts in _runs(outcome, history):
        starts = [note for note in all_starts if (run_id, note.epoch) not in handed_back]
        for at, note in enumerate(starts):
            if note.is_resumed != any(each.attempt_id == note.attempt_id for each in starts[:at]):
                history.violate(f"is_resumed is {note.is_resumed}, and wrong", note, run_id)


def check_attempts(outcome: Outcome, history: History) -> None:
    """Attempts follow each other, each for the reason that its type names, and end with their run."""
    for run_id, run, _, starts in _runs(outcome, history):
        attempts = sorted(run.attempts, key=lambda each: each.attempt_index)
        by_id = {each.attempt_id: each for each in attempts}
        if [each.attempt_index for each in attempts] != list(range(run.info.attempt_count)):
            history.violate("attempts are not all listed", (run.info, attempts), run_id)
        for note in () if run_id in outcome.made_again else starts:
            if note.attempt_id not in by_id or by_id[note.attempt_id].attempt_index != note.attempt:
                history.violate("a task ran in an attempt that is not listed", note, run_id)
        for before, after in pairwise(attempts):
            if after.attempt_type.value not in ("replay", TYPE_AFTER.get(before.state.value)):
                history.violate("an attempt has the wrong type", (before, after), run_id)
            if not before.started_at_ms <= (before.ended_at_ms or NEVER) <= after.started_at_ms:
                history.violate("attempts overlap", (before, after), run_id)
        if run.result is not None and attempts and attempts[-1].ended_at_ms is None:
            history.violate("an attempt outlasts its run", attempts[-1], run_id)


def check_retry_counts(outcome: Outcome, history: History) -> None:
    """Only failures use up retries, a run fails when they are used up, and a retry waits for its backoff."""
    for run_id, run, options, starts in _runs(outcome, history):
        if any(note.life for note in starts):
            continue
        since = max(
            (each.attempt_index for each in run.attempts if each.attempt_type.value == "replay"), default=0
        )
        failed = [each for each in run.attempts[since:] if each.state.value == "ended_failure"]
        for note in (each for each in starts if each.attempt >= since):
            if note.retry_count != sum(each.attempt_index < note.attempt for each in failed):
                history.violate("retries are miscounted", note, run_id)
        is_retryable = run.state == "failed" and run.result.failure_class.value in ("transient", "timeout")
        if is_retryable and len(failed) <= options.get("retries", 0):
            history.violate("a run fails with retries left", run.result, run_id)
        for before, after in pairwise(sorted(run.attempts, key=lambda each: each.attempt_index)):
            if before in failed and after.started_at_ms < before.ended_at_ms + _ms(options, "backoff"):
                history.violate("a retry is early", (before, after), run_id)


def check_timeouts(outcome: Outcome, history: History) -> None:
    """Each start has its task's whole `timeout`, and only that."""
    for run_id, run, options, starts in _runs(outcome, history) if outcome.is_clock_steady else ():
        acquired = [each for each in run.lease_events if each.name.value in ("acquired", "reclaimed")]
        timeout_ms = _ms(options, "timeout")
        ends = {each.lease_epoch: timeout_ms and each.at_ms + timeout_ms for each in acquired}
        for note in starts:
            if note.timeout_at_ms != ends.get(note.epoch, note.timeout_at_ms):
                history.violate("a start has another timeout", note, run_id)
        last = {each.attempt_id: ends[each.lease_epoch] or NEVER for each in acquired}
        # The failure of a call has its category, too.
        raised = {note.attempt for note in history.notes["raises"] if note.run == run_id}
        for attempt in (each for each in run.attempts if each.attempt_index not in raised):
            has_timed_out = attempt.failure is not None and attempt.failure.category == "attempt_timeout"
            if has_timed_out and attempt.ended_at_ms < last[attempt.attempt_id] - CLOCKS_APART_MS:
                history.violate("an attempt times out early", attempt, run_id)


def check_deadlines(outcome: Outcome, history: History) -> None:
    """A run expires by the deadline that its task sees, and does not complete after it."""
    moved = {each.execution_id for each in history.requested("execution.set_deadline")}
    for run_id, run, _, starts in _runs(outcome, history) if outcome.is_clock_steady else ():
        if starts and run_id not in moved and not outcome.was_rerun(run_id):
            deadline = starts[-1].deadline_at_ms or NEVER
            if run.state == "expired" and run.info.completed_at_ms < deadline:
                history.violate("a run expires early", (run.result, deadline), run_id)
            # After an outage, the result that a worker has kept may come before the timer.
            is_late = run.state == "completed" and run.info.completed_at_ms > deadline
            if is_late and not was_delayed(
                outcome.seconds(deadline), outcome.seconds(run.info.completed_at_ms)
            ):
                history.violate("a run completes after its deadline", (run.info, deadline), run_id)


def check_tries(outcome: Outcome, history: History) -> None:
    """The next try of a step waits for its backoff, also over a suspension."""
    starts = (note for note in history.notes["start"] if not note.is_past)
    attempts = {(note.run, note.epoch): (note.attempt, note.life) for note in starts}
    for failed in history.notes["try_fails"] if outcome.is_clock_steady else ():
        is_blurred = history.had(*BLURRING, since=failed.t - LEASE_TTL_S, until=failed.t + failed.backoff)
        if failed.backoff and not is_blurred and outcome.has_whole_attempts(failed.run):
            for note in history.notes["begin"]:
                is_next = (note.run, note.name) == (failed.run, failed.name) and note.t > failed.t
                is_early = is_next and note.t < failed.t + failed.backoff - CLOCKS_APART_MS / 1_000
                if is_early and attempts[note.run, note.epoch] == attempts[failed.run, failed.epoch]:
                    history.violate("a step is tried again early", (failed, note), note.run)


def check_stopping(outcome: Outcome, history: History) -> None:
    """While all is well, an async task hears at once that its lease has ended, and begins no step after that."""
    for note in history.notes["begin"] if outcome.is_clock_steady else ():
        run = outcome.runs.get(note.run)
        if (
            run is None
            or run.info.kind.endswith("threaded")
            or history.had(*UNHEARD, since=note.t - 30, until=note.t)
        ):
            continue
        ends = (
            each for each in run.lease_events if each.lease_epoch == note.epoch and each.name.value in ENDS
        )
        end = next((each for each in ends if each.reason != "marked_dead"), None)  # the dead get no notice
        if end is not None and outcome.seconds(end.at_ms) < note.t - 0.1:
            history.violate("a step begins after its lease has ended", (note, end), note.run)


def check_stop_reasons(outcome: Outcome, history: History) -> None:
    """`ctx.cancel_reason` names a cancel, a deadline or a timeout, whichever call has found the lease ended."""
    for note in history.notes["end"] if outcome.is_clock_steady else ():
        run = outcome.runs.get(note.run)
        if run is None or outcome.was_rerun(note.run) or outcome.may_be_forgotten(note.run):
            continue
        timed_out = {
            each.attempt_id
            for each in run.attempts
            if each.failure is not None and each.failure.category == "attempt_timeout"
        }
        is_named = any(
            each.outcome in ("cancelled", "expired") or each.attempt_id in timed_out
            for each in run.lease_events
            if (each.lease_epoch, each.name.value) == (note.epoch, "released")
        )
        is_blurred = history.had(*BLURRING, since=note.t - LEASE_TTL_S, until=note.t)
        if is_named and note.reason in VAGUE and not is_blurred:
            history.violate("a task is stopped for a wrong reason", note, note.run)


def check_former_holders(outcome: Outcome, history: History) -> None:
    """No task or step begins after a whole lease without a renewal: another worker may have the run."""
    held_at = defaultdict(list)
    for call in history.called("lease.claim"):
        for lease in call.reply.leases if call.is_ok else ():
            held_at[lease.execution_id, lease.lease_epoch].append(call.ended)
    for call in history.called("lease.renew"):
        if call.is_ok:
            held_at[call.command.execution_id, call.command.fence.lease_epoch].append(call.began)
    for event, name in (("start", "task"), ("begin", "step")):
        for note in history.notes[event]:
            is_held = any(0 <= note.t - at < LEASE_TTL_S + 0.1 for at in held_at[note.run, note.epoch])
            # A worker may freeze after its look at the clock. Only an async task starts in the same callback.
            may_freeze = event == "begin" or note.is_plain
            if event == "start" and note.is_past:
                held_at[note.run, note.epoch].append(note.t)
            elif not is_held and not (
                may_freeze and history.had("freeze_worker", since=note.t - 0.1, until=note.t)
            ):
                history.violate(f"a {name} begins under a lease that may have run out", note, note.run)


def check_claims(outcome: Outcome, history: History) -> None:
    """A claim gets only runs that it asks for and can run, and none from a paused queue.

    Only a repeated claim may get too many. `check_leases_last` sees that its worker hands them back.
    """
    repeats = Counter(each.claim_id for each in history.requested("lease.claim"))
    pauses = _pauses(history) if outcome.has_all_writes else []
    for call in history.called("lease.claim"):
        claim, leases = call.command, call.reply.leases if isinstance(call.reply, LeasesClaimed) else ()
        for lease in leases if claim.kinds != (NO_KIND,) else ():
            fits = (
                lease.namespace == claim.namespace and lease.lane in claim.lanes and lease.kind in claim.kinds
            )
            if (
                not fits
                or (len(leases) > claim.max_tasks and repeats[claim.claim_id] == 1)
                or (lease.kind == "special" and "gpu" not in claim.capabilities)
            ):
                history.violate(
                    "a claim gets a run that does not fit", (claim, lease.kind), lease.execution_id
                )
            at = outcome.leased_at[lease.execution_id][lease.lease_epoch]
            # After an outage a lease is extended, and a repeated claim finds it with a later end.
            events = (
                outcome.runs[lease.execution_id].lease_events if lease.execution_id in outcome.runs else ()
            )
            began = [outcome.seconds(each.at_ms) for each in events if each.lease_id == lease.lease_id]
            asked_at = min([at, *began]) - 0.002 if outcome.is_lease_time_exact else -NEVER
            if lease.lane == "default" and any(since < asked_at and at < until for since, until in pauses):
                history.violate("a paused queue gives out a run", (at, pauses), lease.execution_id)


def check_blocks(outcome: Outcome, history: History) -> None:
    """A blocked run gets no lease until it is unblocked, or has ended and is rerun."""
    for call in history.called("execution.block") if outcome.has_all_writes else ():
        run = call.command.execution_id
        unblocked = [
            at
            for at, name, each in history.requests
            if name == "execution.unblock" and each.execution_id == run
        ]
        until = min(unblocked, default=NEVER)
        is_leased = any(call.ended + 0.002 < at < until for at in outcome.leased_at[run].values())
        if is_leased and call.is_ok and outcome.is_lease_time_exact and not outcome.was_rerun(run):
            history.violate("a blocked run is leased", call, run)


def _pauses(history: History) -> list[tuple[float, float]]:
    """Return the times in which the default queue was paused for certain."""
    ended = {id(call.command): call.ended for call in history.called("lane.set_state")}
    others = [
        (at, ended.get(id(each), NEVER))
        for at, name, each in history.requests
        if name == "lane.set_state" and each.lane == "default" and each.state.value != "paused"
    ]
    return [
        (call.ended, min((at for at, end in others if end >= call.began), default=NEVER))
        for call in history.called("lane.set_state")
        if call.is_ok and (call.command.lane, call.command.state.value) == ("default", "paused")
    ]


CHECKS = [check for name, check in tuple(globals().items()) if name.startswith("check_")]
