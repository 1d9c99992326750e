"""Failures by cause: runs of a task whose errors differ only in numbers, ids and quoted names."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from flowfabric.contract.attempt import Failure
from flowfabric.contract.execution import (
    Cause,
    CausesFound,
    ExecutionCauses,
    ExecutionDefinition,
    ExecutionRecord,
)
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import PublicState
from flowfabric.rules.history import RunEnd, Slices, minute_of, slices_since

CAUSE_SLICES: Final = 32
SHOWN_MAX: Final = 20
"""Executions that are named of each cause."""
BY_OTHERS: Final = "member_failed"
"""Why an execution failed that others belong to, of which one failed: that one counts."""
SUCCEEDED: Final = 0
NOT_ITSELF: Final = 1
"""Instead of a cause: it failed because of another."""
_VARIES: Final = re.compile(
    r"""[0-9a-f]{8}-[0-9a-f-]{27}
    | (["'`]).*?\1
    # Ids such as 0x7f3a5c0e9b10 and req_KpZtqRmWxB, but no class such as S3UploadError.
    | \b(?:(?=\w*\d)(?=\w*[A-Za-z])|(?=[a-z]+_\w*[A-Z]))[A-Za-z0-9_]{12,}+(?<!Error)(?<!Exception)
    | \d+(?:[.,:]\d+)*""",
    re.VERBOSE,
)


class End(NamedTuple):
    """How an execution ended, for counting."""

    at_ms: int
    cause: int
    """`SUCCEEDED`, `NOT_ITSELF`, or what `number_of` a failure says."""
    took_ms: int | None
    """Of one that succeeded at its first run."""


class Group(NamedTuple):
    """Failures of one cause."""

    cause: int
    latest: RunEnd
    failures: int
    first_at_ms: int
    over_time: Sequence[int]
    executions: Sequence[ExecutionId]


def number_of(namespace: str, kind: str, failure: Failure) -> int:
    """Return the number of a failure's cause."""
    if failure.category == BY_OTHERS:
        return NOT_ITSELF
    # A timeout is told in other words by the worker than by the server.
    message = "" if failure.failure_class == "timeout" else _VARIES.sub("#", failure.message)
    text = "\0".join((namespace, kind, failure.category, message))
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "big") + NOT_ITSELF + 1


def name_of(cause: int) -> str:
    """Return how a cause is called outside."""
    return f"{cause:015x}"


def number_named(name: str) -> int:
    """Return the cause that is called so; one that nothing has, if it is no such name."""
    try:
        return int(name, 16) if len(name) == len(name_of(0)) else -1
    except ValueError:
        return -1


def end_of(definition: ExecutionDefinition, record: ExecutionRecord) -> End | None:
    """Return how an execution ended, if it succeeded, failed or ran out of time by itself."""
    at_ms = record.completed_at_ms
    if at_ms is None or definition.lane.startswith("flowfabric:"):
        return None
    if record.state.public_state is PublicState.COMPLETED:
        # The first start says nothing once it was replayed.
        started_ms = record.started_at_ms if not record.replay_count else None
        return End(at_ms, SUCCEEDED, at_ms - started_ms if started_ms is not None else None)
    if record.failure is None or record.state.public_state not in (PublicState.FAILED, PublicState.EXPIRED):
        return None
    return End(at_ms, number_of(definition.namespace, definition.kind, record.failure), None)


def slices(command: ExecutionCauses, first_ms: int, now_ms: int) -> Slices:
    """Divide the time since the first failure that counts."""
    return slices_since(max(command.from_ms, first_ms), now_ms, 0, CAUSE_SLICES)


def causes(found: Iterable[RunEnd], command: ExecutionCauses, now_ms: int, *, is_whole: bool) -> CausesFound:
    """Group failures by cause."""
    from_ms = minute_of(command.from_ms)
    groups: dict[int, list[RunEnd]] = {}
    for one in found:
        if one.failure is None or one.completed_at_ms < from_ms:
            continue
        cause = number_of(one.namespace, one.kind, one.failure)
        if cause != NOT_ITSELF and command.cause in (None, name_of(cause)):
            groups.setdefault(cause, []).append(one)
    first_ms = min((one.completed_at_ms for group in groups.values() for one in group), default=now_ms)
    divided = slices(command, first_ms, now_ms)
    ordered = sorted(groups.items(), key=lambda each: len(each[1]), reverse=True)
    return answer(
        [_group(cause, group, divided) for cause, group in ordered[: command.limit]],
        command,
        divided,
        cause_count=len(groups),
        execution_count=sum(map(len, groups.values())),
        is_whole=is_whole,
    )


def _group(cause: int, group: list[RunEnd], divided: Slices) -> Group:
    group.sort(key=lambda one: one.completed_at_ms, reverse=True)
    over_time = [0] * divided.parts
    for one in group:
        over_time[divided.of(one.completed_at_ms)] += 1
    ids = [one.execution_id for one in group]
    return Group(cause, group[0], len(group), group[-1].completed_at_ms, over_time, ids)


def answer(
    groups: Iterable[Group],
    command: ExecutionCauses,
    divided: Slices,
    *,
    cause_count: int,
    execution_count: int,
    is_whole: bool,
) -> CausesFound:
    """Say what was found; a cause that was asked for names all that failed of it."""
    most = None if command.cause is not None else SHOWN_MAX
    return CausesFound(
        causes=tuple(_describe_cause(group, most) for group in groups),
        cause_count=cause_count,
        execution_count=execution_count,
        from_ms=divided.from_ms,
        is_whole=is_whole,
    )


def _describe_cause(group: Group, most: int | None) -> Cause:
    latest = group.latest
    assert latest.failure is not None, "only failures are grouped"
    return Cause(
        cause=name_of(group.cause),
        namespace=latest.namespace,
        kind=latest.kind,
        failure_class=latest.failure.failure_class,
        category=latest.failure.category,
        message=latest.failure.message,
        count=group.failures,
        first_at_ms=group.first_at_ms,
        last_at_ms=latest.completed_at_ms,
        over_time=tuple(group.over_time),
        executions=tuple(group.executions[:most]),
    )
