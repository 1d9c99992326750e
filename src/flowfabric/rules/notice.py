"""Rules of notices: runs that are stuck, fail more than usual, or wait for people for long."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from flowfabric.contract.execution import CausesFound, HeldFound
from flowfabric.contract.ids import Namespace
from flowfabric.contract.notice import Notice
from flowfabric.contract.payloads import without_sealed
from flowfabric.contract.suspension import SuspensionInfo, SuspensionReason

LATELY_MS: Final = 15 * 60_000
DAY_MS: Final = 86_400_000
FAILURES_MIN: Final = 5
"""Fewer of a cause within `LATELY_MS` are never more than usual."""
TIMES_USUAL: Final = 3
NAMED_MAX: Final = 10
MESSAGE_LENGTH_MAX: Final = 300
SLOW: Final = frozenset({"workers_busy", "quota_full", "rate_limited"})
"""Reasons for which work waits that gets its turn: it is not stuck."""
ASKING: Final = frozenset(
    {SuspensionReason.WAITING_FOR_APPROVAL, SuspensionReason.WAITING_FOR_OPERATOR_REVIEW}
)


class Due(NamedTuple):
    """A notice, and what it is about: of the same thing somebody is told once in a while."""

    key: str
    notice: Notice


def stuck(held: HeldFound, now_ms: int, after_ms: int) -> Iterator[Due]:
    """Tell of what has been kept from running for longer than `after_ms`."""
    for group in held.groups:
        waiting = group.waiting
        if waiting.reason in SLOW or now_ms - group.oldest_at_ms < after_ms:
            continue
        names = sorted(limit.name for limit in waiting.limits) or sorted(waiting.missing_capabilities)
        kinds = group.kinds if waiting.reason == "no_capable_worker" else ()
        yield Due(
            "\0".join(("stuck", group.namespace, waiting.reason, group.lane, *names, *kinds)),
            Notice(
                type="work.stuck",
                message=f"{_runs(group.count)} of {', '.join(group.kinds[:3])} cannot start: {waiting.message}",
                namespace=group.namespace,
                lane=group.lane,
                kinds=group.kinds[:NAMED_MAX],
                count=group.count,
                since_ms=group.oldest_at_ms,
                executions=group.executions[:NAMED_MAX],
                page="#/now",
            ),
        )


def failing(lately: CausesFound, day: CausesFound) -> Iterator[Due]:
    """Tell of causes that made more runs fail lately than three times what was usual in the last day."""
    before = {cause.cause: cause.count for cause in day.causes}
    for cause in lately.causes:
        usual = max(0, before.get(cause.cause, 0) - cause.count) * LATELY_MS / (DAY_MS - LATELY_MS)
        if cause.count < FAILURES_MIN or cause.count <= TIMES_USUAL * usual:
            continue
        why = without_sealed(cause.message).strip().partition("\n")[0][:MESSAGE_LENGTH_MAX]
        yield Due(
            f"failing\0{cause.cause}",
            Notice(
                type="work.failing",
                message=f"{cause.kind} fails more than usual, {cause.count} times in 15 minutes: {why}",
                namespace=cause.namespace,
                kinds=(cause.kind,),
                count=cause.count,
                since_ms=cause.first_at_ms,
                executions=cause.executions[:NAMED_MAX],
                page="#/failures",
            ),
        )


def waiting(suspensions: Iterable[SuspensionInfo], now_ms: int, after_ms: int) -> Iterator[Due]:
    """Tell of tasks whose runs have waited for people for longer than `after_ms`."""
    groups: dict[tuple[Namespace, str], list[SuspensionInfo]] = {}
    for one in suspensions:
        asks = one.reason in ASKING or any(each.digest for each in one.waitpoints)
        if asks and now_ms - one.suspended_at_ms >= after_ms:
            groups.setdefault((one.namespace, one.kind), []).append(one)
    for (namespace, kind), group in groups.items():
        oldest_ms = min(one.suspended_at_ms for one in group)
        yield Due(
            f"waiting\0{namespace}\0{kind}",
            Notice(
                type="people.waiting",
                message=f"{_runs(len(group))} of {kind} wait{'s' * (len(group) == 1)} for an answer, "
                f"the first for {(now_ms - oldest_ms) // 60_000} minutes",
                namespace=namespace,
                kinds=(kind,),
                count=len(group),
                since_ms=oldest_ms,
                executions=tuple(one.execution_id for one in group[:NAMED_MAX]),
                page="#/approvals",
            ),
        )


def _runs(count: int) -> str:
    return f"{count} run{'s' * (count != 1)}"
