"""Names that parameters, methods and commands had before: they still work, and mean the same."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from flowfabric import App, connect, connect_sync
from flowfabric.cli.root import translate
from flowfabric.contract.errors import Misuse
from flowfabric.worker import Worker, WorkerClient

app = App("words")


@app.task(queue="slow")
def new() -> None:
    """Wait in a queue."""


@app.task(lane="slow")
def former() -> None:
    """Wait in a lane."""


@app.task
def greet(queue: str) -> str:
    """Have an argument of that name."""
    return queue


def test_a_queue_is_a_lane() -> None:
    """Each way to name one is understood by both names."""
    assert new.queue == new.lane == former.queue == "slow"
    assert greet.queue == "default"
    with connect_sync("sqlite:///:memory:") as ff:
        for submit in SUBMITTING:
            for name in ("queue", "lane"):
                submit(ff, name)
        assert len(list(ff.list(queue="other"))) == len(list(ff.list(lane="other"))) == 2 * len(SUBMITTING)
        assert len(list(ff.list(task="new", queue="other"))) == len(list(ff.list(kind="new"))) == 6
        with pytest.raises(Misuse, match="queue was given twice"):
            ff.submit(new.using(queue="one", lane="other"))


SUBMITTING: tuple[Callable[[Any, str], object], ...] = (
    lambda ff, name: ff.submit(new.using(**{name: "other"})),
    lambda ff, name: ff.submit(new, **{name: "other"}),
    lambda ff, name: ff.submit_many(new, [{}], **{name: "other"}),
    lambda ff, name: ff.submit(greet.using(**{name: "other"}), queue="mine"),
)


def test_an_argument_stays_an_argument() -> None:
    """A task may call one of its arguments queue, and so may a task that is known by name only."""
    with connect_sync("sqlite:///:memory:") as ff:
        for task in (greet, "greet"):
            run = ff.submit(task, queue="mine")
            (found,) = [each for each in ff.list() if each.execution_id == run.id]
            assert found.lane == "default"
            assert run.input() == {"queue": "mine"}


async def test_workers_take_both_names() -> None:
    """A worker looks at the same queues, and for the same tasks, by either name; two different answers are refused."""
    async with connect("sqlite:///:memory:") as ff:
        for name in ("queues", "lanes"):
            given: dict[str, Any] = {name: ["mail", "slow"]}
            assert Worker(ff.stores, app, **given).registration.lanes == ("mail", "slow")
            assert WorkerClient(ff.stores, worker_id="w", **given).registration.lanes == ("mail", "slow")
        for name in ("tasks", "kinds"):
            given = {name: ["new"]}
            assert WorkerClient(ff.stores, worker_id="w", **given).registration.kinds == ("new",)
        alone = WorkerClient(ff.stores, worker_id="w").registration
        assert (alone.lanes, alone.kinds) == (("default",), ())
        with pytest.raises(Misuse, match="queues was given twice"):
            Worker(ff.stores, app, queues=["mail"], lanes=["slow"])
        with pytest.raises(Misuse, match="tasks was given twice"):
            WorkerClient(ff.stores, worker_id="w", tasks=["new"], kinds=["greet"])


async def test_usage_is_read_by_run_and_task() -> None:
    """Usage of a budget adds up by run and by task; the former names mean the same."""
    async with connect("sqlite:///:memory:") as ff:
        await ff.budgets.set("paper", {"sheets": 10})
        await ff.budgets.report("paper", {"sheets": 3}, spender="anna")
        assert await ff.budgets.usage("paper") == await ff.budgets.usage("paper", by="execution")
        assert await ff.budgets.usage("paper", by="task") == await ff.budgets.usage("paper", by="kind")
        assert [spent.used for spent in await ff.budgets.usage("paper", by="run")] == [{"sheets": 3}]


async def test_a_grant_is_asked_for_in_a_queue_by_both_names() -> None:
    """`claim_via_grant` takes the queue by position or by either name."""
    async with connect("sqlite:///:memory:") as ff, WorkerClient(ff.stores, worker_id="w") as worker:
        for name in ("queue", "lane"):
            run = await ff.submit(new)
            assert await worker.claim_via_grant() is None
            given: dict[str, Any] = {name: "slow"}
            claimed = await worker.claim_via_grant(**given)
            assert claimed is not None
            assert claimed.execution_id == run.id
            await claimed.complete()


@pytest.mark.parametrize(
    ("former", "today"),
    [
        ("replay ID --lane a", "rerun ID --queue a"),
        ("flow replay ID", "workflow rerun ID"),
        ("flow list --kind digest", "workflow list --name digest"),
        ("lane pause replay", "queue pause replay"),
        ("list --lane=a --kind b", "list --queue=a --task b"),
        ("submit greet -- --lane", "submit greet -- --lane"),
        ("admin lane list --lane a", "admin lane list --lane a"),
    ],
)
def test_commands(former: str, today: str) -> None:
    """Scripts that were written with the former words go on."""
    assert translate(former.split()) == today.split()
