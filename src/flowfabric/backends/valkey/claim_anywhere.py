"""Claiming where all keys are on one server: choosing, leasing and what the hints become are one step, and one call.

A claim that finds nothing and may wait does so in the store: the call that brings work leases it there and then, and
the leases are published on a channel of this process. On a cluster the hints and the work are in different places, and
`claim` goes from one to the other. What must stay true: both keep the same order and answer the same; a claim that
sleeps is in the store's line for every route it fits, or is about to be woken; and what a caller got that has gone is
handed back.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from flowfabric.backends.claiming import Ending
from flowfabric.backends.renewing import renew_all
from flowfabric.backends.valkey import keys
from flowfabric.backends.valkey.catalog import Route
from flowfabric.backends.valkey.claim import KEEP_CLAIM_MIN_MS, LOOKS_MAX
from flowfabric.backends.valkey.hints import Hints
from flowfabric.backends.valkey.leased import REPLY_BYTES_MAX, LeaseReader, RankedLease, best_first
from flowfabric.backends.valkey.store import Store
from flowfabric.backends.wakeups import ClaimWaiter, Topic
from flowfabric.contract import ids
from flowfabric.contract.lease import Lease, LeaseClaim, LeaseRenew, LeaseRenewed

LATE_MS: Final = 1_000
"""A lease that this process hears of so late, because it was busy or cut off, is renewed first."""
MANY: Final = 32
"""So many routes or more are sent once, and then have a name."""
_GROUP_VALUES: Final = 4
_READ: Final = msgspec.msgpack.Decoder(list[Any]).decode
_FIRST, _GOES_ON, _HAS_WAITED = 0, 1, 2
"""Kinds of looks: the first of a claim, one after empty looks, one after it waited in the store."""


class _RouteNames(NamedTuple):
    """A claim's routes, as the function takes them."""

    routes: Sequence[Route]
    lanes: Sequence[str]
    hints: Sequence[str]
    name: str | None
    """Stands for all of them, where there are many."""


class _Place:
    """A claim of this process that waits, and all callers that wait with its id."""

    __slots__ = ("ahead_ms", "command", "got", "ids", "is_in_line", "routes", "waiters")

    def __init__(self, command: LeaseClaim) -> None:
        self.command = command
        self.waiters: set[ClaimWaiter] = set()
        self.is_in_line = False
        """The store may lease to it, or has done so."""
        self.ahead_ms = 0.0
        """The store's time minus this process's monotonic one, or more, when it joined the line."""
        self.routes: Sequence[Route] = ()
        """For whose work it is in line."""
        self.ids: Sequence[str] = ()
        """The ids for its leases and attempts."""
        self.got: list[Any] | None = None
        """The leases it got while it waited: the route, then the values of a call's reply."""

    def wake(self) -> None:
        """Have its callers see what it got, or look again."""
        for waiter in self.waiters:
            waiter.wake()


