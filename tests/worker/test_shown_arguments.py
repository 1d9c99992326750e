"""Arguments by which people tell the runs of a task apart are tags of the runs."""

from __future__ import annotations

import pytest

from flowfabric import App, Context, Misuse
from flowfabric.testing import embedded
from flowfabric.worker import Worker

app = App("shop")


@app.task(show=["order", "customer"])
async def pack(order: int, customer: str | None = None, note: str = "") -> int:
    return order


@app.task
async def pack_all(ctx: Context) -> None:
    await ctx.call(pack, order=3)
    await ctx.map(pack, [4])


async def test_shown_arguments_are_tags() -> None:
    """Plain arguments become tags; the submitter's own tag wins."""
    async with embedded() as ff, Worker(ff.backend, app):
        await ff.client.submit(pack, order=1, customer="Ada", note="soon")
        await ff.client.submit_many(pack.using(tags={"input.order": "two"}), [{"order": 2}])
        await (await ff.client.submit(pack_all)).result(timeout="20s")
        found = [run.tags async for run in ff.client.list(task="pack")]
    assert sorted(found, key=str) == [
        {"input.order": "1", "input.customer": "Ada"},
        {"input.order": "3"},
        {"input.order": "4"},
        {"input.order": "two"},
    ]


async def test_each_run_of_a_batch_has_its_own_tags() -> None:
    """An argument that one run leaves out is not taken from another."""
    async with embedded() as ff:
        await ff.client.submit_many(pack, [{"order": 1, "customer": "Ada"}, {"order": 2}])
        found = [run.tags async for run in ff.client.list(task="pack")]
    assert sorted(found, key=str) == [{"input.order": "1", "input.customer": "Ada"}, {"input.order": "2"}]


@pytest.mark.parametrize("show", [["colour"], "order"])
def test_only_arguments_can_be_shown(show: list[str]) -> None:
    """It is refused where the task is made."""
    with pytest.raises(Misuse, match="show"):
        App("other").task(show=show)(pack.function)
