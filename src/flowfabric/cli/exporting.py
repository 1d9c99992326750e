"""`flowfabric export`: finished runs for other programs, and what they cost by month and customer."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Final, TypeVar, cast

import msgspec

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.listing import Kind, NamespaceName, Tag, read_since
from flowfabric.cli.options import argument, one_tag, option
from flowfabric.cli.table_files import open_table
from flowfabric.contract import ids
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import Corrupt, ExecutionNotFound, ExecutionNotTerminal
from flowfabric.contract.execution import (
    ExecutionInfo,
    ExecutionList,
    ExecutionReadContext,
    ExecutionReadInfo,
    ExecutionReadResult,
    ResultCompleted,
)
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import pages
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.contract.step import StepList

ReadT = TypeVar("ReadT")

AT_ONCE: Final = 32
"""Runs that are read at the same time."""
CALLERS_MAX: Final = 100_000
"""Callers whose tag or argument is remembered."""
COLUMNS: Final = {
    "id": str,
    "task": str,
    "queue": str,
    "namespace": str,
    "state": str,
    "creator": str,
    "tags": dict,
    "created_at": datetime,
    "started_at": datetime,
    "ended_at": datetime,
    "attempts": int,
    "failure": str,
    "message": str,
    "input": object,
    "result": object,
    "calls": int,
    "input_tokens": int,
    "output_tokens": int,
    "tool_calls": int,
    "cost_usd": float,
}
"""The columns of a run. From `calls` on they count the language models in its steps."""
AMOUNTS: Final = ("calls", "input_tokens", "output_tokens", "tool_calls", "cost_usd")
SUMS: Final = {"month": str, "of": str, "runs": int, **{name: COLUMNS[name] for name in AMOUNTS}}
FIELDS: Final = ("task", "queue", "namespace", "creator")
"""The columns that group runs, beside tags and arguments."""
By = Annotated[
    str | None,
    option(
        "--by NAME",
        "Write tokens and cost by month instead, for each value of a tag (app.customer), of an argument "
        "(customer), or of task, queue, namespace or creator.",
    ),
]


async def export(
    session: Session,
    destination: Annotated[
        Path | None, argument("[FILE]", "A new .jsonl, .parquet or .csv file. Default: JSON lines, here.")
    ] = None,
    kind: Kind = None,
    since: Annotated[str | None, option("--since TIME", "Ended since then: 30d, or 2026-01-31.")] = None,
    until: Annotated[str | None, option("--until TIME", "Ended before then.")] = None,
    tag: Tag = None,
    namespace: NamespaceName = None,
    by: By = None,
) -> None:
    """Write finished runs, with inputs, results, tokens and cost, while the store is in use.

    A run is in the month in which it ended, by UTC. A date without a zone is local time: for whole months, write
    --since 2026-01-01T00:00Z. Runs are deleted a week after their end, unless they are kept longer: export at least as
    often.
    """

    from_ms, until_ms = await read_since(session, since), await read_since(session, until, "--until")
    query = ExecutionList(
        namespace=None if namespace is None else ids.Namespace(namespace),
        kind=None if kind is None else ids.Kind(kind),
        states=tuple(sorted(TERMINAL_STATES)),
        created_before_ms=until_ms,
        tag=one_tag(tag),
        order="oldest",
        limit=1_000,
    )
    stores = (await session.client()).stores
    gaps = _Gaps()
    rows = _rows(stores, query, from_ms or 0, until_ms, gaps)
    if by is None:
        count = 0
        with open_table(destination, COLUMNS) as write:
            async for _, row in rows:
                write(row)
                count += 1
        gaps.note()
        if destination is not None:
            output.note(f"{count} runs are in {destination}")
        return
    sums = await _sum(stores, rows, by)
    if "." not in by and by not in FIELDS:
        gaps.note()
    if destination is None and not session.as_json:
        output.table(
            ("MONTH", by.upper(), *(name.upper().replace("_", " ") for name in ("runs", *AMOUNTS))),
            [tuple(str(value) for value in row.values()) for row in sums],
            empty="no run has ended then",
        )
        return
    with open_table(destination, SUMS) as write:
        for row in sums:
            write(row)


async def _rows(
    stores: Stores, query: ExecutionList, from_ms: int, until_ms: int | None, gaps: _Gaps
) -> AsyncIterator[tuple[ExecutionInfo, dict[str, Any]]]:
    """Yield runs that ended within a time, in the order of creation."""

    async for page in pages(stores.execution.list, query):
        ended = [
            info
            for info in page.executions
            if info.completed_at_ms is not None
            and from_ms <= info.completed_at_ms
            and (until_ms is None or info.completed_at_ms < until_ms)
        ]
        for start in range(0, len(ended), AT_ONCE):
            some = ended[start : start + AT_ONCE]
            found = await asyncio.gather(*(_row(stores, info, gaps) for info in some))
            for info, row in zip(some, found, strict=True):
                if row is not None:
                    yield info, row


async def _row(stores: Stores, info: ExecutionInfo, gaps: _Gaps) -> dict[str, Any] | None:
    """Return a run's row; None when it has been deleted, or runs again."""
    from flowfabric.client.merged_results import read_context, read_result
    from flowfabric.payloads.reading import is_encoded

    run = info.execution_id
    try:
        journal = await stores.step.list(StepList(execution_id=run, payloads=False))
        context, result = await asyncio.gather(
            _read(read_context, stores, ExecutionReadContext(execution_id=run)),
            _read(read_result, stores, ExecutionReadResult(execution_id=run)),
        )
        if context is None or result is None:
            now = await stores.execution.read_info(ExecutionReadInfo(execution_id=run))
            if now.public_state not in TERMINAL_STATES:
                return None
            gaps.missing.append(run)
        elif result.completed_at_ms != info.completed_at_ms:  # it has ended again since it was listed
            return None
    except ExecutionNotFound:
        return None
    output = result.result if isinstance(result, ResultCompleted) else None
    if (context is not None and is_encoded(context.input)) or (output is not None and is_encoded(output)):
        gaps.encoded.append(run)
    total = journal.model_total
    used = [total] if total else [step.model for step in journal.steps if step.model and not step.counted]
    return {
        "id": run,
        "task": info.kind,
        "queue": info.lane,
        "namespace": info.namespace,
        "state": info.public_state.value,
        "creator": info.creator,
        "tags": info.tags,
        "created_at": _instant(info.created_at_ms),
        "started_at": _instant(info.started_at_ms),
        "ended_at": _instant(info.completed_at_ms),
        "attempts": info.attempt_count,
        "failure": info.failure.category if info.failure is not None else None,
        "message": info.failure.message if info.failure is not None else None,
        "input": _value(context.input) if context else None,
        "result": _value(output) if output else None,
        **{name: _total(getattr(model, name) for model in used) for name in AMOUNTS},
    }


