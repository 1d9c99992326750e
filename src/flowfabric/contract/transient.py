"""Errors that are no answer: the store or server did not get to the call.

Two of them are `Refused`, and any read or write may raise them. Code that takes a refusal for a fact, such as "the
run is gone" or "the lease is over", has to let these pass.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from flowfabric.contract.errors import (
    ExecutionNotFound,
    OutcomeUnknown,
    Refused,
    RequestTimeout,
    ResourceExhausted,
    Unavailable,
)

TRANSIENT: Final = (Unavailable, ResourceExhausted, RequestTimeout)


@contextmanager
def suppress_refusal() -> Generator[None]:
    """Suppress a refusal of the operation itself."""
    try:
        yield
    except TRANSIENT:
        raise
    except Refused:
        return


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
