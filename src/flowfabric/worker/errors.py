"""The errors by which handlers end an attempt, and the failure that any other exception becomes.

Users raise `PermanentError` and `RetryableError`, also inside a group, as task groups do; everything else that leaves a
handler is a transient failure with category `handler_error`, except a bare `BaseException`, which counts as a
crash. `Paused` ends a run of a handler that waits.
"""

from __future__ import annotations

import asyncio
from enum import Enum
from pathlib import PurePath
from typing import ClassVar, Final, cast

from flowfabric.contract import limits
from flowfabric.contract.errors import (
    FlowFabricError,
    InvalidFrameType,
    InvalidInput,
    Misuse,
    PayloadTooLarge,
)
from flowfabric.contract.execution import ExecutionFail
from flowfabric.contract.lease import Lease
from flowfabric.contract.states import FailureClass
from flowfabric.contract.suspension import Suspend
from flowfabric.worker.raised import failure_behind

HANDLER_ERROR: Final = "handler_error"
HANDLER_CRASH: Final = "handler_crash"
PERMANENT_ERROR: Final = "permanent_error"
PAYLOAD_DECODE_ERROR: Final = "payload_decode_error"
RESULT_ENCODE_ERROR: Final = "result_encode_error"
ATTEMPT_TIMEOUT: Final = "attempt_timeout"
PAUSE_SWALLOWED: Final = "pause_swallowed"

_CHAIN_MAX: Final = 16


class HandlerError(Exception):
    """A failure that a task reports on purpose; raise `PermanentError` or `RetryableError`."""

    failure_class: FailureClass = FailureClass.TRANSIENT
    category: str = HANDLER_ERROR
    tells_causes: ClassVar[bool] = False
    """Its message includes its causes."""

    def __init__(self, message: str = "", *, category: str | None = None) -> None:
        """Say what went wrong; `category` labels the failure, and a task may list it in `retry_on`."""
        super().__init__(message)
        self.message: str = message
        if category is not None:
            self.category = category


def reduce_without_init(self: HandlerError) -> tuple[object, ...]:
    """`__reduce__` for an error that takes other arguments than it keeps."""
    return _make_empty, (type(self),), {**vars(self), "args": self.args}


def _make_empty(kind: type[HandlerError]) -> HandlerError:
    return kind.__new__(kind)


class PermanentError(HandlerError):
    """Fail for good: trying again cannot help. A category listed in the task's `retry_on` is retried all the same."""

    failure_class = FailureClass.PERMANENT
    category = PERMANENT_ERROR


class RetryableError(HandlerError):
    """Fail this attempt: trying again may help. The task's retry policy says how often and when."""


class InputError(ValueError):
    """The run's input is not what the task takes. The message names the field."""

    def __init__(self, message: str, *, is_of_another_version: bool = False) -> None:
        super().__init__(message)
        self.is_of_another_version: bool = is_of_another_version
        """Another version of the program may know what this one does not."""


class ResultError(Misuse, ValueError):
    """A task's return value cannot be stored, or a stored result is of another type than the task returns."""


class Paused(BaseException):
    """Ends a task for now, which waits and goes on later. It is no error: let it pass.

    Tasks need not name it, as `except Exception` does not catch it; libraries that catch `BaseException` do.
    """

    def __init__(self, until_ms: int | None) -> None:
        super().__init__("the task ends here and starts again from the top later")
        self.until_ms: int | None = until_ms
        """When to continue, on the store's clock; None waits for the runs this one depends on."""
        self.suspend: Suspend | None = None
        """The suspension, if it waits for a signal or a name's own time."""
        self.is_in_cleanup: bool = False
        """It comes from a cancelled branch. A task group that has failed raises its errors in its place."""


PauseRequested = Paused
"""Its name inside the worker."""


def is_pause(error: BaseException) -> bool:
    """Say whether an exception is a pause, or a group of nothing else."""
    parts = parts_of(error)
    return all(map(is_pause, parts)) if parts else isinstance(error, Paused)


def describe_error(error: BaseException) -> str:
    """Put an exception and its causes into one line: `TypeError: bad row: KeyError: 'id'`."""
    try:
        return _describe_chain(error)
    except Exception:  # the user's own code
        return _describe_broken(error)


def _describe_broken(error: BaseException) -> str:
    return f"{type(error).__name__}, which cannot say more: its message or category raises an error"


