"""Payloads: bytes with a media type, and the fence that proves who may act.

Payload bytes come back identical. How they look over JSON (`input`, or `input_base64` with `content_type`) is the
business of `flowfabric.contract.wire`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Annotated, Any, Final

import msgspec

from flowfabric.contract import ids, limits, write_numbers
from flowfabric.contract.command import Command, by
from flowfabric.contract.errors import FenceRequired, InvalidInput, PartialFence
from flowfabric.contract.ids import AttemptId, ExecutionId, Lane, LeaseId
from flowfabric.contract.nesting import check_depth

JSON_CONTENT_TYPE: Final = "application/json"
BINARY_CONTENT_TYPE: Final = "application/octet-stream"


SEALED_TEXT: Final = re.compile(r"`\$flowfabric:([\w.-]{1,32}:[A-Za-z0-9+/]+=*)`", re.ASCII)
"""A message that a worker has encrypted, or a part of one. It is in backticks, as failures count as one cause whose
messages differ in quoted text."""
_ENCODER: Final = msgspec.json.Encoder()


def without_sealed(text: str) -> str:
    """Return a message for people who have no keys."""
    return SEALED_TEXT.sub("(encrypted)", text)


def encode_json(value: object, encoder: msgspec.json.Encoder = _ENCODER) -> bytes:
    """Encode a value as JSON.

    Raises: `ValueError` for NaN and infinities, which would come back as null; what the encoder refuses with.
    """
    encoded = encoder.encode(value)
    if b"null" in encoded:
        check_finite(
            msgspec.to_builtins(value, str_keys=True, enc_hook=partial(_without_raw, encoder.enc_hook))
        )
    return encoded


def check_finite(value: object) -> None:
    """Refuse NaN and infinities among plain values.

    Raises: `ValueError`.
    """
    try:
        json.dumps(value, allow_nan=False)
    except ValueError as error:
        raise ValueError("NaN and infinities have no JSON form: use None or text") from error


_AROUND: Final = 100
"""Levels that may be around a payload."""


def check_json(data: bytes, field: str) -> None:
    """Refuse bytes that are said to be JSON and cannot be read as such, also as a part of something else."""
    try:
        msgspec.json.decode(data)
        check_depth(data, limits.JSON_DEPTH_MAX - _AROUND)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        why = "it is nested too deeply" if isinstance(error, RecursionError) else str(error)
        raise InvalidInput(
            f"{field} is not JSON: {why}; other bytes need a content_type of their own", field=field
        ) from error


def _without_raw(enc_hook: Callable[[Any], Any] | None, value: object) -> Any:
    """Leave out what is JSON already, which `to_builtins` does not take."""
    return None if enc_hook is None or isinstance(value, msgspec.Raw) else enc_hook(value)


class Payload(msgspec.Struct, frozen=True):
    """Bytes and their media type."""

    data: bytes
    content_type: str = JSON_CONTENT_TYPE

    def check(self, field: str, bytes_max: int) -> None:
        """Refuse a payload that is too large or whose media type is malformed."""
        if len(self.data) > bytes_max:
            raise InvalidInput(f"{field} is at most {bytes_max} bytes", field=field)
        if self.content_type is not JSON_CONTENT_TYPE and self.content_type != JSON_CONTENT_TYPE:
            ids.check_content_type(self.content_type)


CheckedPayload = Annotated[Payload, partial(Payload.check, bytes_max=limits.PAYLOAD_BYTES_MAX)]


@lru_cache(maxsize=1_024)  # each step and frame of a lease names them
def _check_lease(lease_id: str, attempt_id: str, epoch: int) -> None:
    ids.check_uuid(lease_id, "lease_id")
    ids.check_uuid(attempt_id, "attempt_id")
    ids.check_range(epoch, "lease_epoch", 0, 2**53 - 1)


class Fence(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Proof of holding one particular lease: all three parts, or the call is refused.

    `lane` and `route` come with the claim and go back with every call, so that a backend can find the run's
    index entries without reading first; when given, they must match.
    """

    lease_id: LeaseId | None = None
    lease_epoch: int | None = None
    attempt_id: AttemptId | None = None
    lane: Lane | None = None
    route: str | None = None
    write: int = 0
    """The holder's number for a call of `step.store`, `step.restart`, `suspension.create_waitpoint` or `flow.call`."""
    after: str = ""
    """The numbers of this lease's acknowledged writes, such as `1-5,7-7`. If a failover has lost one, these four calls
    and the ends of a lease are refused with `stale_lease`, and `kept_writes` names the others."""

    def check(self) -> None:
        """Refuse a fence with a part missing or malformed."""
        if self.lease_id is None or self.lease_epoch is None or self.attempt_id is None:
            raise PartialFence
        _check_lease(self.lease_id, self.attempt_id, self.lease_epoch)
        if self.write:
            ids.check_range(self.write, "write", 0, write_numbers.NUMBER_MAX)
        if self.after and not write_numbers.FORM.fullmatch(self.after):
            raise InvalidInput(
                f"after has up to {write_numbers.RANGES_MAX} ranges of numbers, such as 1-5,7-7",
                field="after",
            )


CheckedFence = Annotated[Fence, by(Fence.check)]


class HeldCommand(Command, frozen=True, kw_only=True):
    """A command that only the holder of a run's lease may give."""

    execution_id: ExecutionId
    fence: CheckedFence | None = None

    def check(self) -> None:
        super().check()
        if self.fence is None:
            raise FenceRequired
