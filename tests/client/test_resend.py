"""What the HTTP client does when requests and replies are lost between it and a real server."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import ExitStack
from typing import Any

import msgspec
import pytest

from flowfabric.client import resend, transport
from flowfabric.client.errors import ResultTimeout, SubmitManyFailed
from flowfabric.client.facade import Client
from flowfabric.client.http import HttpStores
from flowfabric.contract.budget import BudgetReportUsage
from flowfabric.contract.errors import (
    BudgetNotFound,
    LaneNotAccepting,
    OutcomeUnknown,
    Refused,
    StaleLease,
    Unavailable,
)
from flowfabric.contract.execution import (
    ExecutionComplete,
    ExecutionCreate,
    ExecutionCreated,
    ExecutionCreateMany,
    ExecutionDescribe,
    ExecutionDuplicate,
    ExecutionReadResult,
    ExecutionReplay,
    ResultCompleted,
)
from flowfabric.contract.ids import ExecutionId, Kind, Lane, LeaseId, WorkerId, WorkerInstance, mint_uuid
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.lease import (
    LeaseClaim,
    LeaseRenew,
    LeaseRevoke,
)
from flowfabric.contract.operations import OPERATIONS, Repeatable
from flowfabric.contract.payloads import Fence
from flowfabric.contract.signal import SignalDeliver
from flowfabric.contract.states import LaneState
from flowfabric.contract.transient import may_have_happened
from tests.client.conftest import Served
from tests.client.cutting import Cut, CuttingProxy, cutting, hurry
from tests.client.working import claim_one, complete, write

Connect = Callable[..., HttpStores]
SOMEBODYS = ExecutionId("{fp:1}:00000000-0000-4000-8000-000000000000")
CREATE = ExecutionCreate(kind=Kind("count"))


@pytest.fixture
async def proxy(served: Served) -> AsyncGenerator[CuttingProxy]:
    """A proxy in front of the server."""
    async with cutting(served.port) as running:
        yield running


@pytest.fixture
async def connect(proxy: CuttingProxy) -> AsyncGenerator[Connect]:
    """Make clients through the proxy."""
    made: list[HttpStores] = []

    def make(**options: float) -> HttpStores:
        stores = HttpStores(proxy.url, **options)  # pyright: ignore[reportArgumentType]
        made.append(stores)
        return stores

    yield make
    for stores in made:
        await stores.close()


async def count(stores: HttpStores) -> int:
    """Count the executions there are."""
    return len([info async for info in Client(stores).list()])


@pytest.mark.parametrize("cut", [Cut.REQUEST, Cut.REPLY, Cut.MIDDLE])
async def test_a_create_whose_reply_is_lost_creates_once(
    proxy: CuttingProxy, connect: Connect, cut: Cut
) -> None:
    """The client mints the id, so a create without one is sent again and there is one execution."""
    stores = connect()
    proxy.cut("POST /v1/executions", cut)
    reply = await stores.execution.create(CREATE)
    assert isinstance(reply, ExecutionCreated if cut is Cut.REQUEST else ExecutionDuplicate)
    assert proxy.count("POST /v1/executions") == 2
    assert await count(stores) == 1


async def test_usage_whose_reply_is_lost_counts_once(proxy: CuttingProxy, connect: Connect) -> None:
    budgets = Client(connect()).budgets
    await budgets.set("b", {"tokens": 10})
    proxy.cut("POST /v1/budgets/b/usage", Cut.REPLY)
    assert await budgets.report("b", {"tokens": 3})
    assert proxy.count("POST /v1/budgets/b/usage") == 2
    assert (await budgets.describe("b")).used == {"tokens": 3}


def test_no_command_is_sent_again_without_its_key() -> None:
    """An operation that a key makes repeatable gets one, or is sent once."""
    for operation in OPERATIONS.values():
        fields = msgspec.structs.fields(operation.command)
        keys = {"report_id", "idempotency_key"}.intersection(field.name for field in fields)
        if operation.repeatable is Repeatable.ID and keys:
            command = resend.with_ids(
                operation.command(**{each.name: None for each in fields if each.required})
            )
            assert resend.is_repeatable(operation, command) == bool(getattr(command, *keys)), operation.name


async def test_a_submit_sent_twice_is_no_duplicate_to_its_caller(
    proxy: CuttingProxy, connect: Connect
) -> None:
    """A run whose submit was re-sent by the client itself is not marked as a duplicate."""
    proxy.cut("POST /v1/executions", Cut.REPLY)
    assert not (await Client(connect()).submit("count")).duplicate


async def test_a_batch_whose_reply_is_lost_is_created_once(proxy: CuttingProxy, connect: Connect) -> None:
    """Every item of a re-sent batch exists once."""
    stores = connect()
    proxy.cut("POST /v1/executions/batch", Cut.REPLY, times=2)
    reply = await stores.execution.create_many(ExecutionCreateMany(executions=(CREATE, CREATE, CREATE)))
    assert all(isinstance(result, ExecutionDuplicate) for result in reply.results)
    assert await count(stores) == 3


async def test_work_under_a_fence_is_re_sent(proxy: CuttingProxy, connect: Connect) -> None:
    """Frames and completions whose replies are lost are written once."""
    stores = connect()
    await stores.execution.create(CREATE)
    lease = await claim_one(stores)
    proxy.cut("/stream", Cut.REPLY)
    proxy.cut("/complete", Cut.REPLY, times=2)
    await write(stores, lease, 1, 2)
    await complete(stores, lease, "done")
    run = Client(stores).run(lease.execution_id)
    assert [frame.value async for frame in run.stream(follow=False)] == [1, 2]
    assert await run.result() == "done"
    assert proxy.count("/complete") == 3


async def test_what_is_not_repeatable_is_sent_once(proxy: CuttingProxy, connect: Connect) -> None:
    """A rerun whose reply is lost has an unknown outcome, which is said and not made worse.

    Acceptance: client-never-resends-what-is-not-repeatable
    """
    stores = connect()
    await stores.execution.create(CREATE)
    lease = await claim_one(stores)
    await complete(stores, lease)
    proxy.cut("/replay", Cut.REPLY)
    with pytest.raises(OutcomeUnknown, match="may or may not have happened"):
        await stores.execution.replay(ExecutionReplay(execution_id=lease.execution_id))
    assert proxy.count("/replay") == 1
    snapshot = await stores.execution.describe(ExecutionDescribe(execution_id=lease.execution_id))
    assert snapshot.replay_count == 1


async def test_signals_with_a_key_are_sent_again(proxy: CuttingProxy, connect: Connect) -> None:
    """A repeated signal changes nothing when its key says that it is the same one."""
    stores = connect()
    proxy.cut("/v1/signals", Cut.REPLY)
    with pytest.raises(Refused):
        await stores.signal.deliver(SignalDeliver(waitpoint_token="ffw1.x", idempotency_key="k"))
    assert proxy.count("/v1/signals") == 2
    proxy.cut("/v1/signals", Cut.REPLY)
    with pytest.raises(OutcomeUnknown):
        await stores.signal.deliver(SignalDeliver(waitpoint_token="ffw1.x"))
    assert proxy.count("/v1/signals") == 3


async def test_a_lost_revocation_takes_nothing_from_the_next_holder(
    served: Served, proxy: CuttingProxy, connect: Connect
) -> None:
    """What was revoked is somebody else's at once: a revocation whose reply is lost is not sent again."""
    stores = connect()
    await stores.execution.create(CREATE)
    lease = await claim_one(served.backend)
    following = asyncio.create_task(
        served.backend.lease.claim(
            LeaseClaim(
                worker_id=WorkerId("w"),
                worker_instance=WorkerInstance("w-2"),
                lanes=(Lane("default"),),
                wait_ms=30_000,
            )
        )
    )
    proxy.cut("/revoke-lease", Cut.REPLY)
    with pytest.raises(OutcomeUnknown):
        await stores.lease.revoke(LeaseRevoke(execution_id=lease.execution_id))
    (taken,) = (await following).leases
    await stores.lease.renew(LeaseRenew(execution_id=taken.execution_id, fence=taken.fence))


