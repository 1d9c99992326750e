"""The lines that tasks log and print. No event announces new lines, so the client polls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

import msgspec

from flowfabric.contract.attempt import AttemptReadLog
from flowfabric.contract.backend import Stores
from flowfabric.contract.execution import ExecutionReadInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import TERMINAL_STATES

LOOK_EVERY_S: Final = 1.0


class RunLine(msgspec.Struct, frozen=True, kw_only=True):
    """A line that a task has logged or printed."""

    at_ms: int
    level: str
    """`debug` to `critical`, or `print`."""
    text: str
    attempt_index: int
    execution_id: ExecutionId
    """The run that has written it."""
    task: str = ""
    """By which name that was called, such as `order / fetch[3]`; empty for the run itself."""
    cursor: str
    """Where it is in its run."""


async def read_lines(
    stores: Stores, execution_id: ExecutionId, after: str | None, *, follow: bool, latest: bool = False
) -> AsyncGenerator[RunLine]:
    """Yield the lines of a run after a cursor, and if it is to follow, those to come until it ends.

    With `latest` they begin with those of its latest attempt. Refuses: `execution_not_found`.
    """
    attempt_index, number = 0, 0
    if after is not None:
        attempt, _, place = after.partition(":")
        attempt_index, number = int(attempt), int(place.partition("-")[2])
    elif latest:
        info = await stores.execution.read_info(ExecutionReadInfo(execution_id=execution_id))
        attempt_index = info.current_attempt_index or 0
    while True:
        info = await stores.execution.read_info(ExecutionReadInfo(execution_id=execution_id))
        is_last = not follow or info.public_state in TERMINAL_STATES
        last = info.current_attempt_index
        while last is not None and attempt_index <= last:
            command = AttemptReadLog(execution_id=execution_id, attempt_index=attempt_index)
            lines = (await stores.attempt.read_log(command)).lines
            for line in lines[number:]:
                number += 1
                yield RunLine(
                    at_ms=line.at_ms,
                    level=line.level,
                    text=line.text,
                    attempt_index=attempt_index,
                    execution_id=execution_id,
                    cursor=f"{attempt_index}:{line.at_ms}-{number}",
                )
            if attempt_index == last:
                break
            attempt_index, number = attempt_index + 1, 0
        if is_last:
            return
        await asyncio.sleep(LOOK_EVERY_S)
