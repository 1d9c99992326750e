"""The meaning of server and driver errors for a call.

Three questions are answered here and nowhere else: was anything done, may the same statement be sent again, and which
error the caller gets. What must stay true: "nothing was executed" is only said when the server said so or was never
asked; a connection that went away after a statement was sent leaves the outcome unknown.
"""

from __future__ import annotations

import ssl
from enum import Enum, auto
from typing import Final

import asyncpg  # pyright: ignore[reportMissingTypeStubs] -- it comes without
import msgspec

from flowfabric.contract.errors import (
    Corrupt,
    FlowFabricError,
    InvalidInput,
    Misuse,
    OutcomeUnknown,
    Unavailable,
)


class Verdict(Enum):
    """The outcome of a statement that failed."""

    AGAIN = auto()
    """It was rolled back, or never executed: the same statement may be sent again at once."""
    ELSEWHERE = auto()
    """It was not executed, and this connection is no good: send it on another one."""
    LOST = auto()
    """It may have been executed."""
    OUT_OF_TIME = auto()
    """It was rolled back, because it took too long."""
    REFUSED = auto()
    """It was rolled back, and sending it again would end the same way."""


class Trouble(msgspec.Struct, frozen=True, kw_only=True):
    """One error, understood."""

    verdict: Verdict
    reason: str
    error: FlowFabricError | None = None
    """The caller's error when the verdict is REFUSED."""
    is_full: bool = False
    """Whether there was no room for a change."""
    is_read_only: bool = False
    """Whether the server takes no changes, as one that another has replaced."""


_AGAIN: Final = frozenset({"40001", "40P01", "40000", "40002"})
"""Serialization failures and deadlocks."""
_READ_ONLY: Final = "25006"
_INTERNAL: Final = "XX000"
"""Some proxies answer so when they have no connection to lend."""
_ELSEWHERE: Final = frozenset(
    {
        "57P01",  # the connection was terminated, or the server is shutting down
        "57P03",  # the server is starting up, or recovering
        "53300",  # too many connections
        _READ_ONLY,  # a primary that has become a standby
        "57P04",  # the database was dropped
        "57P05",  # idle for too long
        "25P03",  # a transaction was left open for too long
    }
)
_OUT_OF_TIME: Final = frozenset({"57014", "55P03", "25P04"})
"""The time of the statement or its transaction, or its patience for a lock, ran out; it was rolled back."""
_UNKNOWN: Final = frozenset({"40003", "57P02", "08007"})
_FULL: Final = frozenset({"53000", "53100", "53200", "53400", "54000"})
_RIGHTS: Final = frozenset({"42501", "28000", "28P01", "3D000"})
_VALUE: Final = frozenset({"22000", "22021", "22P05"})
"""A value the driver could not encode, or text that the server cannot keep."""
_STALE: Final = frozenset({"42883", "42P01", "42703", "42804"})
"""Codes of a statement whose functions another version has replaced."""
OTHER_FUNCTIONS: Final = "the store's functions are those of another version of FlowFabric"
_REPLACED: Final = "cache lookup failed for function"
"""The message when that happens between planning and the call; the new function is there by then."""
_PREPARED: Final = frozenset({"26000", "42P05"})
"""Codes of a prepared statement behind a proxy that changes the server connection each time."""
_CONNECTION: Final = (
    asyncpg.PostgresConnectionError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    OSError,  # TimeoutError among them: the deadline passed while the server was silent
    EOFError,
)
UNREADABLE_URL: Final = (
    "the URL's host, port or options cannot be read; what is special in a user or password is written as in "
    "%2F for /, %40 for @ and %5B for ["
)
_NO_AUTHORITY: Final = "root certificate file"
_NOT_TAKEN: Final = "unsupported startup parameter"
_NOT_BEGUN: Final = "cannot switch to state"
"""The driver's message, before it sends anything, on a connection that the server has just ended."""


def understand(error: BaseException, *, sent: bool) -> Trouble:
    """Say what an error means; `sent`: the statement may have reached the server when it happened."""
    state = sqlstate_of(error)
    reason = _reason(error)
    if isinstance(error, asyncpg.exceptions.InvalidCachedStatementError):
        return Trouble(verdict=Verdict.AGAIN, reason=reason)
    if state is not None:
        trouble = _of_state(state, reason)
        if not sent and (trouble.verdict is Verdict.LOST or state == _INTERNAL):
            return Trouble(verdict=Verdict.ELSEWHERE, reason=reason)
        return trouble
    if isinstance(error, (ValueError, TypeError, OverflowError)) and not isinstance(error, OSError):
        # The driver could not encode an argument: nothing was sent.
        refusal = InvalidInput(f"the store cannot keep this value: {reason}")
        return Trouble(verdict=Verdict.REFUSED, reason=reason, error=refusal)
    if isinstance(error, asyncpg.InternalClientError) and str(error).startswith(_NOT_BEGUN):
        return Trouble(verdict=Verdict.ELSEWHERE, reason=reason)
    if isinstance(error, _CONNECTION):
        return Trouble(verdict=Verdict.LOST if sent else Verdict.ELSEWHERE, reason=reason)
    return Trouble(
        verdict=Verdict.REFUSED, reason=reason, error=Corrupt(f"the store's driver failed: {reason}")
    )


def sqlstate_of(error: BaseException) -> str | None:
    """Return the code the server gave, also when it closed the connection after saying so."""
    for found in (error, error.__cause__):
        if isinstance(found, asyncpg.PostgresError) and not isinstance(
            found, asyncpg.exceptions.ConnectionDoesNotExistError
        ):
            return getattr(found, "sqlstate", None)
    return None


