"""Keeping leases alive, in a thread with an event loop of its own, so that a blocked worker loop loses nothing.

Every held lease is renewed within each third of its life. A refusal that says the lease is gone reaches its holder at
once; while nothing answers it is kept, however long that takes, and the next answer settles it. The thread
watches whether the worker's loop makes progress: it warns, naming the task, and stops renewing a lease when the loop
has been stuck for longer than the attempt may take (else ten lives of the lease). It sends the worker's heartbeat as
well, which registers the worker again when the registry has forgotten it; at once when a lease has run out, because
this worker may have been taken for dead.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from inspect import isawaitable
from typing import Final, TypeGuard, cast
from weakref import WeakKeyDictionary, WeakSet

from flowfabric.backends.losses import PROCESS_LOST
from flowfabric.client.durations import Duration, milliseconds
from flowfabric.contract import limits
from flowfabric.contract.backend import Backend, Stores
from flowfabric.contract.errors import (
    FlowFabricError,
    LeaseExpired,
    MethodNotAllowed,
    Misuse,
    Refused,
    RouteNotFound,
    StaleLease,
    WorkerNotRegistered,
)
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.worker import WorkerHeartbeat, WorkerListen, WorkerMarkDead, WorkerRegister
from flowfabric.deadlines import join, within
from flowfabric.payloads.settings import without_codec
from flowfabric.telemetry import log, metrics
from flowfabric.virtual_time import clock_of, is_virtual
from flowfabric.worker.instants import LONG_AGO, read_instant
from flowfabric.worker.leases import (
    NOT_KEPT,
    RENEWAL_PART,
    STALL_TTLS,
    TICKS_PER_LIFE,
    UNHEALTHY_AFTER,
    HeldLease,
    loss_reason,
    pause_s,
    renewal_of,
    tick_s,
)
from flowfabric.worker.loop_watch import LoopWatch

_LOG: Final = log.get_logger("flowfabric.worker")

StoresFactory = Callable[[], Awaitable[Stores] | Stores]
"""Opens the stores for the renewal thread; called there, and what it returns is closed there."""

NEWS_REPEATS: Final = 3
CALL_DEADLINE_MAX_S: Final = 10.0
CALL_DEADLINE_MIN_S: Final = 0.25
BEAT_DEADLINE_MIN_S: Final = 2.0
CLOSE_DEADLINE_S: Final = 5.0
BLOCKED_WARNING_S: Final = 1.0
IDLE_STALL_S: Final = 300.0
"""How long a loop without leases may be blocked before its process ends."""
TAKEN_FOR_DEAD: Final = frozenset({LeaseExpired.code, StaleLease.code})
"""Reasons of a loss after which others may count this worker as dead, until it is heard of."""
LISTEN_MS: Final = 20_000
EARLY_LOSSES_MAX: Final = 128
EARLIER_SERVER_PAUSE_S: Final = 60.0
"""Pause before a server without `worker.listen` is tried again."""


TESTED: Final[WeakKeyDictionary[Stores, WeakSet[LeaseKeeper]]] = WeakKeyDictionary()
"""Stores whose clock a test moves, and their lease keepers."""


def lease_ttl_ms(stores: Stores, lease_ttl: Duration | None) -> int:
    """Return how long leases of a worker live that was given this time for it, or none."""
    if lease_ttl is not None:
        return milliseconds(lease_ttl, "lease_ttl")
    return limits.LEASE_TTL_MAX_MS if stores in TESTED else limits.LEASE_TTL_DEFAULT_MS


def is_embedded(stores: Stores) -> TypeGuard[Backend]:
    """Say whether these stores are a store in this process: it has a clock and timers."""
    return hasattr(stores, "timers")


class LeaseKeeper:
    """Renews the leases that one worker holds."""

    def __init__(
        self,
        stores: Stores,
        stores_factory: StoresFactory | None,
        *,
        lease_ttl_ms: int,
        registration: WorkerRegister | None,
        blocked_warning_s: float = BLOCKED_WARNING_S,
    ) -> None:
        """Prepare a thread for the running event loop.

        Without `stores_factory` the thread gets its own from `stores.another`.

        Raises: Misuse for stores of the program's own that lack it.
        """
        if stores_factory is None and hasattr(without_codec(stores), "another"):
            stores_factory = cast("Backend", stores).another
        if stores_factory is None:
            raise Misuse(
                "these stores belong to one event loop, and leases are renewed in another: pass stores_factory=, "
                "a function that opens the same again"
            )
        self._shared = stores
        self._factory = stores_factory
        self._ttl_s = lease_ttl_ms / 1_000
        self._tick_s = tick_s(self._ttl_s)
        self._registration = registration
        self._watch = LoopWatch(blocked_warning_s)
        self.on_stuck: Callable[[], object] | None = None
        """Ends the process once its loop is blocked for good. The thread calls it."""
        self._has_held = self._is_stuck = False
        self._watched = asyncio.get_running_loop()
        self._now = clock_of(self._watched)
        self._held: dict[str, HeldLease] = {}
        self._early_losses: deque[ExecutionId] = deque(maxlen=EARLY_LOSSES_MAX)
        """Runs that were not held when their loss was heard: that may overtake the answer to a claim."""
        self._calls: set[asyncio.Task[None]] = set()
        self._beat_at = read_instant(self._now)
        self._has_beat_failed = False
        self._heart_beating = False
        self.announced = 0
        """Changes of the registration."""
        self.acknowledged = 0
        """How many of them have reached the registry."""
        self._news_at = self._now()
        """The earliest time to send the others."""
        self._repeats = 0
        """Heartbeats that send it once more: a failover may lose it, and the registry would keep the former one."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping: asyncio.Event | None = None
        self._stop_asked = threading.Event()
        self._thread = threading.Thread(target=self._run, name="flowfabric-leases", daemon=True)
        self._keeping: asyncio.Task[None] | None = None
        self._listening: asyncio.Task[None] | None = None
        self._stores: Stores | None = None
        """The thread's own stores."""

    def start(self) -> None:
        """Start the thread; where the worker's loop goes by a time of its own, it is done there."""
        if is_virtual(self._watched):
            self._keeping = self._watched.create_task(self._keep(), name="flowfabric-leases")
        else:
            self._thread.start()
        if self._registration is not None:
            hearing = _listen_for_losses(self._shared, self._registration, self._check)
            self._listening = self._watched.create_task(hearing, name="flowfabric-lost-leases")
        if self._shared in TESTED:
            TESTED[self._shared].add(self)

    @property
    def is_started(self) -> bool:
        """Whether it works by itself, and so sends news. The test kit drives its workers by hand."""
        return self._loop is not None

    def announce(self, registration: WorkerRegister) -> None:
        """Register the worker again, soon, with what has changed."""
        self._registration = registration
        self._news_at, self._repeats = self._now(), NEWS_REPEATS
        self.announced += 1

    def hold(self, held: HeldLease) -> None:
        """Renew this lease from now on."""
        self._held[held.lease.lease_id], self._has_held = held, True
        if held.lease.execution_id in self._early_losses:
            self._early_losses.remove(held.lease.execution_id)
            self._check((held.lease.execution_id,))

    @property
    def leases(self) -> tuple[str, ...]:
        """The ids of the leases that are kept alive."""
        return tuple(self._held)

    def serves(self, lane: str, kind: str) -> bool:
        """Say whether its worker takes work of this task from this queue."""
        registered = self._registration
        if registered is None or lane not in registered.lanes:
            return False
        return not registered.kinds or kind in registered.kinds

    def let_go(self, held: HeldLease) -> None:
        """Stop renewing this lease."""
        self._held.pop(held.lease.lease_id, None)

    async def outlast(self) -> None:
        """Renew now what lasts as long as a lease may, and the registration: the store's clock is being moved."""
        if self._ttl_s * 1_000 >= limits.LEASE_TTL_MAX_MS:
            for held in tuple(self._held.values()):
                held.asked_at = read_instant(self._now)
                await self._renew(self._shared, held)
        if self._registration is not None:
            await self._send_heartbeat(self._shared, self._registration)

    async def stop(self) -> None:
        """End the thread and close what it opened."""
        if self._shared in TESTED:
            TESTED[self._shared].discard(self)
        self._stop_asked.set()
        if self._listening is not None:
            self._listening.cancel()
            await asyncio.wait((self._listening,))
        for held in self._held.values():
            held.lost_reason = held.lost_reason or NOT_KEPT
        loop, stopping = self._loop, self._stopping
        if loop is not None and stopping is not None:
            try:
                loop.call_soon_threadsafe(stopping.set)
            except RuntimeError:  # the thread has ended by itself
                return
        if self._keeping is not None:
            await self._keeping
        if self._thread.is_alive():
            await join(self._thread, CLOSE_DEADLINE_S + CALL_DEADLINE_MAX_S)

    def _check(self, execution_ids: Collection[ExecutionId]) -> None:
        """Find out at once about leases that may have ended."""
        unheld = dict.fromkeys(execution_ids)
        for held in tuple(self._held.values()):
            if held.lease.execution_id in execution_ids:
                unheld.pop(held.lease.execution_id, None)
                held.renew_now()
        self._early_losses.extend(unheld)
        self.tick_now()

    def tick_now(self) -> None:
        """Send due renewals and news without waiting for the next tick."""
        if self._loop is not None and self._stores is not None:
            with suppress(RuntimeError):  # the thread has ended by itself
                self._loop.call_soon_threadsafe(self._tick, self._stores)

    # In the thread ------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            with log.without_waiting():
                asyncio.run(self._keep())
        except Exception:  # the thread's last words; leases then run out, which is safe
            _LOG.exception("lease_renewal_ended")

    async def _keep(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        if self._stop_asked.is_set():
            return
        stores = await self._open()
        if stores is None:
            return
        self._stores = stores
        try:
            while not self._stopping.is_set():
                try:
                    self._tick(stores)
                except RuntimeError:
                    # Before Python 3.12 the garbage collector may let the worker change what is being gone through.
                    _LOG.debug("lease_renewal_interrupted", exc_info=True)
                await _wait_for(self._stopping, self._tick_s)
        finally:
            self._stores = None
            for call in tuple(self._calls):
                call.cancel()
            if self._calls:
                await asyncio.wait(tuple(self._calls), timeout=CLOSE_DEADLINE_S)
            if stores is not self._shared:
                async with within(CLOSE_DEADLINE_S):
                    await stores.close()

    async def _open(self) -> Stores | None:
        stopping = self._stopping
        tries = 0
        while stopping is not None and not stopping.is_set():
            try:
                opened = self._factory()
                return await opened if isawaitable(opened) else opened
            except Exception as error:  # without this thread all longer work would be done again and again
                if tries == 0:
                    _LOG.warning("lease_renewal_waits_for_store", error=str(error) or type(error).__name__)
                await _wait_for(stopping, pause_s(tries))
                tries += 1
        return None

    def _tick(self, stores: Stores) -> None:
        now = read_instant(self._now)
        # A task may block the loop after its lease has ended, too. A slow start of the app is left alone.
        on_stuck = self.on_stuck if self._has_held else None
        blocked_s = self._watch.look(pings=bool(self._held or on_stuck))
        if on_stuck and blocked_s and not self._is_stuck and self._is_hopeless(blocked_s):
            self._is_stuck = True
            self._call(self._end_process(stores, on_stuck, blocked_s))
        if self._is_stuck:
            return
        # A renewal is due early enough that, with the time between ticks, a third of the life is never exceeded.
        for held in tuple(self._held.values()):
            if held.lost_reason is not None or held.renewing:
                continue
            due_after = held.ttl_s * (1 / RENEWAL_PART - 1 / TICKS_PER_LIFE)
            pause = due_after if held.failures == 0 else min(due_after, pause_s(held.failures))
            if now - held.renewed_at >= due_after and now - held.asked_at >= pause:
                if blocked_s > held.stall_limit_s:
                    self._give_up(held, blocked_s)
                    continue
                held.renewing = True
                held.asked_at = now
                self._call(self._renew(stores, held))
        announced = self.announced  # read first: the worker's thread writes it last
        registration = self._registration
        if registration is None or self._heart_beating:
            return
        has_news = self.acknowledged < announced and now.at_s >= self._news_at
        beat_after_s = registration.liveness_ttl_ms / (6_000 if self._has_beat_failed else 3_000)
        if has_news or now - self._beat_at >= beat_after_s:
            self._heart_beating = True
            self._call(self._beat(stores, registration, announced))

    def _call(self, coroutine: Awaitable[None]) -> None:
        task = asyncio.ensure_future(coroutine)
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)

    async def _renew(self, stores: Stores, held: HeldLease) -> None:
        asked_at = held.asked_at
        deadline_s = max(CALL_DEADLINE_MIN_S, min(CALL_DEADLINE_MAX_S, held.ttl_s / RENEWAL_PART))
        try:
            async with within(deadline_s):
                renewed = await stores.lease.renew(renewal_of(held.lease))
        except Refused as error:
            metrics.lease_renewed("error")
            if (reason := loss_reason(error)) is not None:
                self._drop(held, reason)
            else:
                self._count_failure(held, str(error))
        except Exception as error:  # the thread must outlive whatever a store raises
            metrics.lease_renewed("error")
            self._count_failure(held, str(error) or "no answer in time")
        else:
            held.note_renewal(asked_at, renewed.lease_expires_at_ms)
            metrics.lease_renewed("ok")
        finally:
            held.renewing = False

    def _count_failure(self, held: HeldLease, error: str) -> None:
        held.failures += 1
        if held.failures == UNHEALTHY_AFTER:
            _LOG.warning(
                "lease_unhealthy", execution_id=held.lease.execution_id, failures=held.failures, error=error
            )

    def _drop(self, held: HeldLease, reason: str) -> None:
        if self._held.pop(held.lease.lease_id, None) is None:
            return  # its holder let go of it while the renewal was under way
        held.lose(reason)
        if reason in TAKEN_FOR_DEAD:
            self._beat_at = LONG_AGO

    def _give_up(self, held: HeldLease, blocked_s: float) -> None:
        _LOG.error(
            "lease_given_up",
            execution_id=held.lease.execution_id,
            kind=held.lease.kind,
            blocked_s=round(blocked_s, 1),
            reason="the event loop has been blocked for too long",
        )
        self._drop(held, "event_loop_blocked")

    def _is_hopeless(self, blocked_s: float) -> bool:
        """Say whether the loop has been blocked for longer than any of its runs may take."""
        longest_s = max((held.stall_limit_s for held in tuple(self._held.values())), default=IDLE_STALL_S)
        return blocked_s > max(longest_s, STALL_TTLS * self._ttl_s) and not self._watch.is_at_breakpoint

    async def _end_process(self, stores: Stores, end: Callable[[], object], blocked_s: float) -> None:
        """Report a lost process, so that its runs start apart and block no other worker."""
        worker = self._registration
        assert worker is not None, "a worker that owns its process registers"
        reason = f"{PROCESS_LOST}: its event loop was blocked for {blocked_s:.0f} s"
        command = WorkerMarkDead(
            worker_instance=worker.worker_instance, namespace=worker.namespace, reason=reason
        )
        details = self._watch.find_culprit() | {"blocked_s": round(blocked_s, 1)}
        try:
            async with within(CALL_DEADLINE_MAX_S):
                # The lines of this thread are written later, and the process ends first.
                logged = asyncio.to_thread(lambda: _LOG.error("event_loop_stuck", **details))
                await asyncio.gather(logged, stores.worker.mark_dead(command), return_exceptions=True)
        finally:
            end()

    async def _beat(self, stores: Stores, registration: WorkerRegister, announced: int) -> None:
        # An undoing expects news within a lease's life, and one call that hangs must not use that up.
        deadline_s = max(BEAT_DEADLINE_MIN_S, min(CALL_DEADLINE_MAX_S, self._ttl_s / RENEWAL_PART))
        try:
            async with within(deadline_s):
                if self.acknowledged < announced:
                    await stores.worker.register(registration)
                    self.acknowledged = announced
                elif self._repeats:
                    await stores.worker.register(registration)
                    self._repeats -= 1
                else:
                    await self._send_heartbeat(stores, registration)
            self._has_beat_failed = False
        except Exception as error:  # the thread must outlive whatever a store raises
            _LOG.warning("heartbeat_failed", error=str(error) or "no answer in time")
            # Try again after a while, not at the next tick.
            self._has_beat_failed = True
            self._news_at = self._now() + min(registration.liveness_ttl_ms / 6_000, deadline_s / 2)
        finally:
            self._beat_at = read_instant(self._now)
            self._heart_beating = False

    async def _send_heartbeat(self, stores: Stores, registration: WorkerRegister) -> None:
        try:
            await stores.worker.heartbeat(
                WorkerHeartbeat(
                    worker_instance=registration.worker_instance, namespace=registration.namespace
                )
            )
        except WorkerNotRegistered:
            await stores.worker.register(registration)
            _LOG.info("worker_registered_again", worker_instance=registration.worker_instance)


async def _wait_for(event: asyncio.Event, timeout_s: float) -> None:
    try:
        async with within(timeout_s):
            await event.wait()
    except TimeoutError:
        return


async def _listen_for_losses(
    stores: Stores, worker: WorkerRegister, on_lost: Callable[[Collection[ExecutionId]], None]
) -> None:
    """Call `on_lost` with the runs that a worker has lost, at once instead of at their next renewal."""
    command = WorkerListen(
        worker_instance=worker.worker_instance, namespace=worker.namespace, wait_ms=LISTEN_MS
    )
    failures = 0
    while True:
        try:
            lost = (await stores.worker.listen(command)).lost
        except (RouteNotFound, MethodNotAllowed):
            await asyncio.sleep(EARLIER_SERVER_PAUSE_S)
        except FlowFabricError:  # renewals go on, and log the error
            await asyncio.sleep(pause_s(failures))
            failures += 1
        else:
            failures = 0
            if lost:
                on_lost(lost)