async def test_a_silent_server_is_asked_again(proxy: CuttingProxy, connect: Connect) -> None:
    """A reply that does not come within the attempt's timeout is asked for again on another connection."""
    stores = connect(attempt_timeout_s=0.3)
    await stores.capabilities()
    proxy.cut("POST /v1/executions", Cut.SILENCE)
    assert isinstance(await stores.execution.create(CREATE), ExecutionDuplicate)


async def test_a_silent_server_is_asked_again_by_who_cleans_up(proxy: CuttingProxy, connect: Connect) -> None:
    """A task that is cancelled, and cancels its run in turn, repeats that like any other call."""
    client = Client(connect(attempt_timeout_s=0.3))
    run = await client.submit("count")

    async def wait() -> None:
        try:
            await run.result()
        finally:
            await run.cancel("nobody waits")

    waiting = asyncio.create_task(wait())
    await proxy.arrival("/result")
    proxy.cut("/cancel", Cut.SILENCE)
    waiting.cancel()
    await asyncio.wait({waiting})
    assert proxy.count("/cancel") == 2
    assert waiting.cancelled()


async def test_the_deadline_ends_trying(proxy: CuttingProxy, connect: Connect) -> None:
    """When every reply is lost until the deadline, the outcome is unknown; of a read it is merely unavailable."""
    stores = connect()
    created = await stores.execution.create(CREATE)
    hurry(stores, 0.6)
    proxy.cut("POST /v1/executions", Cut.REPLY, times=1_000)
    proxy.cut("/describe", Cut.REPLY, times=1_000)
    with pytest.raises(OutcomeUnknown):
        await stores.execution.create(CREATE)
    assert proxy.count("POST /v1/executions") > 2
    with pytest.raises(Unavailable) as caught:
        await stores.execution.describe(ExecutionDescribe(execution_id=created.execution_id))
    assert not isinstance(caught.value, OutcomeUnknown)


