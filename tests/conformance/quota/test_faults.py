"""What goes wrong around limits while a process lives on: replies are lost, partitions are away, work is cancelled."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from flowfabric.backends.composed.limits import admission, admissions, implied, lines
from flowfabric.backends.deciding import DecisionRequest
from flowfabric.contract import limits
from flowfabric.contract.errors import FlowFabricError, OutcomeUnknown, Refused, Unavailable
from flowfabric.contract.execution import Loaded
from flowfabric.contract.limit import KindQuota, Standing, is_book, key_of
from flowfabric.rules.decision import Decision
from tests.conformance.quota.killing import Process
from tests.conformance.world import TTL_MS, World, command, payload, policy

CAP = 2
LIMITED = policy(quota=KindQuota(max_running=CAP), budget_ids=("b",), estimate={"tokens": 30})


def claiming(worker: str = "w", **fields: Any) -> Any:
    """Build a claim."""
    named = {"worker_id": worker, "worker_instance": worker, "lanes": ("default",), "lease_ttl_ms": TTL_MS}
    return command("lease.claim", **{**named, "max_tasks": 9, **fields})


class Meddled(Process):
    """A process to whose calls about a book something happens."""

    def __init__(self, backend: Any, happens: Callable[[], Awaitable[None]]) -> None:
        super().__init__(backend)
        self._happens = happens

    async def reach(self, call: Callable[[Any], Awaitable[Any]], argument: Any) -> Any:
        """Make a call; before one about a book, something happens."""
        if isinstance(argument, DecisionRequest) and is_book(argument.execution_id):
            await self._happens()
        return await call(argument)


async def balanced(world: World) -> None:
    """Check that nobody holds anything."""
    quota = await world.quota.describe(quota_id="kind:k")
    assert (quota.running, quota.holders) == (0, ())


async def test_cancelled_before_the_limit_knows_it(world: World) -> None:
    """What is cancelled between its lease and its admission has a slot until the lease would have ended."""
    await world.budget.create(budget_id="b", hard={"tokens": 60})
    created = [await world.create(policy=LIMITED) for _ in range(4)]

    async def cancel() -> None:
        for each in created[:2]:
            with suppress(Refused):
                await world.execution.cancel(each, source="operator_override")

    process = Meddled(world.backend, cancel)
    await process.lease.claim(claiming())
    await world.advance(TTL_MS)
    leases = await world.claim(max_tasks=9)
    assert {lease.execution_id for lease in leases} == set(created[2:])
    for lease in leases:
        await world.execution.complete(lease)
    await balanced(world)


async def test_claims_at_once_all_know_the_limit_of_their_queue(world: World) -> None:
    """A new process is still reading the limits for its first claim when the others lease."""
    await world.quota.create(quota_id="lane:default", max_running=1)
    for _ in range(4):
        await world.create()
    reading = asyncio.Event()

    async def slow_at_first() -> None:
        if not reading.is_set():
            reading.set()
            await asyncio.wait(claims[1:], timeout=0.1)

    process = Meddled(world.backend, slow_at_first)
    claims = [asyncio.create_task(process.lease.claim(claiming(name, max_tasks=1))) for name in "abcd"]
    assert sum(len(each.leases) for each in await asyncio.gather(*claims)) == 1


@pytest.mark.parametrize("limited", [policy(quota_ids=("shared",)), policy()], ids=["named", "queue"])
async def test_a_task_does_not_wait_for_the_worker_of_another(world: World, limited: Any) -> None:
    """The limit has denied only runs of the first task, whose worker is gone when there is room again."""
    await world.quota.create(quota_id="shared" if limited.quota_ids else "lane:default", max_running=1)
    for kind in ("first", "second"):
        await world.publish(limited, kind)
    for _ in range(2):
        await world.create(kind="first", policy=limited)
    process = Process(world.backend)
    (lease,) = (await process.lease.claim(claiming(kinds=("first",)))).leases
    second = await world.create(kind="second", policy=limited)
    await process.execution.complete(
        command("execution.complete", execution_id=lease.execution_id, fence=lease.fence)
    )
    leases = (await process.lease.claim(claiming("other", kinds=("second",), wait_ms=3_000))).leases
    assert [each.execution_id for each in leases] == [second]


class Deaf(Process):
    """A process that cannot reach one execution."""

    def __init__(self, backend: Any, execution_id: str) -> None:
        super().__init__(backend)
        self._away = execution_id

    async def reach(self, call: Callable[[Any], Awaitable[Any]], argument: Any) -> Any:
        """Make a call, unless it is about that one."""
        if isinstance(argument, DecisionRequest) and argument.execution_id == self._away:
            raise Unavailable("the partition is away")
        return await call(argument)


async def test_called_from_a_line_after_its_end(world: World) -> None:
    """A slot that was kept for somebody who is gone is found and given back, also if nobody could see that then."""
    limited = {"policy": policy(quota=KindQuota(max_running=1, per="who")), "input": payload('{"who": "a"}')}
    first = await world.leased(**limited)
    waits = await world.create(**limited)
    assert await world.claim() == ()  # it waits in line from here on
    process = Deaf(world.backend, waits)
    await world.execution.cancel(waits, source="operator_override")
    await process.execution.complete(command("execution.complete", first))
    await process.decided.admissions.close()
    following = await world.create(**limited)
    for _ in range(3):
        await world.advance(limits.HOLDERS_CHECKED_WITHIN_MS)
    assert (await world.claim_one()).execution_id == following


class Lossy(Process):
    """A process whose n-th call is not answered; it lives on."""

    def __init__(self, backend: Any, at: int, *, is_carried_out: bool) -> None:
        super().__init__(backend)
        self.left = at
        self._is_carried_out = is_carried_out

    async def reach(self, call: Callable[[Any], Awaitable[Any]], argument: Any) -> Any:
        """Make a call, or lose its reply."""
        self.left -= 1
        if self.left != -1:
            return await call(argument)
        if self._is_carried_out:
            await call(argument)
            raise OutcomeUnknown("the reply was lost")
        raise Unavailable("the store was not reached")


async def test_replies_are_lost(world: World) -> None:
    """Whichever call of a process is not answered, it goes on, and everything comes back."""
    at = 0
    lost = True
    await world.budget.create(budget_id="b", hard={"tokens": 100_000})
    while lost:
        lost = False
        for carried in (False, True):
            created = [await world.create(policy=LIMITED) for _ in range(3)]
            process = Lossy(world.backend, at, is_carried_out=carried)
            for _ in range(20):
                with suppress(FlowFabricError):
                    leases = (await process.lease.claim(claiming())).leases
                    assert len(leases) <= CAP
                    for lease in leases:
                        await process.budget.spend(command("budget.spend", lease, usage={"tokens": 20}))
                        await process.execution.complete(command("execution.complete", lease))
                    if not leases:
                        await world.advance(TTL_MS)
                if all([(await world.describe(each)).completed_at_ms is not None for each in created]):
                    break
            else:
                raise AssertionError(f"at {at}: the work is never done")
            await world.advance(TTL_MS)
            await world.advance(limits.HOLDERS_CHECKED_WITHIN_MS)
            await balanced(world)
            assert (await world.budget.describe(budget_id="b")).reserved == {"tokens": 0}
            lost |= process.left < 0
        at += 1
    assert at > 5


@pytest.mark.parametrize("is_carried_out", [False, True])
async def test_lines_outlast_a_lost_call(
    world: World, monkeypatch: pytest.MonkeyPatch, is_carried_out: bool
) -> None:
    """Whichever call fails while a run joins a line and is called from it, it starts long before its delay ends."""
    monkeypatch.setattr(lines, "RETRIED_AFTER_S", 0.0)
    limited: dict[str, Any] = {
        "policy": policy(quota=KindQuota(max_running=1, per="who")),
        "input": payload("{}"),
    }
    for at in count():
        first = await world.leased(**limited)
        waits = await world.create(**limited)
        process = Lossy(world.backend, at, is_carried_out=is_carried_out)
        with suppress(FlowFabricError):
            await process.lease.claim(claiming())
        with suppress(FlowFabricError):
            await process.execution.complete(command("execution.complete", first))
        await process.decided.admissions.close()
        await world.execution.complete(first)
        for _ in range(3):
            if leases := await world.claim():
                break
            await world.advance(TTL_MS)
        assert [lease.execution_id for lease in leases] == [waits], at
        await world.execution.complete(leases[0])
        if process.left >= 0:
            break
    assert at > 5


async def test_a_late_join_keeps_the_newer_delay(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run is rerun and joins its line again, before the repetition of its first join comes."""
    limited = {"policy": policy(quota=KindQuota(max_running=1, per="who")), "input": payload("{}")}
    first, waits = await local.leased(**limited), await local.create(**limited)
    join, late = lines.Lines.join, []

    async def put_off(*arguments: Any) -> None:
        late.append(arguments)

    with monkeypatch.context() as patch:
        patch.setattr(lines.Lines, "join", put_off)
        assert await local.claim() == ()
    await local.advance(1)
    await local.execution.cancel(waits, source="operator_override")
    await local.execution.replay(waits)
    assert await local.claim() == ()
    await join(*late[0])
    await local.execution.complete(first)
    assert (await local.claim_one()).execution_id == waits


