"""Promises to workers in other languages and to their schedulers. A check's docstring states its promise."""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise

from flowfabric.contract.lease import LeaseGranted
from flowfabric.contract.suspension import Suspended
from flowfabric.rules.suspension import TIMED_OUT
from tests.simulator import tasks
from tests.simulator.history import History
from tests.simulator.lateness import LATE_S, was_delayed
from tests.simulator.limit_checks import find_too_many, lease_span
from tests.simulator.outcome import Outcome


def check_wait_timeouts(outcome: Outcome, history: History) -> None:
    """A wait times out on time, and in the way that it was created with."""
    waits = {
        (call.command.execution_id, call.command.fence.lease_epoch): call.command
        for call in history.called("suspension.suspend")
        if isinstance(call.reply, Suspended) and call.command.timeout_at_ms is not None
    }
    for run_id, run in outcome.runs.items() if outcome.is_exact else ():
        for began, end in pairwise(run.lease_events):
            if began.reason != "suspended" or not (wait := waits.get((run_id, began.lease_epoch))):
                continue
            late_s = (end.at_ms - max(wait.timeout_at_ms, began.at_ms)) / 1_000
            ended_s = outcome.seconds(end.at_ms)
            is_prompt = not was_delayed(ended_s - late_s, ended_s, "hiccups")
            name, _, how = (end.reason or "").partition(":")
            if name == TIMED_OUT and (late_s < 0 or how != wait.timeout_behavior.value):
                history.violate("a wait times out in another way", (wait, end), run_id)
            elif late_s > LATE_S and is_prompt and wait.timeout_behavior.value != "escalate":
                history.violate("a wait outlasts its timeout", (wait, end), run_id)


def check_grants(outcome: Outcome, history: History) -> None:
    """No other worker gets a run while its grant lasts. A block ends a grant, and so does a rerun, also of another."""
    blocked = {each.execution_id for each in history.requested("execution.block")}
    for call in history.called("lease.grant") if outcome.is_exact else ():
        run = outcome.runs.get(call.reply.execution_id) if isinstance(call.reply, LeaseGranted) else None
        if run is None or call.reply.execution_id in blocked or run.info.replay_count:
            continue
        leases = (each for each in run.lease_events if each.name.value in ("acquired", "reclaimed"))
        # The first one that may be later than the grant.
        lease = next((each for each in leases if outcome.seconds(each.at_ms) > call.began - 0.001), None)
        if (
            lease is None
            or lease.worker_instance == call.command.worker_instance
            or outcome.was_reopened(run)
        ):
            continue
        if call.ended + 0.001 < outcome.seconds(lease.at_ms) and lease.at_ms < call.reply.expires_at_ms:
            history.violate("another worker gets a granted run", (call, lease), run.info.execution_id)


def check_granted_quotas(outcome: Outcome, history: History) -> None:
    """Runs count towards their quota, whether they were claimed or granted."""
    spans = []
    for note in history.notes["held"] if outcome.is_exact and not history.requested("quota.delete") else ():
        if note.has_gate and (span := lease_span(outcome, note)) is not None:
            spans.append((note.began, min(note.until, span[1]), f"{note.run} {note.epoch}"))
    longest = {run: (began, end, run) for began, end, run in spans}
    if found := find_too_many([*longest.values()], tasks.MAX_RUNNING["gated"]):
        history.violate("more granted runs at once than a quota allows", found)


def check_frame_modes(outcome: Outcome, history: History) -> None:
    """An attempt has its acknowledged frames and patches, and no others. Only best-effort frames may be gone."""
    names = defaultdict(lambda: {"writing": set(), "written": set()})
    for event in ("writing", "written"):
        for note in history.notes[event]:
            names[note.run, note.attempt, note.mode][event].add(note.name)
    for (run_id, attempt, mode), sent in names.items():
        if run_id not in outcome.runs or outcome.may_be_forgotten(run_id):
            continue
        run = outcome.runs[run_id]
        frames = [each for each in run.frames if (each.attempt_index, each.mode) == (attempt, mode)]
        kept = [name for each in frames for name in each.value]
        least = set() if mode == "best_effort" else sent["written"]
        if len(kept) > len({*kept}) or not least <= {*kept} <= sent["writing"]:
            history.violate(f"the stream has other frames: {mode}", (kept, sent), run_id)
        if mode == "summary" and {*run.summaries.get(attempt, ())} != {*kept}:
            history.violate("a summary is not the sum of its patches", (run.summaries, kept), run_id)


CHECKS = [check for name, check in tuple(globals().items()) if name.startswith("check_")]
