"""Promises about quotas and budgets, checked on the whole history. A check's docstring states its promise."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from flowfabric.backends.composed.limits.implied import FRESH_FOR_S
from flowfabric.contract.lease import BY_LIMIT
from flowfabric.worker.usage_report import LATE_WITHIN_S
from tests.simulator import scripted, tasks
from tests.simulator.cluster import CONCURRENCY
from tests.simulator.history import History
from tests.simulator.lateness import DELAYING_FAULTS
from tests.simulator.outcome import NEVER, Outcome

LEASES_IN_VAIN_MAX = 100
WAITING_CLAIMS_MAX = 8
"""A claim that waits in the store knows of no gate that closes meanwhile. So each may get a run that has woken."""
QUOTAS = {"gate", *(f"kind:{kind}" for kind in ("capped", "tenant", "threaded", "rated", "run_rated"))}


def lease_span(outcome: Outcome, note: Any) -> tuple[float, float] | None:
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


def _starts(outcome: Outcome, history: History) -> Iterator[tuple[Any, float, float]]:
    """Yield each start of a task under a live lease, when that was granted, and when task or lease ended."""
    ended_at = {(note.run, note.start): note.t for note in history.notes["end"]}
    for note in history.notes["start"] if outcome.is_exact else ():
        if not note.is_past and (span := lease_span(outcome, note)) is not None and note.t <= span[1]:
            yield (
                note,
                span[0],
                min(ended_at.get((note.run, note.start), NEVER), note.by.died_at or NEVER, span[1]),
            )


def _quotas_of(outcome: Outcome, history: History, note: Any) -> set[str]:
    """Return the quotas of a start: its task's, and the named one of any run above it."""
    gated = {each.run for each in history.notes["submitted"] if each.quota}
    above = [each.info for each in outcome.lineage(note.run)]
    has_gate = any(
        info.kind == "gated" or info.execution_id in gated or tasks.GATED_TAG in info.tags for info in above
    )
    return {f"kind:{note.kind}", *["gate"] * has_gate}


def find_too_many(spans: list[tuple[float, float, str]], most: int) -> Any:
    running = set()
    changes = [each for began, end, run in spans if end > began for each in ((began, 1, run), (end, 0, run))]
    for at, starts, run in sorted(changes):
        (running.add if starts else running.discard)(run)
        if len(running) > most:
            return at, sorted(running)
    return None


def check_max_running(outcome: Outcome, history: History) -> None:
    """No more tasks run at once under live leases than a quota or a worker allows."""
    most = {f"kind:{kind}": count for kind, count in tasks.MAX_RUNNING.items()}
    most |= {"gate": most.pop("kind:gated"), "concurrency": CONCURRENCY, "max_concurrency": 2}
    restored_at = history.notes["restoring"][0].t
    for at, name, command in history.requests:
        if name in ("quota.change", "quota.create") and at < restored_at:
            most[command.quota_id] = max(most.get(command.quota_id, 0), command.max_running or 0)
    for command in history.requested("quota.delete"):
        most.pop(command.quota_id, None)
    limited = {
        call.command.namespace: call.ended + 2 * FRESH_FOR_S
        for call in reversed([*history.called("quota.create")])
        if call.is_ok
        and call.command.quota_id == "lane:default"
        and not history.had(*DELAYING_FAULTS, "hiccups", since=call.ended)
    }
    spans = defaultdict(list)
    for note, leased_at, end in _starts(outcome, history):
        groups = {
            (name, note.tenant * (name == "kind:tenant")) for name in _quotas_of(outcome, history, note)
        }
        groups.add(("concurrency", str(note.by).partition("/")[0]))
        if note.kind == "special":
            groups.add(("max_concurrency", str(note.by)))
        if note.kind != "aside" and limited.get(note.namespace, NEVER) < leased_at < note.t < restored_at:
            groups.add(("lane:default", ""))
        for name, value in sorted(groups):
            spans[name, value, note.namespace].append((note.t, end, note.run))
    for (name, _, _), of_group in spans.items():
        if name in most and (found := find_too_many(of_group, most[name])):
            history.violate(f"more run at once than a quota allows: {name}", found)


def check_pauses(outcome: Outcome, history: History) -> None:
    """Nothing starts under a quota that an operator has paused, or one of its tasks has told to back off."""
    changed = [each.quota_id for each in history.requested("quota.delete", "quota.pause")]
    closed = [
        (
            call.command.namespace,
            call.command.quota_id,
            "",
            call.ended,
            call.began + call.command.pause_ms / 1_000,
        )
        for call in history.called("quota.pause")
        if call.is_ok and changed.count(call.command.quota_id) == 1
    ]
    for note in history.notes["backs_off"]:
        for name in sorted(_quotas_of(outcome, history, note) & QUOTAS - {*changed}):
            closed.append((note.namespace, name, note.tenant * (name == "kind:tenant"), note.t, note.until))
    for note, leased_at, _ in _starts(outcome, history) if closed else ():
        for namespace, name, tenant, since, until in closed:
            is_its = namespace == note.namespace and name in _quotas_of(outcome, history, note)
            if is_its and tenant in ("", note.tenant) and since < leased_at and note.t < until - 0.01:
                history.violate(f"a task starts under a closed quota: {name}", (note, since, until), note.run)


