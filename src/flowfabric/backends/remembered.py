"""Answers that repetitions get, in the short form in which stores have always kept them.

The rules remember a whole reply; stores keep the few values of it that cannot be worked out again. Functions that
complete executions write and read them as well.
"""

from __future__ import annotations

from typing import Any

import msgspec

from flowfabric.contract.attempt import FencedAnswer
from flowfabric.contract.execution import ExecutionCompleted, ExecutionFailed, RetryScheduled
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import PublicState


def values_of(answer: FencedAnswer) -> list[Any] | None:
    """Return what a store keeps of an answer that a rule gave; None: it stays as it is."""
    if answer.operation not in ("execution.complete", "execution.fail"):
        return None
    reply = msgspec.json.decode(answer.reply)
    if answer.operation == "execution.complete":
        return [reply["completed_at_ms"]]
    if reply["status"] == "retry_scheduled":
        return [reply["status"], reply["delay_until_ms"], reply["retry_count"]]
    return [reply["status"]]


def reply_of(execution_id: ExecutionId, operation: str, values: list[Any]) -> msgspec.Raw:
    """Return the answer again of which these values were kept."""
    reply: ExecutionCompleted | ExecutionFailed | RetryScheduled | list[Any]
    match operation, values:
        case "execution.complete", [int(at_ms)]:
            reply = ExecutionCompleted(
                execution_id=execution_id, public_state=PublicState.COMPLETED, completed_at_ms=at_ms
            )
        case "execution.fail", ["retry_scheduled", int(at_ms), int(count)]:
            reply = RetryScheduled(execution_id=execution_id, delay_until_ms=at_ms, retry_count=count)
        case "execution.fail", ["failed"]:
            reply = ExecutionFailed(execution_id=execution_id, public_state=PublicState.FAILED)
        case _:
            reply = values  # no rule takes it for an answer
    return msgspec.Raw(msgspec.json.encode(reply))
