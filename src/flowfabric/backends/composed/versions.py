"""Claims of workers with a version, and the operations on versions. `rules.version` decides.

A claim that leases another version's run moves it to that version's track and takes the lease back, before a worker or
a limit sees it. From then on other versions' claims pass the run by. A claim without a version skips all of this.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from flowfabric.backends.claim_ids import Asking, ClaimIds
from flowfabric.backends.claiming import HAND_BACK_WITHIN_S, call_until_answered
from flowfabric.backends.composed.hiding import create_hidden
from flowfabric.backends.deciding import Decider
from flowfabric.backends.origins import Origin, read_origin
from flowfabric.backends.per_loop import PerLoop
from flowfabric.backends.registered import all_workers
from flowfabric.contract.errors import ExecutionNotFound, FlowFabricError, OutcomeUnknown
from flowfabric.contract.execution import ExecutionDefinition, ExecutionList
from flowfabric.contract.execution_lists import LIVE
from flowfabric.contract.ids import ExecutionId, Kind, LeaseId, Namespace, WorkerInstance
from flowfabric.contract.lease import Lease, LeaseClaim, LeasesClaimed
from flowfabric.contract.limit import BOOK_LANE, book_id, book_of
from flowfabric.contract.states import OwnershipState
from flowfabric.contract.transient import after_creating, suppress_refusal
from flowfabric.contract.versions import (
    VersionInfo,
    VersionList,
    VersionPage,
    VersionRetire,
    VersionsRetired,
    version_of,
)
from flowfabric.deadlines import within
from flowfabric.rules import version as rules
from flowfabric.rules.decision import Decision

FRESH_S: Final = 1.0
"""How long a reading of the registry serves, and how long a claim waits while it leaves runs to others."""
PASSES_MAX: Final = 64
"""How often a claim whose wait is over looks again because all of its leases were turned back."""
AGAIN_AFTER_S: Final = 0.1
"""The pause of a repeated claim that gets the same lease again, because the store could not take it back."""
REMEMBERED_MAX: Final = 4_096

Look = Callable[[LeaseClaim], Awaitable[LeasesClaimed]]
Reroute = Callable[[ExecutionDefinition, LeaseId], Awaitable[bool]]
"""Stores a definition with another route while a lease holds its run; returns whether it did."""


class _FleetState(NamedTuple):
    fleet: rules.Fleet
    leaves: tuple[str, ...]
    fresh_until: float

    @property
    def is_fresh(self) -> bool:
        return time.monotonic() < self.fresh_until


class Versions:
    """The versioned claims of one process."""

    def __init__(self, decided: Decider, reroute: Reroute) -> None:
        self._decided: Final = decided
        self._reroute: Final = reroute
        self._claim_ids: Final = ClaimIds()
        self._fleets: Final[dict[tuple[Namespace, str], _FleetState]] = {}
        self._readings: Final = PerLoop(dict[tuple[Namespace, str], asyncio.Future[None]])

    def claim(self, look: Look, command: LeaseClaim) -> Awaitable[LeasesClaimed]:
        """Claim the runs that the worker's version may run."""
        version = version_of(command.worker_instance)
        return look(command) if version is None else self._claim(look, command, version)

    async def _claim(self, look: Look, command: LeaseClaim, version: str) -> LeasesClaimed:
        asking = self._claim_ids.ask(command)
        until = time.monotonic() + command.wait_ms / 1_000
        passes, former = 0, None
        while True:
            leaves = (await self._fleet(command.namespace, version)).leaves
            left_s = max(0.0, until - time.monotonic())
            # The other version may be gone soon, and nothing wakes this claim then.
            is_last = not leaves or left_s <= FRESH_S
            wait_ms = int((left_s if is_last else FRESH_S) * 1_000)
            capabilities = (*command.capabilities, *leaves)
            leases = (await look(replace(command, capabilities=capabilities, wait_ms=wait_ms))).leases
            kept = await self._sort_out(asking, leases, version) if leases else ()
            passes += 1
            if kept or (is_last and not leases) or (left_s == 0 and passes >= PASSES_MAX):
                return LeasesClaimed(leases=kept)
            if leases and leases[0].lease_id == former:
                await asyncio.sleep(AGAIN_AFTER_S)
            former = leases[0].lease_id if leases else None

    async def _sort_out(self, asking: Asking, leases: Sequence[Lease], version: str) -> tuple[Lease, ...]:
        """Return the leases that stay with the claim. If the caller goes away meanwhile, they are released."""
        known = self._fleets.get((leases[0].namespace, version))
        if (
            known is not None
            and known.is_fresh
            and version not in known.fleet.retired
            and all(rules.is_new(lease) and not rules.undone_run(lease) for lease in leases)
        ):
            return asking.take(replace(lease, version=version) for lease in leases)
        sorting = asyncio.create_task(self._place(leases, version))
        try:
            return asking.take(await asyncio.shield(sorting))
        except asyncio.CancelledError:
            with suppress(FlowFabricError, TimeoutError):
                async with within(HAND_BACK_WITHIN_S):
                    await asking.hand_back(await sorting, self._decided.stores["lease"].release)
            raise

    async def _place(self, leases: Sequence[Lease], version: str) -> Sequence[Lease]:
        """Turn back the leases that belong elsewhere, and return the rest.

        If the store fails meanwhile, a lease is returned without a version, and the worker checks it.
        """
        namespace = leases[0].namespace
        try:
            origins = await asyncio.gather(*(read_origin(self._decided.carry_out, lease) for lease in leases))
            fleet = (await self._fleet(namespace, version)).fleet
            if any(
                rules.needs_reading(fleet, lease, version, origin.owner)
                for lease, origin in zip(leases, origins, strict=True)
            ):
                fleet = (await self._read_fleet(namespace, version, has_others=True)).fleet
        except FlowFabricError:
            return leases

        async def settle(lease: Lease, origin: Origin) -> Lease | None:
            place = rules.place(fleet, lease, version, origin.owner)
            return (
                replace(lease, version=version)
                if place is None
                else await self._move(lease, place, origin.runner)
            )

        return [lease for lease in await asyncio.gather(*map(settle, leases, origins)) if lease is not None]

    async def _move(
        self, lease: Lease, place: rules.Elsewhere, runner: WorkerInstance | None
    ) -> Lease | None:
        """Put a run on its track and take the lease back; return the lease if the store fails to take it."""
        decide, is_moved, is_fence_known = self._decided.decide, False, True
        try:
            found = await decide(lease.execution_id, lambda loaded, _: Decision(reply=loaded.definition))
            moved = rules.on_track(found, place.track)
            is_moved = moved.route == found.route or await self._reroute(moved, lease.lease_id)
            lease = replace(lease, route=moved.route) if is_moved else lease
        except FlowFabricError as error:  # a short delay keeps this claim from taking it again
            is_fence_known = not isinstance(error, OutcomeUnknown)  # the route is a part of it
        fence = lease.fence

        async def turn_back() -> None:
            with suppress_refusal():
                await decide(
                    lease.execution_id,
                    lambda loaded, now_ms: rules.turn_back(
                        loaded, fence, runner, now_ms, is_delayed=not is_moved
                    ),
                    fence=fence,
                )

        try:
            await turn_back()
        except FlowFabricError as error:
            if is_fence_known and not isinstance(error, OutcomeUnknown):
                return lease
            # The fence may be stale, so no worker gets it. If the lease ran out, the run would belong to this version.
            with suppress(FlowFabricError):
                await call_until_answered(turn_back)
        return None

    async def _fleet(self, namespace: Namespace, version: str) -> _FleetState:
        """Return a fresh reading. The claims of many workers share one, unless it fails or takes too long."""
        key = namespace, version
        if (known := self._fleets.get(key)) is not None and known.is_fresh:
            return known
        readings = self._readings.get()
        if (under_way := readings.get(key)) is not None:
            await asyncio.wait((under_way,), timeout=FRESH_S)
            if (known := self._fleets.get(key)) is not None and known.is_fresh:
                return known
        own = readings[key] = asyncio.get_running_loop().create_future()
        try:
            return await self._read_fleet(
                namespace, version, has_others=known is not None and bool(known.leaves)
            )
        finally:
            own.set_result(None)
            readings.pop(key, None)

    async def _read_fleet(self, namespace: Namespace, version: str, *, has_others: bool) -> _FleetState:
        """Read the fleet. The registry is read only during a deploy: from the first run of another version on."""
        fresh_until = time.monotonic() + FRESH_S
        retired = await _read_retired(self._decided, namespace)
        is_needed = has_others or version in retired
        workers = await all_workers(self._decided.stores["worker"].list, namespace) if is_needed else ()
        is_recovering = False
        if not all(worker.alive for worker in workers):
            is_recovering = rules.is_recovering(workers, version, await self._decided.home.now_ms())
        fleet = rules.fleet_of(workers, retired, counts_lapsed=is_recovering)
        if len(self._fleets) >= REMEMBERED_MAX:
            self._fleets.clear()
        state = self._fleets[namespace, version] = _FleetState(
            fleet, rules.leaves(fleet, version), fresh_until
        )
        return state