async def _read(
    read: Callable[[Stores, Any], Awaitable[ReadT]], stores: Stores, command: object
) -> ReadT | None:
    """Read an input or a result; None if the run, or another with a result in it, is deleted or runs again."""
    from flowfabric.payloads.settings import without_codec

    try:
        try:
            return await read(stores, command)
        except Corrupt:  # a key or a large value is missing, which must not stop the export
            return await read(without_codec(stores), command)
    except (ExecutionNotFound, ExecutionNotTerminal):
        return None


class _Gaps(msgspec.Struct):
    """Runs that are exported without their whole input or result."""

    encoded: list[str] = []
    missing: list[str] = []

    def note(self) -> None:
        """Name them and the cause."""
        from flowfabric.payloads.settings import KEYS, PLACE

        if runs := self.encoded:
            output.note(
                f"runs with values that this program cannot read, taken as they are stored: {len(runs)}, such as "
                f"{runs[0]}. Give it the {PLACE} and {KEYS} of the others"
            )
        if runs := self.missing:
            output.note(
                f"runs whose input or result is left out: {len(runs)}, such as {runs[0]}. It comes from another "
                "run, which is deleted or runs again"
            )


async def _sum(
    stores: Stores, rows: AsyncIterator[tuple[ExecutionInfo, dict[str, Any]]], by: str
) -> list[dict[str, Any]]:
    """Add up runs by the month in which they ended, and a value of theirs."""
    sums: dict[tuple[str, str], dict[str, Any]] = {}
    callers: dict[str, str] = {}
    async for info, row in rows:
        value = _group(row, by)
        if not value and by not in FIELDS:
            value = await _group_of_caller(stores, info.flow_id, by, callers)
        key = f"{row['ended_at']:%Y-%m}", value
        total = sums.setdefault(key, dict.fromkeys(("runs", *AMOUNTS), 0))
        total["runs"] += 1
        for name in AMOUNTS:
            total[name] = _total((total[name], row[name]))
    return [{"month": month, "of": value, **total} for (month, value), total in sorted(sums.items())]


async def _group_of_caller(stores: Stores, caller: str | None, by: str, known: dict[str, str]) -> str:
    """Return the tag or argument of the nearest caller or workflow that has it; empty when none has."""
    from flowfabric.client.merged_results import read_context

    if len(known) > CALLERS_MAX:
        known.clear()
    passed: list[str] = []
    value = ""
    while caller is not None and not value:
        if caller in known:
            value = known[caller]
            break
        passed.append(caller)
        try:
            info = await stores.execution.read_info(ExecutionReadInfo(execution_id=ExecutionId(caller)))
        except ExecutionNotFound:
            break
        context = await _read(read_context, stores, ExecutionReadContext(execution_id=info.execution_id))
        value = _group({"tags": info.tags, "input": _value(context.input) if context else None}, by)
        caller = info.flow_id
    known.update(dict.fromkeys(passed, value))
    return value


def _group(row: dict[str, Any], by: str) -> str:
    """Return the value by which a run is added up; empty when it has none. The names of tags have a dot."""
    if "." in by:
        return row["tags"].get(by, "")
    given = cast("dict[str, Any]", row["input"]) if isinstance(row["input"], dict) else {}
    found = row[by] if by in FIELDS else given.get(by)
    return found if isinstance(found, str) else "" if found is None else str(found)


def _total(amounts: Any) -> Any:
    """Add amounts without the errors of binary fractions."""

    total = sum(Decimal(repr(round(amount, 12))) for amount in amounts)
    return int(total) if total == int(total) else float(total)


def _instant(at_ms: int | None) -> datetime | None:
    return datetime.fromtimestamp(at_ms / 1_000, UTC) if at_ms is not None else None


def _value(payload: Payload) -> Any:
    """Return a payload as JSON has it: text that is none as text, anything else in base64."""

    if payload.content_type.startswith("application/json"):
        try:
            return msgspec.json.decode(payload.data)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            pass
    elif payload.content_type.startswith("text/"):
        return payload.data.decode("utf-8", "replace")
    return {"content_type": payload.content_type, "base64": base64.b64encode(payload.data).decode()}
