"""A lease as its holder sees it: its health, its loss, and the calls that are repeated under it.

The renewal thread writes here and the worker's event loop reads, so every attribute is a plain value whose assignment
is atomic. Times are seconds by the clock of the worker's event loop, except where a name ends in `_ms`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, TypeVar

from flowfabric.chance import CHANCE
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import (
    ExecutionNotActive,
    FlowFabricError,
    Misuse,
    Refused,
    StaleLease,
    StaleOwnerCannotAppend,
    StreamClosed,
    Unavailable,
)
from flowfabric.contract.lease import Lease, LeaseRelease, LeaseRenew
from flowfabric.contract.operations import OPERATIONS
from flowfabric.contract.states import PublicState, TerminalOutcome
from flowfabric.contract.transient import TRANSIENT, is_lockout, is_unanswered
from flowfabric.telemetry import log
from flowfabric.virtual_time import clock_of
from flowfabric.worker.errors import ATTEMPT_TIMEOUT
from flowfabric.worker.instants import LONG_AGO, Instant, read_instant

_LOG: Final = log.get_logger("flowfabric.worker")

Command = TypeVar("Command")
Reply = TypeVar("Reply")

OPERATION_OF: Final = {operation.command: operation for operation in OPERATIONS.values()}
FIRST_PAUSE_S: Final = 0.05
PAUSE_MAX_S: Final = 2.0
REJECTED_MAX_S: Final = 60.0
"""A call that alone is rejected for so long is given up: a firewall may never pass its content."""

DRAINING: Final = "draining"
EXECUTION_DEADLINE: Final = "execution_deadline"
CANCELLED: Final = "cancelled"
"""A deliberate cancel, which is logged without a warning."""
KILLED: Final = "worker_killed"
"""A test imitates the death of the worker's process."""
NOT_KEPT: Final = "not_kept"
"""Its worker has stopped to renew it."""
UNHEALTHY_AFTER: Final = 3
"""Consecutive renewal failures after which a lease counts as unhealthy."""

RENEWAL_PART: Final = 3
"""A lease is renewed at least once in each third of its life."""

TICK_MAX_S: Final = 1.0
TICK_MIN_S: Final = 0.002
TICKS_PER_LIFE: Final = 12

FRESH_SHARE: Final = 0.75
"""A lease may be as old as its claim. Past this share of its life, it is renewed before its task starts."""

STALL_TTLS: Final = 10
"""Without an attempt timeout, a lease is renewed for this many of its lives while the event loop makes no progress."""

LOST_CODES: Final = frozenset(
    {
        "stale_lease",
        "lease_expired",
        "lease_revoked",
        "execution_not_active",
        "execution_not_found",
        "stale_owner_cannot_append",
        "stream_closed",
    }
)
"""Refusals that say that the lease is gone for good."""

CLOCK_WAITS_MAX_MS: Final = 5_000
"""The estimate of the store's clock stands still for a correction up to this. A larger one means that it was set."""

CLOCK_LAG_MAX_MS: Final = 1_000
"""The estimate of the store's clock is behind by the travel time of an answer."""

_REASON_OF_END: Final = {
    each.value: each.value for each in TerminalOutcome if each is not TerminalOutcome.NONE
} | {
    PublicState.COMPLETED.value: TerminalOutcome.SUCCESS.value,
    PublicState.EXPIRED.value: EXECUTION_DEADLINE,
}
"""The reason of a loss for each outcome and each final state of a run."""

OVER: Final = LOST_CODES.union(_REASON_OF_END.values())
"""Reasons for which the store has nothing left of a lease."""

_AFTER_TIMEOUT: Final = (
    TerminalOutcome.FAILED,
    TerminalOutcome.SUCCESS,
    ExecutionNotActive.code,
    StaleLease.code,
)
"""Reasons for a lost lease that follow a timeout: the run has failed, or its retry waits, runs or has succeeded."""