async def test_a_submit_of_unknown_outcome_can_be_repeated(proxy: CuttingProxy, connect: Connect) -> None:
    """Who gets no answer at all is told the id that the run has if there is one, and submits under it again."""
    client = Client(connect())
    await client.stores.capabilities()
    hurry(client.stores, 0.6)
    proxy.cut("POST /v1/executions", Cut.REPLY, times=1_000)
    with pytest.raises(OutcomeUnknown) as caught:
        await client.submit("count")
    proxy.heal()
    client = Client(connect())
    again = await client.submit("count", execution_id=str(caught.value.details["execution_id"]))
    assert again.duplicate
    assert [info.execution_id async for info in client.list()] == [again.id]


@pytest.mark.parametrize(
    ("cut", "keys", "says"),
    [
        (Cut.BUSY, None, "The 2 items before were answered; the 4 from item 2 on were not submitted"),
        (
            Cut.REPLY,
            None,
            "the 2 from item 2 on may have been submitted, later ones were not. So that nothing",
        ),
        (Cut.REPLY, list("abcdef"), "with the same keys nothing is there twice"),
    ],
)
async def test_what_was_left_of_a_batch_can_be_repeated(
    proxy: CuttingProxy, connect: Connect, cut: Cut, keys: list[str] | None, says: str
) -> None:
    """A server that is gone midway is one error. Doing what it says submits every item once."""
    client = Client(connect())
    batch = [{"n": n} for n in range(6)]

    def begin_to_cut(done: int, _: int) -> None:
        if done == 2:
            hurry(client.stores, 0.6)
            proxy.cut("POST /v1/executions/batch", cut, times=1_000)

    with pytest.raises(SubmitManyFailed, match="4 of 6") as caught:
        await client.submit_many("count", batch, keys=keys, chunk=2, progress=begin_to_cut)
    proxy.heal()
    client = Client(connect())
    assert [run is None for run in caught.value.runs] == [False] * 2 + [True] * 4
    (error,) = caught.value.exceptions
    assert isinstance(error, Unavailable)
    assert says in error.message
    found: Any = error.details.get("execution_ids", [])
    if keys is None:
        for n, execution_id in enumerate(found, 2):
            assert (await client.submit("count", n=n, execution_id=execution_id)).duplicate
        await client.submit_many("count", batch[2 + len(found) :])
    else:
        await client.submit_many("count", batch, keys=keys)
    assert len([info async for info in client.list()]) == 6


async def test_an_unknown_outcome_is_not_forgotten(proxy: CuttingProxy, connect: Connect) -> None:
    """After one sending that may have been carried out, a later "nothing was changed" does not hide it."""
    stores = connect()
    await stores.capabilities()
    hurry(stores, 0.6)
    proxy.cut("POST /v1/executions", Cut.REPLY)
    proxy.cut("POST /v1/executions", Cut.BUSY, times=1_000)
    with pytest.raises(OutcomeUnknown):
        await stores.execution.create(CREATE)


