"""Claims that wait in the store, on one server: whoever brings work leases it to them, and nothing falls between."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from flowfabric.backends.clock import ManualClock
from flowfabric.backends.valkey import claim_anywhere, keys
from flowfabric.backends.valkey.backend import ValkeyBackend
from flowfabric.backends.valkey.claim_anywhere import ClaimsAnywhere
from flowfabric.contract.execution import ExecutionCreate, ExecutionDelay, ExecutionReadState
from flowfabric.contract.ids import ExecutionId, Kind, Lane
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.lease import Lease, LeaseHistory
from flowfabric.contract.payloads import Payload
from flowfabric.contract.policies import ExecutionPolicy, TimeoutPolicy
from flowfabric.contract.quota import QuotaCreate
from flowfabric.contract.states import LaneState, PublicState
from flowfabric.engine.timers import run_due
from tests.backends.valkey.wire.servers import Server
from tests.backends.valkey.work import LARGE, asleep, in_partition, item, opened, settled, store_of
from tests.backends.working import (
    claim,
    claim_id,
    complete,
    create,
    create_many,
    gone,
    served,
    until,
    waiting,
)

RID = keys.route_id("default", "default", "k|")


@pytest.fixture
async def pair(single: Server, clock: ManualClock) -> AsyncIterator[list[ValkeyBackend]]:
    """The same store in two processes, so to speak, whose clock stands still."""
    async with opened(single.url, 2, clock=clock) as backends:
        await create(backends[0])
        await claim(backends[0])
        yield backends


def in_line(server: Server) -> int:
    """Count the claims that wait for work of kind `k`."""
    return server.call("ZCARD", keys.line(RID))


def calls(server: Server) -> int:
    """Count the function calls so far."""
    match = re.search(rb"cmdstat_fcall:calls=(\d+)", server.call("INFO", "commandstats"))
    return int(match[1]) if match else 0


async def state(backend: ValkeyBackend, execution_id: ExecutionId) -> PublicState:
    """Read an execution's public state."""
    return (await backend.execution.read_state(ExecutionReadState(execution_id=execution_id))).public_state


async def check(backend: ValkeyBackend) -> None:
    """Check that the store is sound."""
    report = await backend.maintenance.fsck()
    assert not report.findings, report.findings


# What claims get --------------------------------------------------------------------------------------------------


async def test_creating_leases_to_who_waits(single: Server) -> None:
    """A create that somebody waits for is a lease by the same call, and the worker asks nothing more."""
    async with opened(single.url, 2) as (one, other):
        # The first one makes the route and the store's time known.
        await create(one)
        await complete(one, (await claim(one))[0])
        task = waiting(other)
        await asleep(other, count=1)
        await settled(one)
        assert in_line(single) == 1
        before = calls(single)
        execution_id = await create(one)
        (lease,) = await served(task)
        assert calls(single) - before == 1
        assert in_line(single) == 0
        assert (lease.execution_id, lease.lease_epoch, lease.attempt_index) == (execution_id, 1, 0)
        assert await state(one, execution_id) is PublicState.ACTIVE
        await complete(other, lease)
        await check(one)


