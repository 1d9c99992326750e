"""How often steps, calls and waits read and write a store that is a server: their price follows from these counts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from flowfabric import App, Context, backends
from flowfabric.backends.clock import ManualClock
from flowfabric.backends.pending_changes import Change
from flowfabric.contract.backend import Backend
from flowfabric.contract.execution import ExecutionComplete
from flowfabric.contract.flow import FlowCall
from flowfabric.contract.lease import Lease, LeaseClaim, LeaseRenew, LeasesClaimed
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import StepDone, StepList, StepsStore
from flowfabric.worker import Worker
from tests.backends.working import claim, create
from tests.conformance.conftest import FEW, NATIVE_STORES, emptied
from tests.conformance.flow.building import member
from tests.conformance.world import START_MS
from tests.worker.rig import Rig

TEN = [str(number) for number in range(10)]


class Counted:
    """A store, with the number of runs in each of its loads and commits."""

    def __init__(self, backend: Backend, monkeypatch: pytest.MonkeyPatch) -> None:
        self.backend = backend
        self._trips: list[tuple[str, int]] = []
        records = backend.ledger._records
        load, commit = records.load, records.commit

        async def counted_load(runs: Sequence[str], *more: Any) -> Any:
            self._trips.append(("load", len(runs)))
            return await load(runs, *more)

        async def counted_commit(changes: Sequence[Change], until_ms: int) -> Any:
            if written := sum(change.after is not None for change in changes):
                self._trips.append(("commit", written))
            return await commit(changes, until_ms)

        monkeypatch.setattr(records, "load", counted_load)
        monkeypatch.setattr(records, "commit", counted_commit)

    def trips(self) -> list[tuple[str, int]]:
        """Return the round trips since the last look."""
        found, self._trips = self._trips, []
        return found


@pytest.fixture(params=NATIVE_STORES)
async def counted(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Counted]:
    """An empty store."""
    backend = await backends.connect(
        emptied(request.param), clock=ManualClock(start_ms=START_MS), partitions=FEW
    )
    yield Counted(backend, monkeypatch)
    await backend.close()


async def _leased(backend: Backend) -> Lease:
    await create(backend)
    (lease,) = await claim(backend)
    return lease


def _held(lease: Lease) -> dict[str, Any]:
    return {"execution_id": lease.execution_id, "fence": lease.fence}


async def test_a_call_of_ten_takes_three_commits(counted: Counted) -> None:
    """One starts the tasks, one ends all that end together, and one releases them to retention with their caller."""
    backend = counted.backend
    caller = await _leased(backend)
    members = (*map(member, TEN), member("all", *TEN, is_flow=True))
    call = FlowCall(**_held(caller), name="map", members=members, answer="all")
    counted.trips()
    assert not (await backend.flow.call(call)).has_ended
    assert counted.trips() == [("load", 1), ("load", 13), ("commit", 13)]

    leases = await claim(backend, max_tasks=10)
    counted.trips()
    await asyncio.gather(*(backend.execution.complete(ExecutionComplete(**_held(each))) for each in leases))
    assert counted.trips() == [("load", 13), ("commit", 13)]

    await backend.execution.complete(ExecutionComplete(**_held(caller)))
    assert counted.trips() == [("load", 1), ("load", 1), ("load", 11), ("commit", 13)]
    assert not (await backend.maintenance.fsck()).findings


async def test_the_step_after_reading_the_journal_reads_nothing(counted: Counted) -> None:
    """A run that goes on after a wait reads its journal, and its next step is decided from that."""
    backend = counted.backend
    lease = await _leased(backend)
    for known, name in enumerate("ab"):
        await backend.step.list(StepList(execution_id=lease.execution_id))
        counted.trips()
        await backend.step.store(
            StepsStore(**_held(lease), steps=(StepDone(name=name),), after=known or None)
        )
        assert counted.trips() == [("commit", 1)]


@pytest.mark.parametrize("between", ["renewal", "one step", "earlier steps"])
async def test_a_read_without_the_journal_is_no_empty_journal(counted: Counted, between: str) -> None:
    """Operations that remember a run without the count of its steps do not restart that count."""
    backend = counted.backend
    lease = await _leased(backend)
    await backend.step.store(StepsStore(**_held(lease), steps=(StepDone(name="a"),)))
    if between == "renewal":
        await backend.lease.renew(LeaseRenew(**_held(lease)))
    else:
        part = {"name": "a"} if between == "one step" else {"earlier": 1}
        await backend.step.list(StepList(execution_id=lease.execution_id, **part))
    await backend.step.store(StepsStore(**_held(lease), steps=(StepDone(name="b"),)))
    journal = await backend.step.list(StepList(execution_id=lease.execution_id))
    assert [(step.name, step.number) for step in journal.steps] == [("a", 1), ("b", 2)]


async def test_a_run_goes_on_two_commits_after_its_signal(
    counted: Counted, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The signal is one commit and the claim another; on Postgres each is a flush. The answer's entry comes later."""
    backend, app = counted.backend, App("waits")
    take, commits = backend.lease.claim, 0
    went_on: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def counted_claim(command: LeaseClaim) -> LeasesClaimed:
        nonlocal commits
        claimed = await take(command)
        commits += bool(claimed.leases)
        return claimed

    @app.task
    async def waits(ctx: Context) -> None:
        await ctx.wait_for_signal("go")
        went_on.set_result(commits + sum(kind == "commit" for kind, _ in counted.trips()))

    monkeypatch.setattr(backend.lease, "claim", counted_claim)
    rig = Rig(backend)
    async with Worker(backend, app):
        run = await rig.submit(waits)
        await rig.until_state(run, PublicState.SUSPENDED)
        commits = 0
        counted.trips()
        await rig.answer(run, "go")
        await rig.result(run)
    assert went_on.result() == 2
    assert [each for each in counted.trips() if each[0] == "commit"] == [("commit", 1)]
