"""The reasons that keep work from running, each once: a pure function of the waiting runs' descriptions."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from flowfabric.contract.execution import ExecutionSnapshot, HeldExecutions, HeldFound, Waiting


def group(found: Iterable[tuple[ExecutionSnapshot, int]]) -> HeldFound:
    """Group executions by what they wait for; each stands for so many, itself among them. The oldest come first."""
    groups: dict[tuple[str, ...], HeldExecutions] = {}
    for one, count in found:
        waiting = one.waiting
        if waiting is None or waiting.reason == "granted":
            continue
        key = _key(one, waiting)
        # A run that has slept for days has waited only since it woke. Limits change a run at each try.
        since_ms = one.created_at_ms if waiting.limits else one.last_mutation_at_ms
        before = groups.get(key)
        if before is None:
            groups[key] = HeldExecutions(
                waiting=waiting,
                namespace=one.namespace,
                lane=one.lane,
                kinds=(one.kind,),
                count=count,
                oldest_at_ms=since_ms,
                executions=(one.execution_id,),
            )
            continue
        is_new = one.kind not in before.kinds
        groups[key] = replace(
            before,
            kinds=(*before.kinds, one.kind) if is_new else before.kinds,
            count=before.count + count,
            oldest_at_ms=min(before.oldest_at_ms, since_ms),
            executions=(*before.executions, one.execution_id) if is_new else before.executions,
        )
    return HeldFound(groups=tuple(sorted(groups.values(), key=lambda each: (each.oldest_at_ms, -each.count))))


def _key(one: ExecutionSnapshot, waiting: Waiting) -> tuple[str, ...]:
    names = [each.name for each in waiting.limits] or list(waiting.missing_capabilities)
    # Which task it is matters only where no worker knows it.
    kind = one.kind if waiting.reason == "no_capable_worker" else ""
    lane = "" if waiting.limits else one.lane
    return (one.namespace, waiting.reason, lane, kind, *names)
