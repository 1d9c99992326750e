"""Many who want the same execution, and what may happen between reading it and writing what was decided."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from flowfabric import backends
from flowfabric.backends import shared_ledger
from flowfabric.backends.clock import ManualClock
from flowfabric.backends.deciding import DecisionRequest
from flowfabric.backends.pending_changes import CommitResult, Draft, LoadedRuns
from flowfabric.contract.backend import Backend
from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.errors import LeaseExpired, StepConflict
from flowfabric.contract.execution import ExecutionDescribe, ExecutionRecord, ExecutionSetTags, Loaded
from flowfabric.contract.ids import ExecutionId, mint_uuid
from flowfabric.contract.lease import LeaseAlreadyGone, LeaseExpire, LeaseRevoke
from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import StepDone, StepList, StepsStore
from flowfabric.rules import lease as rules
from flowfabric.rules.decision import Decision
from tests.backends.working import claim, create
from tests.conformance.conftest import FEW, NATIVE_STORES, OTHER_STORES, STORES, emptied
from tests.conformance.world import START_MS
from tests.valkey import session as valkey

PROCESSES, CALLERS = 8, 8


@pytest.fixture(params=STORES)
async def crowd(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[list[Backend]]:
    """A store as eight processes have it open."""
    url, clock = STORES[request.param](tmp_path, FEW), ManualClock(start_ms=START_MS)
    count = 1 if request.param == "sqlite-memory" else PROCESSES
    async with AsyncExitStack() as stack:
        opened: list[Backend] = []
        for _ in range(count):
            opened.append(await backends.connect(url, clock=clock))
            stack.push_async_callback(opened[-1].close)
        yield opened


async def test_nobody_starves(crowd: list[Backend]) -> None:
    """64 callers in eight processes change one execution at the same time: all succeed and no change is lost."""
    execution_id = await create(crowd[0])

    def tag(number: int) -> ExecutionSetTags:
        return ExecutionSetTags(execution_id=execution_id, tags={f"test.t{number}": str(number)})

    numbers = range(PROCESSES * CALLERS)
    await asyncio.gather(*(crowd[each % len(crowd)].execution.set_tags(tag(each)) for each in numbers))
    found = await crowd[0].execution.describe(ExecutionDescribe(execution_id=execution_id))
    assert found.tags == {f"test.t{number}": str(number) for number in numbers}
    assert not (await crowd[0].maintenance.fsck()).findings


async def test_a_turn_goes_on_under_a_lock(crowd: list[Backend], monkeypatch: pytest.MonkeyPatch) -> None:
    """Who is always too late locks the execution, and gets through while the others go on."""
    monkeypatch.setattr(shared_ledger, "LOCKED_AFTER", 0)
    await test_nobody_starves(crowd)


async def test_a_decision_about_several_is_written_whole(crowd: list[Backend]) -> None:
    """A rule that looks at several executions changes all of them or none, whoever else changes them meanwhile."""
    first = await create(crowd[0])
    ids = [first, *[await create(crowd[0], execution_id=_beside(first)) for _ in range(3)]]

    def add(loaded: Loaded, now_ms: int) -> Decision:
        """Count in the priority of each, as many times as the first one was counted."""
        priority = loaded.record.priority + 1

        def counted(each: Loaded) -> ExecutionRecord:
            return replace(each.record, priority=priority, last_mutation_at_ms=now_ms)

        others = {each: Decision(record=counted(found)) for each, found in loaded.others.items()}
        return Decision(reply=len(others), record=counted(loaded), others=others)

    done = await asyncio.gather(
        *(
            backend.ledger.settle(
                DecisionRequest(subject, None, add, tuple(each for each in ids if each != subject))
            )
            for backend in crowd
            for subject in ids[:2]
        )
    )
    assert {decision.reply for decision in done} == {3}
    found = [await crowd[0].execution.describe(ExecutionDescribe(execution_id=each)) for each in ids]
    assert len({each.priority for each in found}) == 1
    assert found[0].priority == len(done)
    assert not (await crowd[0].maintenance.fsck()).findings


def _beside(execution_id: ExecutionId) -> ExecutionId:
    """Mint an id in the partition of another."""
    return ExecutionId(execution_id[:-36] + mint_uuid())


@pytest.mark.parametrize("store", OTHER_STORES)
async def test_decisions_from_memory_keep_up_with_the_time(store: str) -> None:
    """The time spent in deciding counts. Else a rate may date its starts back, and forget them too early."""
    clock = ManualClock(start_ms=START_MS)
    backend = await backends.connect(emptied(store), clock=clock, partitions=FEW)
    lags: list[int] = []

    def slowly(loaded: Loaded, now_ms: int) -> Decision:
        lags.append(clock.now_ms() - now_ms)
        clock.advance(100)
        return Decision(record=replace(loaded.record, last_mutation_at_ms=now_ms))

    try:
        request = DecisionRequest(await create(backend), None, slowly, keeps=(), follows=lambda _: True)
        for _ in range(10):
            await backend.ledger.settle(request)
        assert lags == [0] * 10
    finally:
        await backend.close()


@pytest.mark.parametrize("store", OTHER_STORES)
async def test_a_lease_that_runs_out_before_the_decision_is_written(store: str) -> None:
    """A decision is not written after the instant at which the rule would have said something else."""
    clock = ManualClock(start_ms=START_MS)
    backend = await backends.connect(emptied(store), clock=clock, partitions=FEW)
    try:
        await create(backend)
        (lease,) = await claim(backend)
        command = LeaseRevoke(execution_id=lease.execution_id)
        decided: list[str] = []

        def slowly(loaded: Loaded, now_ms: int) -> Decision:
            decision = rules.revoke(loaded, command, now_ms)
            decided.append(type(decision.reply).__name__)
            if len(decided) == 1:
                clock.advance(lease.lease_ttl_ms)
            return decision

        ledger = backend.ledger
        decision = await ledger.settle(DecisionRequest(lease.execution_id, lease.attempt_id, slowly))
        assert decision.reply == LeaseAlreadyGone(reason="already_expired")
        assert decided == ["LeaseRevokedReply", "LeaseAlreadyGone"]
    finally:
        await backend.close()


@pytest.mark.parametrize("store", OTHER_STORES)
async def test_steps_one_after_the_other_are_written_without_reading(
    store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the first step reads the run, unless somebody else has changed it, and the outcome is the same."""
    url, clock = emptied(store), ManualClock(start_ms=START_MS)
    async with AsyncExitStack() as stack:
        ours, other = [await backends.connect(url, clock=clock, partitions=FEW) for _ in range(2)]
        stack.push_async_callback(ours.close)
        stack.push_async_callback(other.close)
        execution_id = await create(ours)
        (lease,) = await claim(ours)
        records = ours.ledger._records
        load, reads = records.load, []

        async def counted(*wanted: object) -> object:
            reads.append(wanted)
            return await load(*wanted)

        monkeypatch.setattr(records, "load", counted)

        async def keep(name: str, after: int | None, result: bytes = b"1") -> int:
            payload = Payload(result, "application/json")
            step = StepDone(name=name, payload=payload)
            command = StepsStore(execution_id=execution_id, fence=lease.fence, steps=(step,), after=after)
            return (await ours.step.store(command)).steps

        kept = [await keep("a", None)]
        for name in "bcd":
            kept.append(await keep(name, kept[-1]))
        assert (kept, len(reads)) == ([1, 2, 3, 4], 1)
        assert (await keep("d", 3), len(reads)) == (4, 2)  # its reply was lost
        with pytest.raises(StepConflict):
            await keep("d", 3, b"2")
        await other.execution.set_tags(ExecutionSetTags(execution_id=execution_id, tags={"test.by": "other"}))
        assert await keep("e", 4) == 5
        found = await other.step.list(StepList(execution_id=execution_id))
        assert [step.name for step in found.steps] == [*"abcde"]
        described = await other.execution.describe(ExecutionDescribe(execution_id=execution_id))
        assert described.tags == {"test.by": "other"}
        clock.advance(lease.lease_ttl_ms)
        await other.lease.expire(LeaseExpire(execution_id=execution_id))
        with pytest.raises(LeaseExpired):
            await keep("f", 5)
        assert not (await ours.maintenance.fsck()).findings


