"""Results that belong together, in an input or as the result of a workflow: too large ones are named by their parts."""

from __future__ import annotations

import base64
from typing import Final

import msgspec

from flowfabric.contract.errors import ExecutionNotTerminal
from flowfabric.contract.execution_reads import (
    ResultCancelled,
    ResultCompleted,
    ResultExpired,
    ResultFailed,
    ResultSkipped,
    ResultUnion,
)
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.outcomes import MemberFailure, Outcome
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload

PARTS_CONTENT_TYPE: Final = "application/vnd.flowfabric.parts+json"
"""Of a payload that says whose results belong where."""


class Part(msgspec.Struct, frozen=True, omit_defaults=True):
    """A result that belongs into a document."""

    execution_id: ExecutionId
    into: str = ""
    """Its place, as a JSON pointer; other text is the whole document."""
    takes_failures: bool = False
    """Its outcome goes there, also after a failure."""


class InParts(msgspec.Struct, frozen=True):
    """A document without the results that belong into it."""

    document: msgspec.Raw
    parts: tuple[Part, ...]


def in_parts(document: bytes, parts: tuple[Part, ...]) -> Payload:
    """Return the payload that stands for a document and the results that belong into it."""
    return Payload(msgspec.json.encode(InParts(msgspec.Raw(document), parts)), PARTS_CONTENT_TYPE)


def parts_in(payload: Payload) -> InParts | None:
    """Return what a payload stands for; None: for itself."""
    if payload.content_type != PARTS_CONTENT_TYPE:
        return None
    return msgspec.json.decode(payload.data, type=InParts)


def without_parts(payload: Payload) -> Payload:
    """Return an input without the results that are too large for it, as a claim has it."""
    merged = parts_in(payload)
    return payload if merged is None else Payload(bytes(merged.document))


def value_of(result: ResultUnion, *, takes_failures: bool) -> msgspec.Raw:
    """Return a result as a JSON value, or what became of it if that may be no success.

    What is no JSON becomes base64, which handlers that expect bytes decode. Refuses: `execution_not_terminal`.
    """
    if takes_failures:
        return msgspec.Raw(msgspec.json.encode(_outcome(result)))
    if isinstance(result, ResultCompleted):
        return _as_json(result.result)
    raise ExecutionNotTerminal("what it depends on runs again: try again when that has succeeded")


def _outcome(result: ResultUnion) -> Outcome[msgspec.Raw]:
    match result:
        case ResultCompleted():
            return Outcome(value=_as_json(result.result))
        case ResultFailed(message=message, category=category, failure_class=failure_class):
            failed = MemberFailure(
                state="failed", message=message, category=category, failure_class=failure_class
            )
        case ResultCancelled(reason=reason):
            failed = MemberFailure(state="cancelled", message=reason)
        case ResultExpired(reason=reason):
            failed = MemberFailure(state="expired", message=reason)
        case ResultSkipped():
            failed = MemberFailure(state="skipped", message="what it depended on did not succeed")
    return Outcome(failed=failed)


def _as_json(result: Payload | None) -> msgspec.Raw:
    if result is None:
        return msgspec.Raw(b"null")
    if result.content_type == JSON_CONTENT_TYPE:
        return msgspec.Raw(result.data)
    return msgspec.Raw(msgspec.json.encode(base64.b64encode(result.data).decode()))
