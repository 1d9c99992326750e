"""A model's answer counts once, on whatever way it reaches a task, and however it is stored."""

import pytest

from flowfabric import App, Context, RetryableError, SyncContext
from flowfabric.contract.execution_lists import ExecutionList
from flowfabric.contract.step import StepList, StepSumModels
from flowfabric.rules.models import add
from tests.payloads.conftest import working

app = App("counts")


def answer(tokens=10, cost=0.5):
    return {"model": "m", "content": "yes", "usage": {"input_tokens": tokens}, "cost_usd": cost}


@app.task
async def ask(ctx: Context) -> dict:
    return await ctx.step("ask", answer)


@app.task
async def ask_without_step() -> dict:
    return answer()


@app.task
async def relay(ctx: Context) -> dict:
    return await ctx.call(ask)


@app.task
def nest_plainly(ctx: SyncContext) -> dict:
    return ctx.step("outer", lambda: ctx.step("inner", answer))


@app.task
async def chat(ctx: Context, model: str, messages: list[str]) -> dict:
    """Its arguments look like an answer."""
    await ctx.step("ask", answer)
    if len(messages) < 3:
        await ctx.begin_anew(model=model, messages=[*messages, "more"])
    return answer(30, 1.5)


async def summed(ctx):
    await ctx.step("one", answer)
    await ctx.step("two", answer)
    return answer(20, 1)


async def priced(ctx):
    return await ctx.step("inner", answer, cost=0) | {"cost_usd": 0.5}


async def asks_itself(ctx):
    await ctx.step("inner", answer)
    return answer(7)


async def retried(ctx):
    found = await ctx.step("inner", answer)
    if not ctx.attempt:
        raise RetryableError("once more")
    return found


WAYS = {
    "call": (lambda ctx: ctx.call(ask), (1, 10, 0.5)),
    "call of a call": (lambda ctx: ctx.call(relay), (1, 10, 0.5)),
    "call without a step": (lambda ctx: ctx.call(ask_without_step), (1, 10, 0.5)),
    "race": (lambda ctx: ctx.race([ask]), (1, 10, 0.5)),
    "workflow": (lambda ctx: ctx.call(app.workflow("asking").add(relay)), (1, 10, 0.5)),
    "inner step": (lambda ctx: ctx.call(nest_plainly), (1, 10, 0.5)),
    "sum of inner steps": (lambda ctx: ctx.step("outer", summed, ctx), (2, 20, 1)),
    "price of an inner step": (lambda ctx: ctx.step("outer", priced, ctx), (1, 10, 0.5)),
    "answer beside an inner one": (lambda ctx: ctx.step("outer", asks_itself, ctx), (2, 17, 1)),
    "inner step of a former attempt": (lambda ctx: ctx.step("outer", retried, ctx), (1, 10, 0.5)),
    "begun anew": (lambda ctx: ctx.call(chat, "m", ["hello"]), (3, 30, 1.5)),
}


@app.task(retries=1, backoff=0.001)
async def go(ctx: Context, way: str) -> None:
    await WAYS[way][0](ctx)


def figures(use):
    return use.calls, use.input_tokens, use.cost_usd


async def check_ways(store, folder):
    async with working(store, app, folder) as ff:
        seen, uses = set(), []
        for way, (_, expected) in WAYS.items():
            # Valkey and Postgres sum only the steps that runs still have, so the run that drops some comes last.
            assert figures((await ff.stores.step.sum_models(StepSumModels())).total) == figures(add(uses))
            await (await ff.submit(go, way)).result(timeout="60s")
            runs = {
                each.execution_id for each in (await ff.stores.execution.list(ExecutionList())).executions
            }
            journals = [await ff.stores.step.list(StepList(execution_id=run)) for run in runs - seen]
            new = [each.model_total for each in journals if each.model_total]
            assert figures(add(new)) == expected, way
            seen, uses = runs, uses + new


async def test_an_answer_counts_once(store, tmp_path):
    await check_ways(store, tmp_path)


@pytest.mark.parametrize("setting", ["keys", "folder"])
async def test_an_answer_that_the_store_cannot_read_counts_once(setting, request, tmp_path, monkeypatch):
    request.getfixturevalue(setting)
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS_FROM", "50")
    await check_ways(f"sqlite:///{tmp_path / 'store.db'}", tmp_path)