class HeldLease:
    """A lease this process holds."""

    def __init__(self, lease: Lease, on_lost: Callable[[str], None], asked_at: Instant) -> None:
        """Start to hold a lease that was requested at `asked_at`; `on_lost` is called later in this event loop."""
        self._loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self.now: Callable[[], float] = clock_of(self._loop)
        self.lease: Lease = lease
        self.on_lost: Callable[[str], None] = on_lost
        self.ttl_s: float = lease.lease_ttl_ms / 1_000
        self.held_at: Instant = asked_at
        """When the latest successful claim or renewal was sent. Its reply may have waited out a freeze."""
        is_fresh = read_instant(self.now) - asked_at < FRESH_SHARE * self.ttl_s
        self.renewed_at: Instant = asked_at if is_fresh else LONG_AGO
        """The same, or long ago if a renewal has to come first."""
        self.asked_at: Instant = self.renewed_at
        """When a renewal was last asked for."""
        self.store_offset_ms: float = lease.granted_at_ms - self.now() * 1_000
        """Add to the monotonic clock, in milliseconds, to get the store's clock."""
        self._latest_ms: int = 0
        self.was_set_back: bool = False
        """The estimate of the store's clock has gone back, so its readings show no order."""
        self.failures: int = 0
        self.renewing: bool = False
        self.lost_reason: str | None = None
        timeout_at_ms = lease.attempt_timeout_at_ms
        self.stall_limit_s: float = (
            STALL_TTLS * self.ttl_s
            if timeout_at_ms is None
            else max(0.0, (timeout_at_ms - lease.lease_expires_at_ms + lease.lease_ttl_ms) / 1_000)
        )

    @property
    def is_healthy(self) -> bool:
        """Say whether the lease is held and its renewals get through."""
        is_in_time = read_instant(self.now) - self.held_at < self.ttl_s
        return is_in_time and self.lost_reason is None and self.failures < UNHEALTHY_AFTER

    @property
    def is_over(self) -> bool:
        """Say whether the store has ended the lease."""
        return self.lost_reason in OVER

    @property
    def is_in_doubt(self) -> bool:
        """Say whether another worker may have the run by now."""
        return read_instant(self.now) - self.renewed_at >= self.ttl_s

    async def confirm(self, stores: Stores) -> None:
        """Wait until the lease is renewed or lost, if it is in doubt. Else a former holder would repeat paid work."""
        async with self._confirming:
            try:
                while self.is_in_doubt and self.lost_reason is None:
                    asked_at = self.asked_at = read_instant(self.now)
                    renewed = await self.persist(stores.lease.renew, renewal_of(self.lease))
                    self.note_renewal(asked_at, renewed.lease_expires_at_ms)
            except FlowFabricError as error:
                self.is_lost_by(error)

    @cached_property
    def _confirming(self) -> asyncio.Lock:
        return asyncio.Lock()

    def store_now_ms(self) -> int:
        """Estimate the store's clock. It does not go back after a slow renewal: steps are ordered by their starts."""
        now_ms = int(self.now() * 1_000 + self.store_offset_ms)
        if not 0 < self._latest_ms - now_ms <= CLOCK_WAITS_MAX_MS:
            self.was_set_back |= now_ms < self._latest_ms
            self._latest_ms = now_ms
        return self._latest_ms

    def note_renewal(self, asked_at: Instant, expires_at_ms: int) -> None:
        """Note a renewal that was asked for at `asked_at`."""
        # A notice of its loss may have overtaken the answer. Then the next renewal stays due.
        self.renewed_at = min(asked_at, self.asked_at)
        self.held_at, self.failures = asked_at, 0
        self.store_offset_ms = expires_at_ms - self.lease.lease_ttl_ms - self.now() * 1_000

    def renew_now(self) -> None:
        """Have the lease renewed at the next opportunity. It is in doubt until then."""
        self.renewed_at = self.asked_at = LONG_AGO

    def lose(self, reason: str) -> None:
        """Note that the lease is gone, once, and tell its holder."""
        if self.lost_reason is None:
            self.lost_reason = reason
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self.on_lost, reason)

    def reason_for_task(self, reason: str | None) -> str | None:
        """Return the reason of a stop as the task sees it. The store's timer may see a timeout before the worker's."""
        if not may_have_timed_out(self.lease, reason):
            return reason
        left_ms = (self.lease.attempt_timeout_at_ms or 0) - self.store_now_ms()
        return ATTEMPT_TIMEOUT if left_ms <= CLOCK_LAG_MAX_MS else reason

    def is_lost_by(self, error: FlowFabricError) -> bool:
        """Say whether a refusal means that the lease is gone, and note it then."""
        reason = loss_reason(error)
        if reason is not None:
            self.lose(reason)
        return reason is not None

    @property
    def _rejected_max_s(self) -> float:
        return max(REJECTED_MAX_S, self.ttl_s)  # by then a renewal has shown whether all calls are rejected

    async def persist(self, call: Callable[[Command], Awaitable[Reply]], command: Command) -> Reply:
        """Make a call, and repeat it while the store is unavailable and the lease is kept.

        The call must be safe to repeat, by its fence or its frame sequences. An outage may then last: no other worker
        takes over while the store is away. Rejections count as an outage, unless renewals get through meanwhile.

        Raises: the store's refusal; a transient error once the lease is gone; `Misuse` for a lasting rejection.
        """
        tries, rejected_since = 0, math.inf
        while True:
            try:
                return await call(command)
            except FlowFabricError as error:
                if not is_unanswered(error):
                    raise
                if self.lost_reason is not None:
                    if isinstance(error, TRANSIENT):
                        raise
                    raise Unavailable(error.message) from error
                is_outage = self.failures or isinstance(error, TRANSIENT) or is_lockout(error)
                rejected_since = math.inf if is_outage else min(rejected_since, self.now())
                if self.now() - rejected_since >= self._rejected_max_s:
                    raise Misuse(
                        f"{_name_of(command)} is rejected again and again: {error.message}"
                    ) from error
                if tries == 0:
                    _LOG.warning(
                        "call_repeated",
                        op=_name_of(command),
                        execution_id=self.lease.execution_id,
                        error=error.code,
                        hint=error.message,
                    )
            await asyncio.sleep(pause_s(tries))
            tries += 1


