"""The messages between a worker and a process that runs an attempt for it: records on a socket.

Commands and replies are those of the contract, so that a handler's context does the same in both places.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable
from typing import Any, Final, get_args

import msgspec

from flowfabric.contract.command import Command
from flowfabric.contract.errors import FlowFabricError, InvalidInput, from_code
from flowfabric.contract.field_types import converter_of
from flowfabric.contract.lease import Lease
from flowfabric.contract.operations import OPERATIONS
from flowfabric.payloads.reading import KeyMissing, ValueMissing
from flowfabric.telemetry import log
from flowfabric.telemetry.exception_texts import Origin
from flowfabric.worker.attempt import Ending
from flowfabric.worker.handing_back import Past
from flowfabric.worker.instants import LONG_AGO, Instant

HEAD: Final = struct.Struct("!I")
_WITHOUT_CODE: Final = {kind.__name__: kind for kind in (KeyMissing, ValueMissing, FlowFabricError)}
"""Errors that their code does not name. The first two leave a run to another worker, where `Corrupt` would fail it."""


class Source(msgspec.Struct, frozen=True, kw_only=True):
    """Where a new process finds the tasks of a worker, and what it has to know of how the worker is run."""

    app: str | None = None
    """The app as the command line names it; None: by the module of each task."""
    folder: str | None = None
    """The working directory of each attempt. Other tasks may have changed the worker's, or removed it."""
    log_level: log.Level | None = None
    """None leaves logging to the program."""
    log_format: log.Format = "auto"
    is_only_version: bool = False
    """No worker anywhere has another version of the app, as in development."""


class Begin(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The worker's first word: run this."""

    source: Source
    module: str
    """Where the task was made; read when the source names no app."""
    main: str | None
    """The program's file, when the module is `__main__`."""
    lease: Lease
    past: Past
    store_offset_ms: float
    held_at: Instant = LONG_AGO
    server: str = ""
    """The URL of the worker's server, if it has one: others are told to answer there."""


class Cancel(msgspec.Struct, frozen=True, tag=True):
    """The handler should stop."""

    reason: str


class Health(msgspec.Struct, frozen=True, tag=True):
    """How many renewals of the lease in a row did not get through, and when the last successful one was sent."""

    failures: int
    held_at: Instant = LONG_AGO
    drain_ends_at_s: float | None = None
    """Set once the worker stops."""


class Answer(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The reply to a call, or its error."""

    number: int
    reply_type: str = ""
    reply: bytes = b""
    error: tuple[str, str, dict[str, Any]] | None = None
    """Code, message and details."""
    error_type: str = ""


class Call(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """An operation that the handler's context needs."""

    number: int
    operation: str
    command: bytes


class Unloadable(msgspec.Struct, frozen=True, tag=True):
    """The process cannot run the task."""

    message: str


class End(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """How the run of the attempt ended; without a report it is not ours to report any more."""

    report_type: str = ""
    report: bytes = b""
    origins: tuple[Origin, ...] = ()
    is_last: bool = False
    """The process ends now."""


ToProcess = Begin | Cancel | Health | Answer
ToWorker = Call | Unloadable | End

_ENCODER: Final = msgspec.msgpack.Encoder()
TO_PROCESS: Final[msgspec.msgpack.Decoder[ToProcess]] = msgspec.msgpack.Decoder(ToProcess)
TO_WORKER: Final[msgspec.msgpack.Decoder[ToWorker]] = msgspec.msgpack.Decoder(ToWorker)


def pack(message: ToProcess | ToWorker) -> bytes:
    """Write a message as it travels: its length, then itself."""
    data = _ENCODER.encode(message)
    return HEAD.pack(len(data)) + data


def escape_path(path: str | None) -> str | None:
    """Return a path as text that can be sent. One that is not UTF-8 becomes a NUL and its bytes in hex."""
    if path is None or path == path.encode(errors="replace").decode():
        return path
    return "\0" + os.fsencode(path).hex()


def unescape_path(text: str) -> str:
    """Return the path for the text of `escape_path`."""
    return os.fsdecode(bytes.fromhex(text[1:])) if text.startswith("\0") else text


def call_of(number: int, operation: str, command: Command) -> Call:
    """Write a command as a call. Its limits are the worker's to check, after it has put large values aside.

    Raises: `Refused` for a value that no store would take either.
    """
    converter_of(type(command))(command)
    try:
        return Call(number=number, operation=operation, command=_ENCODER.encode(command))
    except (TypeError, ValueError, OverflowError) as error:
        command.check()  # it names the field
        raise InvalidInput(f"{operation}: {error}") from None


def command_of(call: Call) -> Any:
    """Read the command of a call.

    Raises: `InvalidInput`.
    """
    try:
        return msgspec.msgpack.decode(call.command, type=OPERATIONS[call.operation].command)
    except msgspec.ValidationError as error:
        raise InvalidInput(f"{call.operation}: {error}") from None


def answer_of(number: int, reply: msgspec.Struct | FlowFabricError) -> Answer:
    """Write a reply, or the error instead."""
    if isinstance(reply, FlowFabricError):
        error = reply.code, reply.message, dict(reply.details)
        return Answer(number=number, error=error, error_type=type(reply).__name__)
    return Answer(number=number, reply_type=type(reply).__name__, reply=_ENCODER.encode(reply))


def reply_of(operation: str, answer: Answer) -> Any:
    """Read a reply.

    Raises: the operation's error.
    """
    if answer.error is not None:
        kind = _WITHOUT_CODE.get(answer.error_type)
        raise kind(answer.error[1]) if kind is not None else from_code(*answer.error)
    return _decode(answer.reply, OPERATIONS[operation].replies, answer.reply_type)


def ended_with(report: msgspec.Struct | None, origins: tuple[Origin, ...] = ()) -> End:
    """Write how an attempt ended."""
    if report is None:
        return End()
    return End(report_type=type(report).__name__, report=_ENCODER.encode(report), origins=origins)


def report_of(ended: End) -> Any:
    """Read how an attempt ended."""
    return _decode(ended.report, get_args(Ending), ended.report_type) if ended.report_type else None


def _decode(data: bytes, kinds: Iterable[type[msgspec.Struct]], name: str) -> Any:
    return msgspec.msgpack.decode(data, type=next(kind for kind in kinds if kind.__name__ == name))