@pytest.mark.parametrize("outcome", ["raises", "refuses", "writes"])
@pytest.mark.parametrize("store", OTHER_STORES)
async def test_no_rule_ends_on_a_state_that_never_existed(store: str, outcome: str, monkeypatch) -> None:
    """Between two loads, one run is changed or created, and then a second one. No answer rests on the second alone."""
    async with AsyncExitStack() as stack:
        url = emptied(store)
        ours, other = [await backends.connect(url, partitions=FEW) for _ in range(2)]
        stack.push_async_callback(ours.close)
        stack.push_async_callback(other.close)
        own = await create(ours)
        earlier, later = _beside(own), await create(ours, execution_id=_beside(own))
        if outcome != "writes":
            await create(ours, execution_id=earlier)
        load = ours.ledger._records.load

        async def overtaken(*wanted: object) -> object:
            monkeypatch.setattr(ours.ledger._records, "load", load)
            found = await load(*wanted)
            await create(other, execution_id=earlier)
            for each in (earlier, later):
                await other.execution.set_tags(ExecutionSetTags(execution_id=each, tags={"test.t": "1"}))
            return found

        def rule(loaded: Loaded, _: int) -> Decision:
            if later not in loaded.others:
                return Decision(more=(later,))
            if earlier in loaded.others and loaded.others[earlier].record.tags:
                return Decision(reply="whole")
            assert outcome != "raises"
            return (
                Decision(refusal=StepConflict()) if outcome == "refuses" else Decision(record=loaded.record)
            )

        monkeypatch.setattr(ours.ledger._records, "load", overtaken)
        assert (await ours.ledger.settle(DecisionRequest(own, None, rule, (earlier,)))).reply == "whole"


