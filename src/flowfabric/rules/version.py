"""Rules of versions: a run stays with the version that ran it last, while a live worker of that version takes it.

`place` decides about each lease. Tracks only keep claims from leasing runs that `place` would turn back, so a run
on the wrong track, or on none, is still decided correctly. What must stay true: a claim leaves a run only to a live
worker whose own claims take it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from flowfabric.contract import gates, limits, tracks
from flowfabric.contract.documents import DocumentKey, DocumentKind
from flowfabric.contract.execution import ExecutionDefinition
from flowfabric.contract.ids import ExecutionId, WorkerInstance
from flowfabric.contract.lease import BY_LIMIT, CALLER_GONE, Lease, LeaseEvent
from flowfabric.contract.payloads import Fence
from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.contract.states import AttemptType, LeaseEventName
from flowfabric.contract.tracks import Intake
from flowfabric.contract.versions import OTHER_CODE, OTHER_INPUT, TURNED_BACK, VersionRetire, version_of
from flowfabric.contract.worker import WorkerInfo
from flowfabric.rules import undo_claim
from flowfabric.rules.carrying import hide
from flowfabric.rules.decision import Decision, Loaded
from flowfabric.rules.view import View

RECOVERY_MS: Final = 10_000
"""After an outage, live workers register again within this time."""
RETIRED_KEY: Final[DocumentKey] = (DocumentKind.NAMED, "retired")
_RETIRED: Final = msgspec.msgpack.Decoder(tuple[str, ...])
_BEFORE_TRACK: Final = ",,"
"""Precedes the track's number in a route. No list of capabilities has an empty one."""


class Fleet(NamedTuple):
    """The live workers of a namespace, by version; None stands for workers without one."""

    serving: frozenset[tuple[str | None, Intake]] = frozenset()
    retired: tuple[str, ...] = ()

    @property
    def versions(self) -> list[str]:
        """The live versions. The position of each is the number of its track."""
        return sorted({version for version, _ in self.serving if version is not None})

    def takers(self, lease: Lease) -> set[str | None]:
        """Return the versions that have a live worker for a run."""
        routing = lease.policy.routing_requirements
        required = routing.required_capabilities if routing is not None else ()
        return {version for version, served in self.serving if served.has(lease.lane, lease.kind, required)}


class Elsewhere(NamedTuple):
    """The place of a run that its claimer must not run."""

    track: int | None
    """None: among the new runs."""


def takes_runs(worker: WorkerInfo) -> bool:
    """Say whether a worker still claims."""
    return worker.alive and not worker.draining


def is_recovering(workers: Sequence[WorkerInfo], claimer: str, now_ms: int) -> bool:
    """Say whether the store may just have had an outage: no worker has been alive for long, and the claimer is known.

    A lapsed heartbeat proves nothing then. A worker with a longer `liveness_ttl` than the claimer's does not count: it
    outlasts outages in which others lapse.
    """
    own_ms = [each.liveness_ttl_ms for each in workers if version_of(each.worker_instance) == claimer]
    longest_ms = max(own_ms, default=0)
    alive = (each for each in workers if each.alive and each.liveness_ttl_ms <= longest_ms)
    return bool(own_ms) and all(now_ms - each.registered_at_ms < RECOVERY_MS for each in alive)


def sole_tasks(fleet: Fleet, version: str) -> tuple[str, ...]:
    """Name the tasks of a version that no unretired worker of another version takes in the same queue; `*` is any."""
    others = [served for each, served in fleet.serving if each != version and each not in fleet.retired]
    found = {
        kind
        for each, served in fleet.serving
        if each == version
        for lane in served.lanes
        for kind in served.kinds or ("*",)
        if not any(other.has(lane, kind, ()) for other in others)
    }
    return tuple(sorted(found))


def fleet_of(
    workers: Iterable[WorkerInfo], retired: tuple[str, ...] = (), *, counts_lapsed: bool = False
) -> Fleet:
    """Group the registry by version."""
    serving = frozenset(
        (version_of(worker.worker_instance), Intake(worker.lanes, worker.kinds, worker.capabilities))
        for worker in workers
        if takes_runs(worker) or (counts_lapsed and not worker.draining)
    )
    return Fleet(serving, retired)


def is_new(lease: Lease) -> bool:
    """Say whether a lease begins its run, or a rerun of it."""
    return lease.attempt_type in (AttemptType.INITIAL, AttemptType.REPLAY) and not lease.resumed


def undone_run(lease: Lease) -> ExecutionId | None:
    """Return the run that a run undoes. It replays that run's code, so it begins with that run's version."""
    origin = lease.tags.get(UNDOES_TAG, "")
    return ExecutionId(origin) if origin else None