def _describe_chain(error: BaseException) -> str:
    parts: list[str] = []
    current: BaseException | None = error
    seen: set[int] = set()
    while current is not None and id(current) not in seen and len(parts) < _CHAIN_MAX:
        seen.add(id(current))
        # A wrapping error often quotes its cause, which is enough.
        text = _text_of(current)
        if not (parts and text and parts[-1].endswith(text)):
            parts.append(_describe_one(current))
        if isinstance(current, HandlerError) and current.tells_causes:
            break
        if isinstance(current, TimeoutError) and isinstance(current.__context__, asyncio.CancelledError):
            break  # a time limit works by a cancel
        if current.__cause__ is not None:
            current = current.__cause__
        else:
            current = None if current.__suppress_context__ else current.__context__
    return clip_message(": ".join(part for part in parts if part))


def _text_of(error: BaseException) -> str:
    return error.message if isinstance(error, FlowFabricError) else str(error)


def _describe_one(error: BaseException) -> str:
    text = _text_of(error)
    if isinstance(error, HandlerError):
        return text or type(error).__name__
    if isinstance(error, asyncio.CancelledError):
        text = text or "the program itself cancelled what the task was doing"
    if parts := parts_of(error):
        text = f"{text}: {'; '.join(map(_describe_one, parts))}"
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def place_of(error: BaseException | None, *, but_not_in: str = "") -> str:
    """Name the last line of the program's own that an exception came through, unless a text has it already."""
    trace, place = error.__traceback__ if error is not None else None, ""
    while trace is not None:
        code, module = trace.tb_frame.f_code, str(trace.tb_frame.f_globals.get("__name__"))
        if not module.startswith(("flowfabric.", "importlib.")) and "importlib" not in code.co_filename:
            place = f" ({PurePath(code.co_filename).name}:{trace.tb_lineno})"
        trace = trace.tb_next
    return "" if place in but_not_in else place


def parts_of(error: BaseException) -> tuple[BaseException, ...]:
    """Return the members of an exception group; nothing for any other exception."""
    if not isinstance(error, BaseExceptionGroup):
        return ()
    return cast("BaseExceptionGroup[BaseException]", error).exceptions


def clip_message(text: str) -> str:
    """Make text storable as a failure message: valid Unicode, no NUL, bounded."""
    data = text.replace("\x00", "\\0").encode("utf-8", "backslashreplace")
    if len(data) <= limits.FAILURE_MESSAGE_BYTES_MAX:
        return data.decode()
    return data[: limits.FAILURE_MESSAGE_BYTES_MAX - 3].decode("utf-8", "ignore") + "..."


def clip_category(category: object) -> str:
    """Make text storable as a failure category. A status code or a member of an enum counts as its text."""
    text = str(category.value if isinstance(category, Enum) else category or "")
    data = text.replace("\x00", "\\0").encode("utf-8", "backslashreplace")
    return data[: limits.FAILURE_CATEGORY_LENGTH_MAX].decode("utf-8", "ignore") or HANDLER_ERROR


def failure_of(lease: Lease, error: BaseException) -> ExecutionFail:
    """Turn an exception that left a task into the report of a failed attempt."""
    try:
        return _failure_of(lease, error)
    except Exception:  # an exception's own methods may be broken, and the failure is reported all the same
        return failure(lease, FailureClass.TRANSIENT, HANDLER_ERROR, _describe_broken(error))


def _failure_of(lease: Lease, error: BaseException) -> ExecutionFail:
    deliberate = _find_deliberate(error)
    if deliberate is not None:
        failure_class, category = FailureClass(deliberate.failure_class), clip_category(deliberate.category)
    elif isinstance(error, Misuse | InvalidInput | InvalidFrameType | PayloadTooLarge):  # a retry is as wrong
        failure_class, category = FailureClass.PERMANENT, error.code
    elif isinstance(error, Exception | asyncio.CancelledError):
        failure_class, category = FailureClass.TRANSIENT, HANDLER_ERROR
    else:
        failure_class, category = FailureClass.INFRA_CRASH, HANDLER_CRASH
    place = place_of(error) if isinstance(error, Misuse) else ""
    return failure(lease, failure_class, category, describe_error(error) + place)


def _find_deliberate(error: BaseException) -> HandlerError | None:
    """Return the error that a task raised on purpose; of a group, the first permanent one."""
    if isinstance(error, HandlerError):
        return error
    if isinstance(behind := failure_behind(error), HandlerError):
        return behind
    found = [deliberate for part in parts_of(error) if (deliberate := _find_deliberate(part)) is not None]
    found.sort(key=lambda deliberate: deliberate.failure_class != FailureClass.PERMANENT)
    return found[0] if found else None


def failure(
    lease: Lease, failure_class: FailureClass, category: str, message: str, *, actor: str = ""
) -> ExecutionFail:
    """Build the report of a failed attempt under this lease."""
    return ExecutionFail(
        execution_id=lease.execution_id,
        fence=lease.fence,
        failure_class=failure_class,
        category=category,
        message=clip_message(message),
        actor=actor,
    )