FORMS: dict[str, dict[str, Any]] = {
    "plain": {},
    "tags": {"tags": {"a.b": "c"}},
    "large input": {"input": LARGE},
    "binary input": {"input": Payload(bytes(range(256)) * 4, "application/octet-stream")},
    "attempt timeout": {"policy": ExecutionPolicy(timeout_policy=TimeoutPolicy(attempt_timeout_ms=5_000))},
    "deadline": {"policy": ExecutionPolicy(timeout_policy=TimeoutPolicy(execution_deadline_ms=5_000))},
    "idempotency key": {"idempotency_key": "once"},
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
async def test_it_gets_what_a_look_would(pair: list[ValkeyBackend], form: dict[str, Any]) -> None:
    """What is leased to a waiting claim is the same lease that a claim gets which looks."""
    one, other = pair
    task = waiting(other)
    await asleep(other, count=1)
    await create(one, **form)
    (given,) = await served(task)
    await complete(other, given)
    if "idempotency_key" in form:
        form = {"idempotency_key": "twice"}
    await create(one, **form)
    (found,) = await claim(other)
    await complete(other, found)
    own = ("execution_id", "lease_id", "attempt_id", "idempotency_key")
    assert {name: getattr(given, name) for name in Lease.__struct_fields__ if name not in own} == {
        name: getattr(found, name) for name in Lease.__struct_fields__ if name not in own
    }
    histories = [
        await one.lease.history(LeaseHistory(execution_id=lease.execution_id)) for lease in (given, found)
    ]
    assert [[event.name for event in history.events] for history in histories] == [
        ["acquired", "released"]
    ] * 2
    await check(one)


@pytest.mark.parametrize("comes", ["work", "another"])
async def test_a_clock_that_jumps_ahead_forgets_nobody(
    pair: list[ValkeyBackend], single: Server, comes: str
) -> None:
    """A claim whose record has run out while it waits hears of new work, also when another joined the line since."""
    one, other = pair
    tasks = [waiting(other)]
    await until(lambda: in_line(single) == 1)
    (record,) = single.call("KEYS", keys.claim("*"))
    single.call("PEXPIRE", record, "0")
    if comes == "another":
        tasks.append(waiting(one))
        await until(lambda: in_line(single) == 2)
    created = {await create(one) for _ in tasks}
    assert {lease.execution_id for lease in await served(*tasks)} == created
    await check(one)


async def test_the_best_go_first(pair: list[ValkeyBackend]) -> None:
    """Of more executions than wait for them, those with the highest priority are leased."""
    one, other = pair
    tasks = [waiting(other, f"w{number}") for number in range(2)]
    await asleep(other, count=2)
    items = [item(execution_id=in_partition(3), priority=priority) for priority in (1, 7, 3, 9, 5)]
    await create_many(one, items)
    assert sorted(lease.priority for lease in await served(*tasks)) == [7, 9]
    assert [lease.priority for lease in await claim(one, max_tasks=9)] == [5, 3, 1]


async def test_everybody_gets_a_share(pair: list[ValkeyBackend]) -> None:
    """Claims that could take everything leave something to others, and none gets more than it asked for."""
    one, other = pair
    tasks = [waiting(other, f"w{most}", max_tasks=most) for most in (1, 2, 16)]
    await asleep(other, count=3)
    await create_many(one, [item(execution_id=in_partition(3)) for _ in range(8)])
    assert sorted([len(leases) for leases in await asyncio.gather(*tasks)]) == [1, 2, 5]
    await check(one)


async def test_whatever_makes_work_leases_it(
    single: Server, pair: list[ValkeyBackend], clock: ManualClock
) -> None:
    """Work that comes by a timer, or from a lane that goes on, goes to waiting claims, too."""
    one, other = pair
    await create(one)
    (lease,) = await claim(one)
    await one.execution.delay(
        ExecutionDelay(
            execution_id=lease.execution_id, fence=lease.fence, delay_until_ms=clock.now_ms() + 1_000
        )
    )
    task = waiting(other)
    await asleep(other, count=1)
    clock.advance(1_000)
    assert await run_due(one) == 1
    assert [each.execution_id for each in await served(task)] == [lease.execution_id]

    await one.lane.set_state(LaneSetState(lane=Lane("default"), state=LaneState.PAUSED))
    created = await create_many(one, [ExecutionCreate(kind=Kind("k"))] * 3)
    tasks = [waiting(other, f"w{number}") for number in range(3)]
    await asleep(other, count=3)
    await one.lane.set_state(LaneSetState(lane=Lane("default"), state=LaneState.ACTIVE))
    assert {each.execution_id for each in await served(*tasks)} == set(created)
    assert in_line(single) == 0


async def test_work_that_comes_too_late_hides_nothing(pair: list[ValkeyBackend], clock: ManualClock) -> None:
    """A waiting claim gets what comes behind large executions whose deadline has passed when they are created."""
    one, other = pair
    # It would look by itself when its time is over.
    task = asyncio.create_task(claim(other, wait_ms=30_000))
    await asleep(other, count=1)
    large = Payload(b"1" * 70_000)
    late = [
        item(execution_id=in_partition(3), priority=1, deadline_at_ms=clock.now_ms(), input=large)
        for _ in range(3)
    ]
    *_, wanted = await create_many(one, [*late, item(execution_id=in_partition(3))])
    assert [lease.execution_id for lease in await served(task)] == [wanted]


async def test_many_wait_for_what_comes_at_once(single: Server) -> None:
    """More claims than one call serves all get something when a lane with work for them goes on."""
    async with opened(single.url, 2) as (one, other):
        for lane_state in (LaneState.ACTIVE, LaneState.PAUSED):
            await one.lane.set_state(LaneSetState(lane=Lane("default"), state=lane_state))
        await create_many(one, [ExecutionCreate(kind=Kind("k"))] * 200)
        tasks = [waiting(other, f"w{number}") for number in range(200)]
        await asleep(other, count=200)
        await one.lane.set_state(LaneSetState(lane=Lane("default"), state=LaneState.ACTIVE))
        assert len({lease.execution_id for lease in await served(*tasks)}) == 200


# Who waits no more ------------------------------------------------------------------------------------------------


async def test_who_stops_waiting_is_passed_over(single: Server, pair: list[ValkeyBackend]) -> None:
    """A claim that was given up, or whose time is over, leaves nothing behind and gets nothing."""
    one, other = pair
    leaving = waiting(other, "l")
    await asleep(other, count=1)
    assert await claim(other, "m", wait_ms=30) == ()
    await gone(leaving)
    await until(lambda: in_line(single) == 0)
    await create(one)
    assert len(await claim(one)) == 1


async def test_who_leaves_while_it_looks_does_not_wait(pair: list[ValkeyBackend]) -> None:
    """A claim that is given up before its first look has ended waits for nothing, and new work goes to others."""
    one, other = pair
    for turns in range(12):
        task = waiting(other)
        for _ in range(turns):
            await asyncio.sleep(0)
        await gone(task)
        await until(lambda: not other._leases._claiming._handing_back)
        execution_id = await create(one)
        assert [lease.execution_id for lease in await claim(one)] == [execution_id]


async def test_what_came_too_late_is_handed_back(pair: list[ValkeyBackend]) -> None:
    """What is leased to a claim in the moment in which it is given up goes to others."""
    one, other = pair
    for turns in range(12):
        task = waiting(other)
        await asleep(other, count=1)
        creating = asyncio.create_task(create(one))
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        (kept,) = await asyncio.gather(task, return_exceptions=True)
        execution_id = await creating
        leases = kept if isinstance(kept, tuple) else await served(waiting(one, "stays"))
        assert [lease.execution_id for lease in leases] == [execution_id]
        await complete(one, leases[0])
    await check(one)


async def test_a_claim_that_is_repeated_gets_the_same(single: Server, pair: list[ValkeyBackend]) -> None:
    """A claim whose caller went away and comes again elsewhere, waits there or gets what was leased meanwhile."""
    one, other = pair
    known = claim_id()
    first = waiting(other, claim_id=known)
    await asleep(other, count=1)
    second = waiting(one, claim_id=known)
    await asleep(one, other, count=2)
    assert in_line(single) == 1
    await create(one)
    (lease,) = await served(second)
    assert not first.done()
    await gone(first)
    assert await claim(other, claim_id=known) == (lease,)


async def test_a_claim_is_repeated_across_versions(single: Server, pair: list[ValkeyBackend]) -> None:
    """A claim that a process of an older version carried out is repeated, although its record says less."""
    one, _ = pair
    await create_many(one, [item(execution_id=in_partition(number)) for number in (3, 5)])
    known = claim_id()
    leases = await claim(one, claim_id=known, max_tasks=2)
    single.call("SET", keys.claim(known), "3 5")
    assert await claim(one, claim_id=known, max_tasks=2) == leases


async def test_what_a_repeated_claim_got_elsewhere_stays(pair: list[ValkeyBackend]) -> None:
    """A caller that is given up late takes nothing from the worker that came again through another process."""
    one, other = pair
    known = claim_id()
    first = waiting(other, claim_id=known)
    await asleep(other, count=1)
    second = waiting(one, claim_id=known)
    await asleep(one, other, count=2)
    await create(one)
    (lease,) = await served(second)
    await gone(first)
    await until(lambda: not other._leases._claiming._handing_back)
    await complete(one, lease)


async def test_nobody_takes_back_what_a_repeated_claim_is_answered_with(pair: list[ValkeyBackend]) -> None:
    """A claim that is given up in one process and made again in another at once gets a lease that stays."""
    one, other = pair
    for turns in range(40):
        await create(one)
        known = claim_id()
        first = waiting(other, claim_id=known)
        for _ in range(turns):
            await asyncio.sleep(0)
        first.cancel()
        (lease,) = await served(waiting(one, claim_id=known))
        await until(lambda: not other._leases._claiming._handing_back)
        await complete(one, lease)


async def test_a_store_that_closes_keeps_nothing(single: Server) -> None:
    """What a process got in its last moment goes to others at once, and its claims wait no more."""
    async with opened(single.url) as (one,):
        await create(one)
        await claim(one)
        for turns in range(8):
            async with opened(single.url) as (other,):
                tasks = [waiting(other, f"w{number}") for number in range(4)]
                await asleep(other, count=4)
                creating = asyncio.create_task(create(one))
                for _ in range(turns):
                    await asyncio.sleep(0)
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
            execution_id = await creating
            kept = [lease for outcome in outcomes if isinstance(outcome, tuple) for lease in outcome]
            leases = kept or await served(waiting(one, "stays"))
            assert [lease.execution_id for lease in leases] == [execution_id]
            assert in_line(single) == 0


# Faults -----------------------------------------------------------------------------------------------------------


async def test_nothing_is_leased_to_the_dead(single: Server, pair: list[ValkeyBackend]) -> None:
    """Claims of a process that nobody can reach are passed over, and do not pile up."""
    one, other = pair
    tasks = [waiting(other, f"w{number}") for number in range(3)]
    await asleep(other, count=3)
    # As if it had been killed: its connections are gone, and it does not come again.
    await store_of(other).client.subscriber().close()
    # What is left: catalog, timers, lost leases and forgotten claims, for everybody, and the other process's channel.
    await until(lambda: len(single.call("PUBSUB", "SHARDCHANNELS", "{w}:ch:*")) == 5)
    execution_id = await create(one)
    assert in_line(single) == 0
    assert [lease.execution_id for lease in await claim(one)] == [execution_id]
    await gone(*tasks)


async def test_a_message_that_was_lost_is_made_up_for(single: Server, pair: list[ValkeyBackend]) -> None:
    """A process whose subscriptions were cut off looks again, and gets what was leased to it meanwhile."""
    one, other = pair
    for _ in range(5):
        tasks = [waiting(other, f"w{number}") for number in range(3)]
        await asleep(other, count=3)
        creating = [asyncio.create_task(create(one)) for _ in range(3)]
        await asyncio.sleep(0)
        single.call("CLIENT", "KILL", "TYPE", "pubsub")
        created = await asyncio.gather(*creating)
        leases = await served(*tasks)
        assert {lease.execution_id for lease in leases} == set(created)
        await asyncio.gather(*(complete(one, lease) for lease in leases))
        await until(lambda: in_line(single) == 0)
    await check(one)


async def test_who_leaves_as_the_connection_breaks_is_passed_over(
    single: Server, pair: list[ValkeyBackend]
) -> None:
    """A claim that is given up just when its process is cut off leaves the line once there is a connection again.

    Work that it is given before that is handed back at once.
    """
    one, other = pair
    for turns in range(12):
        task = waiting(other)
        await asleep(other, count=1)
        task.cancel()
        for _ in range(turns):
            await asyncio.sleep(0)
        single.call("CLIENT", "KILL", "TYPE", "normal")
        await until(lambda: not other._leases._claiming._handing_back)
        await asyncio.gather(task, one.ping(), return_exceptions=True)
        execution_id = await create(one)
        (lease,) = await served(waiting(one))
        assert lease.execution_id == execution_id


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_late_message_is_no_fresh_lease(
    pair: list[ValkeyBackend], clock: ManualClock, monkeypatch: pytest.MonkeyPatch, *, is_lost: bool
) -> None:
    """A process that hears late of a lease renews it first, and does not begin what others may have taken over."""
    one, other = pair
    claims = other._leases._waits
    assert isinstance(claims, ClaimsAnywhere)
    monkeypatch.setattr(claim_anywhere, "LATE_MS", -1e15)
    messages: list[bytes] = []
    # Its event loop is busy with something else when the message comes.
    channel, subscriber = claims._channel.encode(), store_of(other).client.subscriber()
    await subscriber.add(channel, keys.GLOBAL_SLOT, messages.append)
    subscriber.remove(channel, claims._on_leases)
    task = waiting(other, lease_ttl_ms=5_000)
    await asleep(other, count=1)
    execution_id = await create(one)
    await until(lambda: len(messages) == 1)
    clock.advance(5_000 if is_lost else 4_000)
    await run_due(one)
    claims._on_leases(messages.pop())
    (lease,) = await served(task)
    assert (lease.execution_id, lease.lease_epoch) == (execution_id, 2 if is_lost else 1)
    assert lease.lease_expires_at_ms == clock.now_ms() + 5_000
    await complete(other, lease)


async def test_a_route_that_is_new_is_waited_for(pair: list[ValkeyBackend]) -> None:
    """A claim that fits more routes than there were gets work of the new ones, whoever makes them known."""
    one, other = pair
    for number in range(5):
        task = waiting(other)
        await asleep(other, count=1)
        execution_id = await create(one, kind=Kind(f"new-{number}"))
        assert [lease.execution_id for lease in await served(task)] == [execution_id]


async def test_nobody_waits_beside_the_line(single: Server, pair: list[ValkeyBackend]) -> None:
    """A claim that looks while its process hears of a new route, also one that it does not fit, is in line then."""
    one, other = pair
    for turns in range(16):
        creating = asyncio.create_task(create(other, lane=Lane(f"new-{turns}")))
        for _ in range(turns):
            await asyncio.sleep(0)
        task = waiting(other)
        await creating
        await asleep(other, count=1)
        await until(lambda: in_line(single) == 1)
        execution_id = await create(one)
        assert [lease.execution_id for lease in await served(task)] == [execution_id]


async def test_the_renewal_of_a_late_lease_does_not_admit_it(
    pair: list[ValkeyBackend], clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a holder's renewal shows that a task runs."""
    one, other = pair
    monkeypatch.setattr(claim_anywhere, "LATE_MS", -1e15)
    monkeypatch.setattr("flowfabric.backends.composed.lease.check_renewed", check_renewed := AsyncMock())
    await one.quota.create(QuotaCreate(quota_id="namespace", max_running=1))
    await create(one)
    await complete(other, *await claim(other))
    task = waiting(other)
    await asleep(other, count=1)
    await create(one)
    await served(task)
    check_renewed.assert_not_called()