@pytest.mark.parametrize("per", [{}, {"per": "who"}], ids=["gate", "line"])
@pytest.mark.parametrize("is_carried_out", [False, True])
async def test_the_question_of_a_budget_outlasts_a_lost_call(
    local: World, per: Any, is_carried_out: bool
) -> None:
    """Whichever call fails, a person is asked: a second time only if the first question was not confirmed."""
    questions = []
    for at in count():
        await local.budget.create(budget_id=f"b{at}", hard={"tokens": 10}, on_hard_limit="ask", **per)
        spending = policy(budget_ids=(f"b{at}",), estimate={"tokens": 20})
        runs = [await local.create(policy=spending, input=payload("{}")) for _ in range(3)]
        process = Lossy(local.backend, at, is_carried_out=is_carried_out)
        with suppress(FlowFabricError):
            await process.lease.claim(claiming())
        await process.decided.admissions.close()
        for _ in range(3):
            assert await local.claim(max_tasks=9) == ()
            await local.advance(TTL_MS)
        questions.append([await local.state(each) for each in runs].count("suspended"))
        for each in runs:
            await local.execution.cancel(each, source="operator_override")
        if process.left >= 0:
            break
    assert set(questions) <= {1, 2} and questions.count(2) <= 1 == questions[-1], questions


