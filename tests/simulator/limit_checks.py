"""Promises about quotas and budgets, checked on the whole history. A check's docstring states its promise."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from tests.simulator import tasks
from tests.simulator.history import History
from tests.simulator.outcome import NEVER, Outcome

LEASES_IN_VAIN_MAX = 100


def _lease_span(outcome: Outcome, note: Any) -> tuple[float, float] | None:
    """Return when the lease under which a task started began and ended, as the store has it."""
    began = None
    for event in outcome.runs[note.run].lease_events if note.run in outcome.runs else ():
        name, at = event.name.value, outcome.seconds(event.at_ms)
        if event.lease_epoch == note.epoch and name in ("acquired", "reclaimed"):
            began = at
        elif began is not None and (
            event.lease_epoch > note.epoch or name in ("released", "expired", "revoked", "ended")
        ):
            return began, at
    return None if began is None else (began, NEVER)


def _is_exact(outcome: Outcome) -> bool:
    return outcome.is_clock_steady and outcome.has_all_writes


def check_max_running(outcome: Outcome, history: History) -> None:
    """No more tasks run at once under live leases than a quota allows."""
    if not _is_exact(outcome):
        return
    deleted = {command.quota_id for command in history.requested("quota.delete")}
    most = dict(tasks.MAX_RUNNING)
    for command in history.requested("quota.change"):
        if command.quota_id == "kind:tenant":
            most["tenant"] = max(most["tenant"], command.max_running)
    ended_at = {(note.run, note.start): note.t for note in history.notes["end"]}
    changes = defaultdict(list)
    for note in history.notes["start"]:
        name = "gate" if note.kind == "gated" else f"kind:{note.kind}"
        if (
            note.kind not in most
            or name in deleted
            or note.is_past
            or (span := _lease_span(outcome, note)) is None
        ):
            continue
        end = min(ended_at.get((note.run, note.start), NEVER), note.by.died_at or NEVER, span[1])
        if end > note.t:
            group = note.kind, note.namespace, note.tenant if note.kind == "tenant" else ""
            changes[group] += [(note.t, True, note.run), (end, False, note.run)]
    for group, of_group in changes.items():
        running = set()
        for at, starts, run in sorted(of_group):
            (running.add if starts else running.discard)(run)
            if len(running) > most[group[0]]:
                history.violate(f"more run at once than a quota allows: {group[0]}", (at, sorted(running)))
                break


def check_rates(outcome: Outcome, history: History) -> None:
    """Within any window no more tasks start than a rate allows."""
    starts = defaultdict(list)
    for note in history.notes["start"] if _is_exact(outcome) else ():
        counts = note.kind == "rated" or (note.kind == "run_rated" and note.start == note.epoch == 1)
        if (
            counts
            and not note.is_past
            and (span := _lease_span(outcome, note)) is not None
            and note.t <= span[1]
        ):
            starts[note.kind, note.namespace].append((span[0], note.t, note.run))
    for (kind, _), spans in starts.items():
        for began, _, _ in spans:
            inside = [
                each for each in spans if began <= each[0] and each[1] < began + tasks.RATE_WINDOW_S - 0.01
            ]
            if len(inside) > tasks.RATE:
                history.violate(f"more start than a rate allows: {kind}", inside)
                break


def check_churn(outcome: Outcome, history: History) -> None:
    """A run that waits for a limit is not leased again and again."""
    for run_id, run in outcome.runs.items():
        leases = max((event.lease_epoch for event in run.lease_events), default=0)
        if leases > len(outcome.leased_at[run_id]) + LEASES_IN_VAIN_MAX:
            history.violate("a run is leased again and again", leases, run_id)


def check_budgets(outcome: Outcome, history: History) -> None:
    """A budget counts each report once, and no run begins without room for its estimate."""
    if history.requested("budget.reset", "budget.delete") or not outcome.has_all_writes:
        return
    for namespace, budget in outcome.budgets:

        def reports(event: str, namespace: str = namespace) -> list[Any]:
            return [note for note in history.notes[event] if note.namespace == namespace]

        spent = [note for note in reports("spent") if note.kind in tasks.PAID]
        least = sum(note.tokens for note in spent)
        most = sum(note.tokens for note in reports("spending") if _may_be_paid(outcome, note.run))
        if not least <= budget.used.get("tokens", 0) <= most:
            history.violate("a budget counts wrongly", (least, budget.used, most))
        changes = [(at, command) for at, name, command in history.requests if name == "budget.change"]
        for note in reports("start") if outcome.is_clock_steady else ():
            if (
                note.kind in tasks.PAID
                and note.start == 1
                and (span := _lease_span(outcome, note)) is not None
            ):
                hard = max(
                    [tasks.BUDGET, *(command.hard["tokens"] for at, command in changes if at <= note.t)]
                )
                used = sum(each.tokens for each in spent if each.t < span[0])
                if used + tasks.ESTIMATE > hard:
                    history.violate("a run begins past its budget", (used, hard), note.run)


def check_hard_limits(outcome: Outcome, history: History) -> None:
    """After a step that has passed a hard limit, its task begins no other one before the limit is changed."""
    changes = ("budget.change", "budget.reset", "budget.delete")
    until = min((at for at, name, _ in history.requests if name in changes), default=NEVER)
    for note in history.notes["spent"] if outcome.has_all_writes else ():
        if note.kind in tasks.PAID and note.tokens > tasks.BUDGET and "." not in note.name:
            for each in history.notes["begin"]:
                is_later = (each.run, each.epoch) == (note.run, note.epoch) and note.t < each.t < until
                if is_later and ": tell " not in each.name:
                    history.violate("a step begins past a hard limit", each.name, note.run)


def _may_be_paid(outcome: Outcome, run: str) -> bool:
    lineage = [each.info for each in outcome.lineage(run)]
    return not lineage or lineage[-1].flow_id is not None or any(info.kind in tasks.PAID for info in lineage)


CHECKS = [check for name, check in tuple(globals().items()) if name.startswith("check_")]