async def list_versions(decided: Decider, command: VersionList) -> VersionPage:
    """Count live workers, and one page of unfinished runs."""
    page = await decided.stores["execution"].list(
        ExecutionList(namespace=command.namespace, states=LIVE, cursor=command.cursor, limit=command.limit)
    )
    runs = Counter(info.version for info in page.executions)
    leased = OwnershipState.LEASED
    running = Counter(info.version for info in page.executions if info.state_vector.ownership_state is leased)
    registered = await all_workers(decided.stores["worker"].list, command.namespace)
    workers = Counter(version_of(each.worker_instance) for each in registered if rules.takes_runs(each))
    retired = await _read_retired(decided, command.namespace)
    fleet = rules.fleet_of(registered, retired)
    found = (
        VersionInfo(
            version=each,
            workers=workers[each],
            retired=each in retired,
            runs=runs[each],
            running=running[each],
            sole_tasks=rules.sole_tasks(fleet, each),
        )
        for each in sorted(filter(None, {*runs, *workers}))
    )
    return VersionPage(versions=tuple(found), next_cursor=page.next_cursor)


async def retire_version(decided: Decider, command: VersionRetire) -> VersionsRetired:
    """Retire a version, or bring it back."""
    keeper = _keeper(decided, command.namespace)
    await create_hidden(
        decided, keeper, Namespace("flowfabric/versions"), BOOK_LANE, Kind("flowfabric/versions")
    )
    with after_creating():
        retired = await decided.together(
            [keeper], lambda view: rules.retire(view, keeper, command), (rules.RETIRED_KEY,)
        )
    return VersionsRetired(retired=retired)


async def _read_retired(decided: Decider, namespace: Namespace) -> tuple[str, ...]:
    try:
        return await decided.decide(
            _keeper(decided, namespace),
            lambda loaded, _: Decision(reply=rules.read_retired(loaded)),
            wants=(rules.RETIRED_KEY,),
        )
    except ExecutionNotFound:
        return ()


def _keeper(decided: Decider, namespace: Namespace) -> ExecutionId:
    """Name the hidden run that keeps a namespace's retired versions. No namespace has a space in its name."""
    return book_id(book_of(f"versions of {namespace}"), decided.home.partitions)


COMPOSED: Final = {"list_versions": list_versions, "retire_version": retire_version}