async def test_the_book_is_away(world: World) -> None:
    """While the partition that has the limits is away, work without limits goes on, and no other starts."""
    await world.budget.create(budget_id="b", hard={"tokens": 60})
    limited = [await world.create(policy=LIMITED) for _ in range(3)]
    is_away = False

    async def fail() -> None:
        if is_away:
            raise Unavailable("the partition is away")

    process = Meddled(world.backend, fail)
    assert (await process.lease.claim(claiming(lanes=("other",)))).leases == ()
    is_away = True
    free = [await world.create(kind="free") for _ in range(3)]
    found: list[str] = []
    for _ in range(6):
        with suppress(FlowFabricError):
            for lease in (await process.lease.claim(claiming())).leases:
                await process.execution.complete(command("execution.complete", lease))
                found.append(lease.execution_id)
    assert sorted(found) == sorted(free)
    is_away = False
    leases = (await process.lease.claim(claiming())).leases
    assert len(leases) == CAP and {lease.execution_id for lease in leases} < set(limited)


@pytest.mark.parametrize("count", [0, 1, 3, 8])
async def test_no_lease_is_left_while_the_store_refuses_calls(local: World, monkeypatch, count: int) -> None:
    """The book fails, then putting the run back. An answer with the other run would end the claim's repetitions."""
    monkeypatch.setattr("flowfabric.backends.composed.limits.implied.FRESH_FOR_S", 600)
    await local.budget.create(budget_id="b", hard={"tokens": 60})
    limited, free = await local.create(policy=LIMITED), await local.create(kind="free")
    refusals = 0

    class Failing(Process):
        async def reach(self, call: Any, argument: Any) -> Any:
            nonlocal refusals
            if refusals and isinstance(argument, DecisionRequest):
                refusals -= 1
                raise Unavailable("no connection")
            return await call(argument)

    process = Failing(local.backend)
    await process.lease.claim(claiming(lanes=("other",)))
    refusals, claim, answer = 1 + count, claiming(claim_id=str(uuid.uuid4())), None
    while answer is None:
        with suppress(Unavailable):
            answer = await process.lease.claim(claim)
    held = {each.execution_id for each in answer.leases}
    assert free in held
    assert await local.state(limited) == ("active" if limited in held else "waiting")