def _name_of(command: Any) -> str:
    operation = OPERATION_OF.get(command.__class__)
    return operation.name if operation is not None else "payload.read"


def tick_s(ttl_s: float) -> float:
    """Return the time between two looks at a lease of this length."""
    return min(TICK_MAX_S, max(TICK_MIN_S, ttl_s / TICKS_PER_LIFE))


def pause_s(tries: int, longest_s: float = PAUSE_MAX_S) -> float:
    """Return how long to wait after that many failures in a row: doubling, bounded, half to all of it by chance."""
    bound = min(longest_s, FIRST_PAUSE_S * 2.0 ** min(tries, 16))
    return bound * (0.5 + CHANCE.random() / 2)


def renewal_of(lease: Lease) -> LeaseRenew:
    """Return the command that renews a lease for its whole length."""
    return LeaseRenew(execution_id=lease.execution_id, fence=lease.fence, lease_ttl_ms=lease.lease_ttl_ms)


def release_of(lease: Lease, reason: str) -> LeaseRelease:
    """Return the command that hands a run back for another attempt."""
    return LeaseRelease(execution_id=lease.execution_id, fence=lease.fence, reason=reason)


def loss_reason(error: FlowFabricError) -> str | None:
    """Name why a lease is gone: how the run ended, else the refusal's code. None if the error means no loss.

    Appends have their own refusals. They get the reasons of all other calls, which decide how a task is stopped.
    """
    if not isinstance(error, Refused) or error.code not in LOST_CODES:
        return None
    if isinstance(error, StaleOwnerCannotAppend):
        return StaleLease.code
    if isinstance(error, ExecutionNotActive | StreamClosed):
        end = error.details.get("terminal_outcome") or error.details.get("public_state")
        return _REASON_OF_END.get(str(end), ExecutionNotActive.code)
    return error.code


def may_have_timed_out(lease: Lease, lost_reason: str | None) -> bool:
    """Say whether a lease that is lost for this reason may have been ended by its attempt's timeout."""
    return lease.attempt_timeout_at_ms is not None and lost_reason in _AFTER_TIMEOUT