@pytest.mark.parametrize("store", NATIVE_STORES)
async def test_a_version_that_a_failover_has_lost_is_not_given_again(store: str) -> None:
    """Else a process that remembers the lost state would write over the next change."""
    url, clock = emptied(store), ManualClock(start_ms=START_MS)
    backend = await backends.connect(url, clock=clock, partitions=FEW)
    try:
        run, records = await create(backend), backend.ledger._records

        async def write(found: LoadedRuns, data: bytes) -> CommitResult:
            def rule(loaded: Loaded, now_ms: int) -> Decision[None]:
                record = replace(loaded.record, last_mutation_at_ms=now_ms)
                return Decision(record=record, put={(DocumentKind.LOG, "0"): data})

            draft = Draft(found)
            draft.decide(DecisionRequest(run, None, rule))
            return await records.commit(tuple(draft.changes.values()), draft.valid_until_ms)

        first = await records.load([run], (), ())
        if store == "valkey":
            node, key = valkey.shared_node(), records._partitions.of(run).execution(run[-36:])
            before = node.call("DUMP", key)
            lost = (await write(first, b"lost")).version
            node.call("RESTORE", key, 0, before, "REPLACE")
            await write(first, b"kept")  # in the same millisecond
        else:
            clock.advance(1)
            kept = (await write(await records.load([run], (), ()), b"kept")).version
            lost = replace(first.versions[run], revision=kept.revision)  # transaction ids come again
        found = await records.load([run], (), ())
        assert not (await write(replace(found, versions={run: lost}), b"stale")).is_done
        assert (await write(found, b"fresh")).is_done
    finally:
        await backend.close()