def is_forbidden(error: BaseException) -> bool:
    """Say whether this role lacks the right."""
    return sqlstate_of(error) == "42501"


def is_bad_syntax(error: BaseException) -> bool:
    """Say whether the server cannot parse a statement."""
    return sqlstate_of(error) == "42601"


def is_other_signature(error: BaseException) -> bool:
    """Say whether a function cannot be replaced because its parameters or what it returns are others."""
    return sqlstate_of(error) == "42P13"


def is_other_result(error: BaseException) -> bool:
    """Say whether a prepared statement returns something else than when it was prepared."""
    return isinstance(error, (asyncpg.FeatureNotSupportedError, asyncpg.InternalClientError))


def is_lost_statement(error: BaseException) -> bool:
    """Say whether a prepared statement was not there, or was there already, on the connection that was lent for it."""
    return sqlstate_of(error) in _PREPARED


def _of_state(state: str, reason: str) -> Trouble:
    if state in _AGAIN or reason.startswith(_REPLACED):
        return Trouble(verdict=Verdict.AGAIN, reason=reason)
    if state in _ELSEWHERE:
        return Trouble(verdict=Verdict.ELSEWHERE, reason=reason, is_read_only=state == _READ_ONLY)
    if state in _OUT_OF_TIME:
        return Trouble(verdict=Verdict.OUT_OF_TIME, reason=reason)
    if state in _UNKNOWN:
        return Trouble(verdict=Verdict.LOST, reason=reason)
    refusal: FlowFabricError
    if state in _FULL:
        refusal = Unavailable(f"the store has no room or memory left: {reason}")
        return Trouble(verdict=Verdict.REFUSED, reason=reason, error=refusal, is_full=True)
    elif state in _RIGHTS:
        refusal = Unavailable(f"the store refuses this user: {reason}")
    elif state in _VALUE:
        refusal = InvalidInput(f"the store cannot keep this value: {reason}")
    elif state in _STALE:
        refusal = Unavailable(f"{OTHER_FUNCTIONS} ({reason}): restart with that version")
    elif state == "3F000":
        refusal = Unavailable(
            f"the store was renamed or dropped ({reason}): put it back, or restart with its new URL"
        )
    elif state in _PREPARED:
        refusal = Unavailable(
            f"prepared statements get lost on the way ({reason}): behind a proxy that pools transactions, add "
            "?pooler=transaction to the store's URL"
        )
    elif state[:2] == "58":
        refusal = Unavailable(f"the store's disk or system has failed: {reason}")
    elif state[:2] == "08":
        return Trouble(verdict=Verdict.LOST, reason=reason)
    elif state[:2] == "57":
        return Trouble(verdict=Verdict.ELSEWHERE, reason=reason)
    else:
        refusal = Corrupt(f"the store answered with an error: {state} {reason}")
    return Trouble(verdict=Verdict.REFUSED, reason=reason, error=refusal)


def _reason(error: BaseException) -> str:
    if isinstance(error, TimeoutError) and not str(error):
        return "the server did not answer in time"
    text = " ".join(str(error).split()) or type(error).__name__
    return text[:500]


def gave_up(trouble: Trouble, *, changes: bool) -> FlowFabricError:
    """Build the error for a call that ends with this trouble; `changes`: it would have changed something."""
    if trouble.verdict is Verdict.REFUSED:
        return trouble.error or Corrupt(trouble.reason)
    if changes and trouble.verdict is Verdict.LOST:
        return OutcomeUnknown(f"{trouble.reason}; the call had been sent")
    if trouble.verdict is Verdict.OUT_OF_TIME:
        return Unavailable(
            f"the store is too busy with what this call needs ({trouble.reason}); nothing was executed"
        )
    return Unavailable(f"{trouble.reason}; nothing was executed" if changes else trouble.reason)


def refused_at_opening(error: BaseException, address: str) -> FlowFabricError:
    """Build the error for a server that does not let us in."""
    state = sqlstate_of(error)
    reason = _reason(error)
    if state in ("28000", "28P01"):
        return Misuse(f"{address} refuses this user: {reason}")
    if state == "3D000":
        return Misuse(f"{address} has no such database: {reason}; create it first (createdb)")
    if state == "42501":
        return Misuse(f"{address} refuses this user: {reason}")
    if isinstance(error, ssl.SSLCertVerificationError):
        return Misuse(
            f"the certificate of {address} cannot be trusted ({error.verify_message}): name the host that it was made "
            "for, and the file of its authority unless this system trusts that: sslrootcert=/path/to/ca.pem"
        )
    if _NO_AUTHORITY in reason:
        return Misuse(
            f"the certificate of {address} cannot be checked: name the file of its authority in the URL, "
            "sslrootcert=/path/to/ca.pem, or write sslrootcert=system when this system trusts that"
        )
    if _NOT_TAKEN in reason:
        return Misuse(
            f"the proxy at {address} does not pass on what the URL asks of the server ({reason}): leave it out, or "
            "have the proxy ignore it (PgBouncer: ignore_startup_parameters)"
        )
    # An option that is not the driver's is a setting of the server, which may not know it or not take its value.
    if isinstance(error, asyncpg.exceptions.ClientConfigurationError) or state in ("42704", "22023"):
        return Misuse(f"the URL cannot be used: {reason}")
    if state is None and isinstance(error, ValueError):
        # What cannot be read may be a part of the password.
        return Misuse(UNREADABLE_URL)
    trouble = understand(error, sent=False)
    if state is not None and trouble.error is not None:
        return trouble.error
    return Unavailable(f"{address} cannot be reached: {reason}")