async def test_the_book_is_away_when_a_grant_is_used(local: World) -> None:
    """The grant is gone by then, so the answer does not say that nothing has happened."""
    await local.budget.create(budget_id="b", hard={"tokens": 60})
    execution_id = await local.create(policy=LIMITED)
    await local.grant(execution_id, "w")

    async def fail() -> None:
        raise Unavailable("the partition is away")

    use = command("lease.claim_granted", execution_id, worker_id="w", worker_instance="w")
    with pytest.raises(OutcomeUnknown, match="the grant was used"):
        await Meddled(local.backend, fail).lease.claim_granted(use)


@pytest.mark.parametrize("is_book_away", [False, True])
async def test_a_failed_claim_is_answered_after_its_last_write(local: World, is_book_away: bool) -> None:
    """Else its repetition gets a lease that is about to be turned back."""
    await local.budget.create(budget_id="b", hard={"tokens": 10})
    runs = [await local.create(policy=LIMITED) for _ in range(2)]
    written = []

    class Uneven(Process):
        async def reach(self, call: Callable[[Any], Awaitable[Any]], argument: Any) -> Any:
            run = getattr(argument, "execution_id", "")
            if run == runs[0] or (is_book_away and is_book(run) and has_runs):
                raise Unavailable("the partition is away")
            reply = await call(argument)
            written.append(run)
            return reply

    has_runs = False
    process = Uneven(local.backend)
    await process.lease.claim(claiming(lanes=("other",)))
    has_runs = True
    with pytest.raises(Unavailable):
        await process.lease.claim(claiming())
    assert runs[1] in written


class Apart(Process):
    """A process that finds the clock of the book's partition apart from that of others."""

    def __init__(self, backend: Any, ahead_ms: int) -> None:
        super().__init__(backend)
        self._ahead_ms = ahead_ms

    async def reach(self, call: Callable[[Any], Awaitable[Any]], argument: Any) -> Any:
        """Make a call; those about the book hear another time."""
        if isinstance(argument, DecisionRequest) and is_book(argument.execution_id):
            decide = argument.decide

            def then(loaded: Loaded, now_ms: int) -> Decision[Any]:
                return decide(loaded, now_ms + self._ahead_ms)

            argument = replace(argument, decide=then)
        return await call(argument)


@pytest.mark.parametrize("ahead_ms", [-60_000, 60_000])
async def test_clocks_apart(world: World, ahead_ms: int) -> None:
    """Nobody loses a slot while its lease lasts, and whoever looks after it does so again only after a while."""
    process = Apart(world.backend, ahead_ms)
    for _ in range(4):
        await world.create(policy=policy(quota=KindQuota(max_running=CAP)))
    leases = (await process.lease.claim(claiming())).leases
    assert len(leases) == CAP
    book = process.decided.admissions.of("default").book
    await book.check()
    holders = await book.decide(lambda found: found.holders())
    assert len(holders) == CAP
    assert all(holder.check_at_ms > world.now_ms + ahead_ms for holder in holders)
    assert (await process.lease.claim(claiming())).leases == ()
    for lease in leases:
        await process.execution.complete(command("execution.complete", lease))
    assert len((await process.lease.claim(claiming())).leases) == CAP


