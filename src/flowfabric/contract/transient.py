"""Errors that are no answer: the store or server did not get to the call.

Some of them are `Refused`, and any read or write may raise them. Code that takes a refusal for a fact, such as "the
run is gone" or "the lease is over", has to let these pass.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from flowfabric.contract.errors import (
    ExecutionNotFound,
    FlowFabricError,
    Forbidden,
    OutcomeUnknown,
    Refused,
    RequestTimeout,
    ResourceExhausted,
    Unauthorized,
    Unavailable,
)

TRANSIENT: Final = (Unavailable, ResourceExhausted, RequestTimeout)
FOREIGN_STATUS: Final = "http_status"
"""The detail that marks the error for an answer of something else than FlowFabric, such as a proxy."""
AFTER_UNKNOWN: Final = "after_unknown_outcome"
"""The detail that marks the refusal of a repetition. An earlier sending may have been carried out."""


def is_lockout(error: FlowFabricError) -> bool:
    """Say whether a server takes no work from this token, as while tokens are being replaced."""
    return isinstance(error, Unauthorized) or (
        isinstance(error, Forbidden) and error.details.get("scope") == "work"
    )


def is_rejection(error: FlowFabricError) -> bool:
    """Say whether a call was stopped before its answer: by a lockout, a proxy, or a server's internal error.

    A program gets these errors at once. The holder of a lease repeats the call, or its work would be lost.
    """
    return is_lockout(error) or FOREIGN_STATUS in error.details or error.code == FlowFabricError.code


def is_unanswered(error: FlowFabricError) -> bool:
    """Say whether an error says nothing about the operation itself."""
    return isinstance(error, TRANSIENT) or is_rejection(error)


def may_have_happened(error: FlowFabricError) -> bool:
    """Say whether a call may have been carried out in spite of its error."""
    is_clean = isinstance(error, Refused | Unavailable) and not isinstance(error, OutcomeUnknown)
    return not is_clean or FOREIGN_STATUS in error.details or AFTER_UNKNOWN in error.details


@contextmanager
def suppress_refusal() -> Generator[None]:
    """Suppress a refusal of the operation itself."""
    try:
        yield
    except Refused as error:
        if is_unanswered(error):
            raise


@contextmanager
def after_change(change: str) -> Generator[None]:
    """Turn a transient error into an unknown outcome: as it is, it says that the operation has changed nothing."""
    try:
        yield
    except OutcomeUnknown:
        raise
    except TRANSIENT as error:
        raise OutcomeUnknown(f"{change}, then: {error.message}", **error.details) from error


@contextmanager
def after_creating() -> Generator[None]:
    """Surround decisions about new runs. A failover may have lost them, and a repetition creates them again."""
    try:
        yield
    except ExecutionNotFound as error:
        raise OutcomeUnknown(
            "the store has lost runs that it had just created: repeat the request"
        ) from error