def check_rates(outcome: Outcome, history: History) -> None:
    """Within any window no more tasks start than a rate allows."""
    starts = defaultdict(list)
    asking = {  # about a budget, before their first start
        run_id
        for run_id, run in outcome.runs.items()
        if any(each.reason == "suspended" and each.actor == BY_LIMIT for each in run.lease_events)
    } | {each.execution_id for each in history.requested("signal.decide")}
    for note, leased_at, _ in _starts(outcome, history):
        # A run counts at its first lease, also if that is lost or handed back before the task begins.
        is_later = history.had("deploy", "canary", "payloads_missing") or note.run in asking
        is_first = note.start == 1 and (note.epoch == 1 or (note.attempt == 0 and not is_later))
        if note.kind == "rated" or (note.kind == "run_rated" and is_first):
            starts[note.kind, note.namespace].append((leased_at, note.t, note.run))
    for (kind, _), spans in starts.items():
        for began, _, _ in spans:
            stall_s = history.longest_stall_s(began, began + tasks.RATE_WINDOW_S)
            window_s = tasks.RATE_WINDOW_S - 0.01 - stall_s
            inside = [each for each in spans if began <= each[0] and each[1] < began + window_s]
            if len(inside) > tasks.RATE:
                history.violate(f"more start than a rate allows: {kind}", inside)
                break


def check_churn(outcome: Outcome, history: History) -> None:
    """A run that waits for a limit is not leased again and again."""
    for run_id, run in outcome.runs.items():
        leases = max((event.lease_epoch for event in run.lease_events), default=0)
        if leases > len(outcome.leased_at[run_id]) * (1 + WAITING_CLAIMS_MAX) + LEASES_IN_VAIN_MAX:
            history.violate("a run is leased again and again", leases, run_id)


def check_budgets(outcome: Outcome, history: History) -> None:
    """A budget counts each report once, and no run begins without room for its estimate.

    A failover may lose the reports that began before its end.
    """
    if history.requested("budget.reset", "budget.delete"):
        return
    for namespace, budget in outcome.budgets:
        if budget.per or budget.reset_interval_ms:
            continue

        def reports(event: str, namespace: str = namespace) -> list[Any]:
            return [note for note in history.notes[event] if note.namespace == namespace]

        spent = [
            note for note in reports("spent") if _is_paid(outcome, note) and note.began > outcome.failover_at
        ]
        least = sum(note.tokens for note in spent)
        least += sum(note.tokens for note in reports("spent_late") if _counts_late(outcome, history, note))
        most = sum(note.tokens for note in reports("spending") if _may_be_paid(outcome, history, note.run))
        if not least <= budget.used.get("tokens", 0) <= most:
            history.violate("a budget counts wrongly", (least, budget.used, most))
        for by, spenders in outcome.spenders[namespace].items():
            if sum(each.used.get("tokens", 0) for each in spenders) != budget.used.get("tokens", 0):
                history.violate(f"the usage by {by} has another sum than its budget", (spenders, budget.used))
        changes = [(at, command) for at, name, command in history.requests if name == "budget.change"]
        for note in reports("start") if outcome.is_exact else ():
            if (
                note.kind in tasks.PAID
                and note.start == 1
                and (span := lease_span(outcome, note)) is not None
            ):
                hard = max(
                    [tasks.BUDGET, *(command.hard["tokens"] for at, command in changes if at <= note.t)]
                )
                used = sum(each.tokens for each in spent if each.t < span[0])
                if used + tasks.ESTIMATE > hard:
                    history.violate("a run begins past its budget", (used, hard), note.run)


def _counts_late(outcome: Outcome, history: History, note: Any) -> bool:
    """Whether a report that has raised a cancel must count. Else its worker has died, or logged it as unconfirmed."""
    is_logged = any("usage_unconfirmed" in line and note.run in line for line in history.warnings)
    is_finished = note.t + LATE_WITHIN_S < outcome.read_at and not note.by.is_dead
    is_kept = note.kind in tasks.PAID and note.run in outcome.runs and note.began > outcome.failover_at
    return is_kept and is_finished and not is_logged


def check_hard_limits(outcome: Outcome, history: History) -> None:
    """After a step that has passed a hard limit, its task begins no other one before the limit is changed."""
    changes = ("budget.change", "budget.reset", "budget.delete")
    until = min((at for at, name, _ in history.requests if name in changes), default=NEVER)
    is_fixed = not any(budget.reset_interval_ms for _, budget in outcome.budgets)
    for note in history.notes["spent"] if outcome.has_all_writes and is_fixed else ():
        if note.kind in tasks.PAID and note.tokens > tasks.BUDGET and "." not in note.name:
            for each in history.notes["begin"]:
                is_later = (each.run, each.epoch) == (note.run, note.epoch) and note.t < each.t < until
                if is_later and ": tell " not in each.name:
                    history.violate("a step begins past a hard limit", each.name, note.run)


def _is_paid(outcome: Outcome, note: Any) -> bool:
    return note.kind in (*tasks.PAID, scripted.KIND) or any(
        each.info.kind in tasks.PAID for each in outcome.lineage(note.run)
    )


def _may_be_paid(outcome: Outcome, history: History, run: str) -> bool:
    paid = {note.run for note in history.notes["start"] if note.has_budget}
    lineage = [each.info for each in outcome.lineage(run)]
    is_paid = any(info.kind in (*tasks.PAID, scripted.KIND) or info.execution_id in paid for info in lineage)
    return not lineage or lineage[-1].flow_id is not None or is_paid


CHECKS = [check for name, check in tuple(globals().items()) if name.startswith("check_")]