def last_runner(events: Sequence[LeaseEvent], lease: Lease) -> WorkerInstance | None:
    """Return the worker that ran the run before this lease. A worker that only handed it back does not count."""
    unused = {
        event.lease_epoch
        for event in events
        if event.actor in (OTHER_CODE, OTHER_INPUT, BY_LIMIT) or event.reason in (CALLER_GONE, BY_LIMIT)
    }
    for event in reversed(events):
        if event.name is LeaseEventName.REPLAY_INITIATED:
            return None
        if (
            event.worker_instance
            and event.lease_epoch < lease.lease_epoch
            and event.lease_epoch not in unused
        ):
            return event.worker_instance
    return None


def needs_reading(fleet: Fleet, lease: Lease, claimer: str, owner: str | None) -> bool:
    """Say whether the fleet has to be read again before a lease is placed.

    Only a reading from after the lease proves that a version is gone. A run from a track means that tracks have new
    numbers: two processes with different readings would move it back and forth.
    """
    is_other = owner not in (None, claimer)
    return is_other and (owner not in fleet.takers(lease) or _BEFORE_TRACK in lease.route)


def place(fleet: Fleet, lease: Lease, claimer: str, owner: str | None) -> Elsewhere | None:
    """Return where a run of the version `owner` waits instead; None: the claimer's version runs it."""
    if owner == claimer:
        return None
    takers = fleet.takers(lease)
    if owner is not None and owner in takers:
        return Elsewhere(fleet.versions.index(owner))
    if claimer in fleet.retired and takers.difference(fleet.retired):
        return Elsewhere(None)
    return None


def leaves(fleet: Fleet, claimer: str) -> tuple[str, ...]:
    """Return the notes of a version's claims: they leave other versions' tracks, if retired all but their own."""
    versions = fleet.versions
    own = versions.index(claimer) if claimer in versions else None
    notes: set[str] = set()
    for version, served in fleet.serving:
        if version is not None and version != claimer:
            notes.add(tracks.leaving(served, versions.index(version)))
        if claimer in fleet.retired and version not in fleet.retired:
            notes.add(tracks.leaving(served, own, is_spared=True))
    return (tracks.LEAVES, *sorted(notes)) if notes else ()


def on_track(definition: ExecutionDefinition, track: int | None) -> ExecutionDefinition:
    """Return a definition whose route is a track of its first route; with None, the first route itself."""
    route = definition.route.partition(_BEFORE_TRACK)[0]
    required = [each for each in definition.required_capabilities if not each.startswith(tracks.TRACK)]
    if track is not None:
        # `gates.fits` reads the gates from any capability of this form, so both name them.
        required.append("+".join((f"{tracks.TRACK}{track}", *gates.gates_of(route))))
        route = f"{route}{_BEFORE_TRACK}{track}"
    return replace(definition, route=route, required_capabilities=tuple(sorted(required)))


def turn_back(
    loaded: Loaded, fence: Fence, runner: WorkerInstance | None, now_ms: int, *, is_delayed: bool
) -> Decision[Any]:
    """Take back a lease that no worker has seen. The run keeps its place, and its attempt names `runner` again."""
    until_ms = now_ms + limits.VERSION_AGAIN_MS if is_delayed else None
    decision = undo_claim.turn_back(loaded, replace(fence, route=None), now_ms, until_ms)
    record = decision.record
    if record is None:
        return decision
    if record.attempt is not None and runner is not None:
        record = replace(record, attempt=replace(record.attempt, worker_instance=runner))
    events = tuple(replace(event, reason=TURNED_BACK, actor=OTHER_CODE) for event in decision.events)
    return replace(decision, record=replace(record, blocking_detail=""), events=events)


def read_retired(loaded: Loaded) -> tuple[str, ...]:
    """Read the retired versions from the hidden run that keeps them."""
    document = loaded.documents.get(RETIRED_KEY)
    return _RETIRED.decode(document) if document else ()


def retire(view: View, keeper: ExecutionId, command: VersionRetire) -> tuple[str, ...]:
    """Add a version to the retired ones, or remove it; return them all."""
    subject = view.the(keeper)
    retired = read_retired(subject.loaded)
    if not command.retired:
        retired = tuple(each for each in retired if each != command.version)
    elif command.version not in retired:
        retired = (*retired, command.version)[-limits.VERSIONS_RETIRED_MAX :]
    subject.store(RETIRED_KEY, msgspec.msgpack.encode(retired))
    hide(view, subject)
    return retired