@pytest.mark.parametrize("cut", [Cut.REPLY, Cut.BUSY])
async def test_a_refusal_after_a_lost_reply_is_marked(
    proxy: CuttingProxy, connect: Connect, cut: Cut
) -> None:
    stores = connect()
    await stores.capabilities()
    proxy.cut("POST /v1/budgets/missing/usage", cut)
    with pytest.raises(BudgetNotFound) as refused:
        await stores.budget.report_usage(
            BudgetReportUsage(budget_id="missing", usage={"tokens": 1}, report_id="r")
        )
    assert may_have_happened(refused.value) is (cut is Cut.REPLY)


@pytest.mark.parametrize("command", [CREATE, ExecutionCreateMany(executions=(CREATE, CREATE))])
async def test_a_closed_queue_does_not_make_an_outcome_known(
    proxy: CuttingProxy, connect: Connect, command
) -> None:
    """The first request may still be on its way, and arrive when the queue is open again."""
    stores = connect()
    await stores.lane.set_state(LaneSetState(lane=Lane("default"), state=LaneState.DRAINING))
    proxy.cut("POST /v1/executions", Cut.REPLY)
    create = stores.execution.create if command is CREATE else stores.execution.create_many
    with pytest.raises(OutcomeUnknown) as raised:
        await create(command)
    assert raised.value.details.keys() & {"execution_id", "execution_ids"}


async def test_a_busy_server_is_given_the_time_it_asks_for(proxy: CuttingProxy, connect: Connect) -> None:
    """`Retry-After` is waited for; when it reaches past the deadline, the call ends at once.

    Acceptance: client-honours-retry-after
    """
    loop = asyncio.get_running_loop()
    stores = connect()
    await stores.capabilities()
    proxy.cut("POST /v1/executions", Cut.BUSY)
    begun = loop.time()
    assert isinstance(await stores.execution.create(CREATE), ExecutionCreated)
    assert loop.time() - begun >= 1.0
    hurry(stores, 0.9)
    proxy.cut("POST /v1/executions", Cut.BUSY)
    begun = loop.time()
    with pytest.raises(Unavailable, match="busy"):
        await stores.execution.create(CREATE)
    assert loop.time() - begun < 0.8


async def test_refusals_of_the_domain_are_raised_at_once(proxy: CuttingProxy, connect: Connect) -> None:
    """A stale lease, or a queue that takes no work now, is an answer: it is not asked for again.

    Acceptance: client-never-resends-refusals
    """
    stores = connect()
    await stores.execution.create(CREATE)
    lease = await claim_one(stores)
    stale = Fence(lease_id=LeaseId(mint_uuid()), lease_epoch=lease.lease_epoch, attempt_id=lease.attempt_id)
    with pytest.raises(StaleLease):
        await stores.execution.complete(ExecutionComplete(execution_id=lease.execution_id, fence=stale))
    assert proxy.count("/complete") == 1
    await stores.lane.set_state(LaneSetState(lane=Lane("shut"), state=LaneState.DRAINING))
    before = proxy.count("POST /v1/executions")
    with pytest.raises(LaneNotAccepting):
        await stores.execution.create(ExecutionCreate(kind=Kind("count"), lane=Lane("shut")))
    assert proxy.count("POST /v1/executions") == before + 1


async def test_nobody_there_is_said_at_once() -> None:
    """A server that never answered is not waited for; the error says what to start.

    Acceptance: closed-port-is-unavailable
    """
    loop = asyncio.get_running_loop()
    async with cutting(1) as proxy:
        url = proxy.url
    stores = HttpStores(url)
    begun = loop.time()
    with pytest.raises(Unavailable, match="flowfabric serve"):
        await stores.execution.create(CREATE)
    with pytest.raises(Unavailable):
        await stores.ping()
    assert loop.time() - begun < 5
    await stores.close()