async def test_the_book_does_not_answer(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Claims of work without limits wait but a moment for a partition that hangs, and not each time."""
    monkeypatch.setattr(implied, "READ_WITHIN_S", 0.01)
    hangs = asyncio.Event()
    asked = 0

    async def hang() -> None:
        nonlocal asked
        if hangs.is_set():
            asked += 1
            await asyncio.Event().wait()

    process = Meddled(world.backend, hang)
    await process.lease.claim(claiming())
    hangs.set()
    process.decided.admissions.of("default").implied.expire()
    for _ in range(3):
        execution_id = await world.create()
        (lease,) = (await process.lease.claim(claiming())).leases
        assert lease.execution_id == execution_id
    assert asked == 1


async def test_what_a_process_has_forgotten(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that forgets what it knows of limits, and of those it let in, keeps to them and gives slots back."""
    monkeypatch.setattr(admissions, "BOOKS_MAX", 1)
    monkeypatch.setattr(admission, "ADMITTED_MAX", 1)
    process = Process(world.backend)
    for namespace in ("a", "b"):
        await world.quota.create(quota_id="namespace", namespace=namespace, max_running=CAP)
        for _ in range(2 * CAP):
            await world.create(namespace=namespace, policy=policy(quota=KindQuota(max_running=CAP)))
    for _ in range(2):
        leases = [
            lease
            for namespace in ("a", "b")
            for lease in (await process.lease.claim(claiming(namespace=namespace))).leases
        ]
        assert len(leases) == 2 * CAP
        for lease in leases:
            await process.execution.complete(command("execution.complete", lease))
    for namespace in ("a", "b"):
        assert [each.running for each in (await world.quota.list(namespace=namespace)).quotas] == [0, 0]


async def test_fsck_finds_what_does_not_add_up(world: World) -> None:
    """Slots without holders, reservations and usage that nobody has, and whatever is above its limit, are found."""
    await world.budget.create(budget_id="b", hard={"tokens": 60})
    lease = await world.leased(policy=LIMITED)
    await world.budget.spend(lease, usage={"tokens": 10})
    shared = Process(world.backend).decided.admissions.of("default").book
    quota, budget = key_of("quota", "kind:k"), key_of("budget", "b")

    async def fault(key: str, **changes: Any) -> set[str]:
        """Spoil a standing, look what is found, and mend it."""
        before: Standing = await shared.decide(lambda book: book.standing(key))
        await shared.decide(lambda book: book.stand(key, replace(before, **changes)))
        findings = (await world.backend.maintenance.fsck()).findings
        await shared.decide(lambda book: book.stand(key, before))
        return {finding.message for finding in findings}

    assert await fault(quota, running=3) == {
        "3 slots are in use, 1 have one",
        "running is at 3, above the limit of 2",
    }
    assert "{'tokens': 1} is kept back, those who run have {'tokens': 20}" in await fault(
        budget, reserved={"tokens": 1}
    )
    assert await fault(budget, used={"tokens": 50}) == {
        "{'tokens': 50} is used, the ledger has {'tokens': 10}",
    }
    await world.budget.change(budget_id="b", hard={"tokens": 5})
    assert not (await world.backend.maintenance.fsck()).findings
    await world.execution.complete(lease)


async def test_a_paused_lane(world: World) -> None:
    """A slot that is free while the lane is paused is taken when it goes on."""
    first, second = [await world.create(policy=policy(quota=KindQuota(max_running=1))) for _ in range(2)]
    lease = await world.claim_one()
    assert await world.claim() == ()
    await world.lane.set_state(lane="default", state="paused")
    await world.execution.complete(lease)
    assert await world.claim() == ()
    await world.lane.set_state(lane="default", state="active")
    assert {lease.execution_id, (await world.claim_one()).execution_id} == {first, second}


async def test_a_retry_after_a_breach(world: World) -> None:
    """An attempt that was refused more to spend is tried again when there is room, and then what it spends counts."""
    await world.budget.create(budget_id="b", hard={"tokens": 50})
    lease = await world.leased(policy=LIMITED)
    other = await world.leased(policy=policy(budget_ids=("b",), estimate={"tokens": 20}), kind="other")
    assert (await world.budget.reserve(lease, amounts={"tokens": 11})).budget_id == "b"
    await world.execution.delay(lease, delay_until_ms=world.now_ms + 1_000)
    await world.advance(1_000)
    await world.execution.complete(other)
    again = await world.claim_one()
    assert again.execution_id == lease.execution_id
    await world.budget.spend(again, usage={"tokens": 31})
    await world.execution.complete(again)
    found = await world.budget.describe(budget_id="b")
    assert (found.used, found.reserved, found.breach_count) == ({"tokens": 31}, {"tokens": 0}, 1)
