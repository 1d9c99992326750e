"""The blocking client: from scripts, from threads, beside other event loops."""

from __future__ import annotations

import asyncio
import gc
import inspect
import threading
import typing
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import flowfabric
from flowfabric import BlockingClient, Misuse, SubmitManyFailed, TaskFailed, Unavailable, connect_sync
from flowfabric.client.blocking import BlockingBudgets, BlockingQuotas, BlockingRun, BlockingSchedules
from flowfabric.client.limits import Budgets, Quotas
from flowfabric.client.schedules import Schedules
from flowfabric.contract.lane import LaneList
from flowfabric.contract.states import FailureClass, PublicState
from tests.client.conftest import Served
from tests.client.working import claim_one, complete, fail, write


def exercise(ff: BlockingClient) -> None:
    """Do everything once with a blocking client."""
    ff.ping()
    run = ff.submit("count", path="a.py", idempotency_key="a@1")
    assert ff.submit("count", path="a.py", idempotency_key="a@1").duplicate
    assert run.state() is PublicState.WAITING
    assert run.describe().kind == "count"
    with pytest.raises(TimeoutError):
        run.result(timeout=0)
    lease = ff.call(lambda client: claim_one(client.stores))
    ff.call(lambda client: write(client.stores, lease, 1, 2))
    stream = run.stream()
    first = next(stream)
    assert first.value == 1
    stream.close()
    ff.call(lambda client: complete(client.stores, lease, {"lines": 3}))
    assert [frame.value for frame in run.stream(start=first.cursor)] == [2]
    assert run.result(timeout=10) == {"lines": 3}
    assert ff.run(run.id).result(type=dict[str, int]) == {"lines": 3}
    assert len(run.attempts()) == 1
    assert run.replay().replay_count == 1
    assert not run.cancel("enough").already
    runs = ff.submit_many("count", [{"n": n} for n in range(30)], chunk=10, keys=[f"n{n}" for n in range(30)])
    assert len({one.id for one in runs}) == 30
    with pytest.raises(SubmitManyFailed) as caught:
        ff.submit_many("count", [{"n": -1}, {"n": 99}], keys=["n0", None])
    assert caught.value.runs[1].state() is PublicState.WAITING
    assert len(list(ff.list(kind="count"))) == 32
    failing = ff.submit("other", lane="left")
    lease = ff.call(lambda client: claim_one(client.stores, "left"))
    ff.call(lambda client: fail(client.stores, lease, FailureClass.PERMANENT, "bad", "broken"))
    with pytest.raises(TaskFailed, match="broken"):
        failing.result()
    assert {lane.lane for lane in ff.call(lambda client: client.stores.lane.list(LaneList())).lanes} >= {
        "left"
    }


def test_a_script_needs_no_event_loop(tmp_path: Path) -> None:
    """Over a store, the blocking client does all that the asynchronous one does."""
    with connect_sync(f"sqlite:///{tmp_path}/ff.db") as ff:
        exercise(ff)


async def test_a_server_is_used_the_same_way(served: Served) -> None:
    """Over a server, the blocking client does the same."""

    def script() -> None:
        with connect_sync(served.url) as ff:
            exercise(ff)

    await asyncio.to_thread(script)


async def test_threads_share_one_client(served: Served) -> None:
    """Many threads of a web application submit through one client at once."""

    def application() -> set[str]:
        ff = connect_sync(served.url)
        try:
            with ThreadPoolExecutor(16) as pool:
                return {run.id for run in pool.map(lambda n: ff.submit("count", n=n), range(200))}
        finally:
            ff.close()

    assert len(await asyncio.to_thread(application)) == 200


async def test_a_running_loop_does_not_deadlock(tmp_path: Path) -> None:
    """Used on a thread that runs an event loop, as in a notebook, blocking calls are answered."""
    with connect_sync(f"sqlite:///{tmp_path}/ff.db") as ff:
        assert ff.submit("count").state() is PublicState.WAITING


def test_a_blocking_call_inside_the_clients_own_loop_is_refused(tmp_path: Path) -> None:
    """Calling the blocking client from a coroutine that it runs itself is refused, not hung."""
    with connect_sync(f"sqlite:///{tmp_path}/ff.db") as ff:

        async def inside(client: flowfabric.Client) -> None:
            del client
            ff.submit("count")

        with pytest.raises(Misuse, match="async client"):
            ff.call(inside)


def test_closing_ends_other_threads_waits(tmp_path: Path) -> None:
    """A thread that waits for a result is released with an error when the client is closed."""
    ff = connect_sync(f"sqlite:///{tmp_path}/ff.db")
    run = ff.submit("count")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(run.result)
        assert run.state() is PublicState.WAITING
        ff.close()
        with pytest.raises((Misuse, Unavailable)):
            waiting.result(10)
    ff.close()
    with pytest.raises(Misuse, match="closed"):
        ff.submit("count")
    assert not any(thread.name == "flowfabric-client" for thread in threading.enumerate())


TWINS = (
    (flowfabric.Client, BlockingClient),
    (flowfabric.Run, BlockingRun),
    (Schedules, BlockingSchedules),
    (Budgets, BlockingBudgets),
    (Quotas, BlockingQuotas),
)


@pytest.mark.parametrize(("awaited", "blocking"), TWINS, ids=lambda kind: kind.__name__)
def test_frameworks_see_plain_functions(awaited: type, blocking: type) -> None:
    """A web framework that takes a method as a handler or dependency finds its parameters, and does not await it."""
    for name, method in inspect.getmembers(blocking, inspect.isfunction):
        own = inspect.getattr_static(awaited, name, None)
        if name.startswith("_") or not inspect.isfunction(own):
            continue
        plain = inspect.unwrap(method)
        assert not inspect.iscoroutinefunction(plain)
        assert not inspect.isasyncgenfunction(plain)
        assert method.__doc__
        if name not in ("submit", "submit_many", "result"):  # written out, for their overloads
            assert inspect.signature(method).parameters == inspect.signature(own).parameters
            assert "Async" not in str(typing.get_type_hints(method)["return"])


def test_a_client_without_a_reference_leaves_nothing_behind(tmp_path: Path) -> None:
    """A run and an iteration keep it open."""
    before = set(threading.enumerate())
    run = connect_sync(f"sqlite:///{tmp_path}/work.db").submit("count")
    gc.collect()
    frames = run.stream(follow=False)
    del run
    gc.collect()
    threads = set(threading.enumerate()) - before
    assert threads and [*frames] == []
    gc.collect()
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