@pytest.mark.parametrize("cleans_up", [False, True])
async def test_what_was_not_sent_is_not_unknown(cleans_up: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A call that ends while it still connects certainly did not happen, and says so, also in a cancelled task."""
    if cleans_up:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(0)
    with ExitStack() as stack:
        full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(4):  # nobody takes them, and there is no room for more
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(full.getsockname())
        monkeypatch.setattr(transport, "CONNECTING_SHARE", 0.02)
        stores = HttpStores(f"http://127.0.0.1:{full.getsockname()[1]}", timeout_s=10)
        with pytest.raises(Unavailable, match="cannot be reached in time") as caught:
            await stores.execution.replay(ExecutionReplay(execution_id=SOMEBODYS))
        assert caught.type is Unavailable
        await stores.close()


async def test_a_server_that_went_away_is_waited_for(served: Served) -> None:
    """A server that answered before is tried until the deadline, as when it is being restarted."""
    async with cutting(served.port) as proxy:
        stores = HttpStores(proxy.url)
        await stores.ping()
        port = proxy.port
    call = asyncio.create_task(stores.execution.create(CREATE))
    done, _ = await asyncio.wait({call}, timeout=0.3)
    assert not done
    async with cutting(served.port, port):
        assert isinstance(await call, ExecutionCreated)
    await stores.close()


async def test_a_proxy_without_its_server_is_waited_for(proxy: CuttingProxy, connect: Connect) -> None:
    """Some proxies answer 404 while the server behind them is being replaced: what was done is not lost by it."""
    stores = connect()
    await stores.execution.create(CREATE)
    lease = await claim_one(stores)
    proxy.cut("/complete", Cut.ABSENT, times=2)
    await complete(stores, lease, "done")
    assert await Client(stores).run(lease.execution_id).result() == "done"


async def test_who_only_looks_waits_for_a_proxys_server_too(
    served: Served, proxy: CuttingProxy, connect: Connect
) -> None:
    """A stream that was followed goes on although the client has called nothing else."""
    await served.backend.execution.create(CREATE)
    lease = await claim_one(served.backend)
    await write(served.backend, lease, 1, 2)
    await complete(served.backend, lease)
    proxy.cut("/stream/tail", Cut.EVENTS)
    proxy.cut("/stream/tail", Cut.ABSENT)
    run = Client(connect(), follow=connect().follow).run(lease.execution_id)
    assert [frame.value async for frame in run.stream()] == [1, 2]
    assert proxy.count("/stream/tail") == 3


async def test_a_wait_goes_on_when_its_server_comes_back(served: Served) -> None:
    """A server that took the first call ever made and died over it is waited for like one that had answered."""
    created = await served.backend.execution.create(CREATE)
    async with cutting(served.port) as proxy:
        stores = HttpStores(proxy.url)
        waiting = ExecutionReadResult(execution_id=created.execution_id, wait_ms=30_000)
        call = asyncio.create_task(stores.execution.read_result(waiting))
        await proxy.arrival("/result")
        port = proxy.port
    done, _ = await asyncio.wait({call}, timeout=0.3)
    assert not done
    async with cutting(served.port, port):
        await complete(served.backend, await claim_one(served.backend))
        assert isinstance(await call, ResultCompleted)
    await stores.close()


async def test_a_result_is_not_waited_for_longer_than_asked(
    proxy: CuttingProxy, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The timeout of a result holds also while the server says nothing."""
    monkeypatch.setattr("flowfabric.client.run.ANSWER_WITHIN_S", 0.1)
    submitted = await Client(connect()).submit("count")
    proxy.cut("/result", Cut.SILENCE, times=1_000)
    with pytest.raises(ResultTimeout, match=r"within 0\.05 s"):
        await asyncio.wait_for(submitted.result(timeout=0.05), 5)


async def test_closing_ends_waiting_calls(proxy: CuttingProxy, connect: Connect) -> None:
    """A claim that waits for work ends when the client is closed, and later calls are unavailable."""
    stores = connect()
    waiting = asyncio.create_task(
        stores.lease.claim(
            LeaseClaim(
                worker_id=WorkerId("w"),
                worker_instance=WorkerInstance("w-1"),
                lanes=(Lane("default"),),
                wait_ms=30_000,
            )
        )
    )
    await proxy.arrival("/claim")
    await stores.close()
    with pytest.raises(Unavailable, match="closed"):
        await asyncio.wait_for(waiting, 5)
    with pytest.raises(Unavailable, match="closed"):
        await stores.execution.create(CREATE)


async def test_a_dropped_stream_is_resumed_where_it_was(proxy: CuttingProxy, connect: Connect) -> None:
    """Frames arrive once each and in order, however often the connection drops on the way."""
    stores = connect()
    await stores.execution.create(CREATE)
    lease = await claim_one(stores)
    await write(stores, lease, *range(40))
    proxy.cut("/stream/tail", Cut.EVENTS, times=3, events=4)
    seen: list[int] = []
    run = Client(stores, follow=stores.follow).run(lease.execution_id)
    async for frame in run.stream():
        seen.append(frame.value)
        if len(seen) == 40:
            await write(stores, lease, 40, first=41)
            await complete(stores, lease)
    assert seen == list(range(41))
    assert proxy.count("/stream/tail") >= 4