class ClaimsAnywhere:
    """Carries out claims on one server. `start` it, `stop` it."""

    def __init__(
        self,
        store: Store,
        hints: Hints,
        leases: LeaseReader,
        renew: Callable[[LeaseRenew], Awaitable[LeaseRenewed]],
    ) -> None:
        self._store = store
        self._client = store.client
        self._calls = store.calls
        self._catalog = store.catalog
        self._partitions = store.partitions
        self._wakeups = store.wakeups
        self._hints = hints
        self._leases = leases
        self._renew = renew
        self._channel: Final = f"{keys.GLOBAL}ch:{secrets.token_hex(16)}"
        self._places: Final[dict[str, _Place]] = {}
        self._place_of: Final[dict[ClaimWaiter, _Place]] = {}
        self._unsubscribe: Callable[[], None] | None = None
        self._route_names: _RouteNames = _RouteNames((), (), (), None)

    async def start(self) -> None:
        """Listen for what claims got that wait."""
        subscriber = self._client.subscriber()
        await subscriber.add(self._channel.encode(), keys.GLOBAL_SLOT, self._on_leases)
        await subscriber.add(keys.FORGOTTEN_CHANNEL.encode(), keys.GLOBAL_SLOT, self._on_expiry)
        self._unsubscribe = self._catalog.subscribe(self._on_route_change)

    def stop(self) -> None:
        """Take no more interest; nothing more is leased to claims of this process while they wait."""
        if self._unsubscribe is not None:
            self._unsubscribe()
            self._unsubscribe = None
            subscriber = self._client.subscriber()
            subscriber.remove(self._channel.encode(), self._on_leases)
            subscriber.remove(keys.FORGOTTEN_CHANNEL.encode(), self._on_expiry)

    # Waiting ------------------------------------------------------------------------------------------------------

    def enter(self, command: LeaseClaim) -> ClaimWaiter:
        """Register a claim that waits for work; it has an id."""
        waiter = self._wakeups.add_claim(command)
        claim_id = command.claim_id or ""
        place = self._places.get(claim_id)
        if place is None:
            place = self._places[claim_id] = _Place(command)
        place.waiters.add(waiter)
        self._place_of[waiter] = place
        return waiter

    def leave(self, waiter: ClaimWaiter, *, served: bool) -> Ending | None:
        """Forget a claim that ends; return how to end it in the store, where it may still wait."""
        self._wakeups.remove_claim(waiter, served=served)
        place = self._place_of.pop(waiter)
        place.waiters.discard(waiter)
        if place.waiters:
            return None
        del self._places[place.command.claim_id or ""]
        # Without an answer only the store knows what the latest look has got.
        return partial(self._end, place.command) if place.is_in_line or not served else None

    async def sleep(self, waiter: ClaimWaiter, timeout_s: float) -> tuple[Lease, ...]:
        """Sleep until the claim has got something, which is returned, or has to look, or the timeout."""
        await self._wakeups.sleep(waiter, timeout_s)
        place = self._place_of[waiter]
        if place.got is None:
            return ()
        _, *groups = place.got
        leases = await self._read_leases(groups)
        place.got = None
        first = leases[0]
        if first.lease_id not in place.ids:
            # It is older than the latest look, which has said what became of it.
            return ()
        late_ms = time.monotonic() * 1_000 + place.ahead_ms - first.granted_at_ms
        if late_ms > LATE_MS:
            leases = await renew_all(leases, self._renew)
        place.is_in_line = False
        return leases

    def _on_leases(self, message: bytes) -> None:
        """Take in what a claim got; without a message some may have been missed."""
        if not message:
            for place in self._places.values():
                place.wake()
            return
        claim_id, *got = _READ(message)
        place = self._places.get(claim_id)
        # A caller that has gone ends its claim in the store, and gets the leases there.
        if place is not None:
            if not self._store.found.promise.waits:
                # Otherwise it is a lease once a replica has it, which a look finds out.
                place.got = got
            place.wake()

    def _on_expiry(self, claim_id: bytes) -> None:
        """Have a claim look again that the store does not know any more, because its clock jumped ahead."""
        place = self._places.get(claim_id.decode())
        if place is not None:
            place.wake()

    def _on_route_change(self) -> None:
        """Have claims look that are not in line for the routes they fit."""
        same: dict[tuple[int, int], bool] = {}
        for place in self._places.values():
            fitting = self._catalog.fitting(place.command)
            # Most have the same two lists.
            lists = id(place.routes), id(fitting)
            if lists not in same:
                same[lists] = place.routes == fitting
            if not same[lists]:
                place.wake()

    async def _end(self, command: LeaseClaim) -> tuple[Lease, ...]:
        """Give a claim up: have it wait no more, and return what it got, which nobody is answered with from now on.

        If another process has repeated the claim since, that process sees to it.
        """
        answer, *found = await self._call(command, (), (), look=_HAS_WAITED)
        return await self._read_earlier_leases(command, found) if answer == b"repeated" else ()

    # Claiming -----------------------------------------------------------------------------------------------------

    async def claim(
        self, command: LeaseClaim, *, is_again: bool, woken: Topic | None, until: float | None
    ) -> tuple[Lease, ...]:
        """Lease up to `max_tasks` executions, best first, as `backends.claiming.Look` says.

        Raises: Unavailable or OutcomeUnknown, when nothing is known to be leased.
        """
        del woken
        place = self._places.get(command.claim_id or "")
        look = _GOES_ON if is_again or command.claim_id is None else _FIRST
        if place is not None and place.is_in_line:
            look = _HAS_WAITED
        for _ in range(LOOKS_MAX):
            routes = self._catalog.fitting(command)
            if not routes and place is None and look == _GOES_ON:
                if not await self._catalog.catch_up():
                    break
                continue
            known, asked_at_ms = self._catalog.version, time.monotonic() * 1_000
            wait_ms = max(int(until * 1_000 - asked_at_ms), 0) if until is not None else 0
            minted = [ids.mint_uuid() for _ in range(2 * command.max_tasks)]
            if place is not None:
                place.is_in_line, place.routes, place.ids = True, routes, minted
            answer, *found = await self._call(
                command, routes, minted, look=look, wait_ms=wait_ms, version=known
            )
            if place is not None:
                place.is_in_line = answer == b"waits"
                if place.is_in_line:
                    place.ahead_ms = found[0] - asked_at_ms
                    break
                if until is None:
                    # Others wait with this id, and are not in line any more.
                    place.wake()
            if answer == b"repeated":
                repeated = await self._read_earlier_leases(command, found)
                if repeated:
                    return await renew_all(repeated, self._renew) if look == _HAS_WAITED else repeated
            elif found:
                return await self._read_leases(found)
            elif answer != b"more" and (answer == known or not await self._catalog.catch_up(since=known)):
                break
            look = _GOES_ON
        return ()

    async def _call(
        self,
        command: LeaseClaim,
        routes: Sequence[Route],
        minted: Sequence[str],
        *,
        look: int,
        wait_ms: int = 0,
        version: int = 0,
    ) -> list[Any]:
        named = self._names_of(routes)
        # Many routes are sent only when the server does not know them by their name yet.
        are_sent = named.name is None
        while True:
            answer = await self._calls.call(
                None,
                "lease_claim_anywhere",
                (keys.META, keys.HELD, *(named.hints if are_sent else ())),
                worker_id=command.worker_id,
                worker_instance=command.worker_instance,
                ttl_ms=command.lease_ttl_ms,
                claim_id=command.claim_id,
                look=look,
                keep_ms=max(2 * command.lease_ttl_ms, KEEP_CLAIM_MIN_MS),
                most=len(minted) // 2,
                room=REPLY_BYTES_MAX,
                version=version,
                waits=wait_ms,
                channel=self._channel,
                fits=named.name,
                given=[*named.lanes, *minted] if are_sent else minted,
            )
            if are_sent or answer[0] != b"unknown":
                return answer
            are_sent = True

    def _names_of(self, routes: Sequence[Route]) -> _RouteNames:
        """Return the names of routes; most claims look at the same ones."""
        if self._route_names.routes is not routes:
            rids = tuple(route.rid for route in routes)
            lanes = tuple(route.lane for route in routes)
            name = None
            if len(routes) >= MANY:
                # A route's id stands for its lane, too.
                name = hashlib.sha256(" ".join(rids).encode()).hexdigest()
            self._route_names = _RouteNames(routes, lanes, tuple(map(keys.hints, rids)), name)
        return self._route_names

    async def _read_earlier_leases(self, command: LeaseClaim, found: Sequence[Any]) -> tuple[Lease, ...]:
        """Return the leases that a claim got before, and that still live."""
        return await self._leases.repeat(command, sorted({int(number) for number in found[0].split()}))

    async def _read_leases(self, groups: Sequence[Any]) -> tuple[Lease, ...]:
        """Read the leases of some partitions; make timers known that functions of an older version leave to us."""
        found: list[RankedLease] = []
        for at in range(0, len(groups), _GROUP_VALUES):
            _, partition_number, due_at_ms, values = groups[at : at + _GROUP_VALUES]
            partition = self._partitions.all[int(partition_number)]
            if due_at_ms is not None:
                self._hints.due(partition, due_at_ms)
            found += await self._leases.read(partition, values)
        return best_first(found)
