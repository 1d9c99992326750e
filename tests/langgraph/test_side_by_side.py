"""Copies of one graph run side by side, and reach its nodes in another order at each start."""

from __future__ import annotations

import asyncio
import operator
import threading
from collections import Counter
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.graph import START, StateGraph, add_messages
from langgraph.types import Send

from flowfabric import App, Client, Context, SyncContext, current_context
from flowfabric.contract.step import INPUT, StepList
from flowfabric.langgraph import once
from flowfabric.payloads.keys import new_key
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play
from flowfabric.worker.replay import by_input
from tests.payloads.conftest import write_keys

app = App("copies")
paid: Counter[str] = Counter()


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    return app


class Drafts(TypedDict):
    drafts: Annotated[list[str], operator.add]


class Topic(Drafts):
    messages: Annotated[list[Any], add_messages]
    """They get new ids at each start."""
    noise: int


def topic_of(state: Topic) -> str:
    return state["messages"][0].content


def writer(topics: str, fails: str = "") -> Any:
    """Return a graph whose copies get to `draft` one after the other, backwards at each second start."""
    start = current_context().fencing_token
    order = topics if start % 2 else topics[::-1]
    passed = {each: threading.Event() for each in topics}

    def look_up(state: Topic) -> None:
        for each in order[: order.index(topic_of(state))]:
            assert passed[each].wait(10)

    def draft(state: Topic) -> Drafts:
        passed[topic_of(state)].set()
        if topic_of(state) in fails and start == 1:
            raise ConnectionError
        paid[topic_of(state)] += 1
        return {"drafts": [f"on {topic_of(state)}"]}

    graph = StateGraph(Topic, output_schema=Drafts)
    graph.add_sequence([look_up, once(draft), ("leave", lambda state: passed[topic_of(state)].set())])
    return graph.add_edge(START, "look_up").compile()


def fan_out(inner: Any, topics: str) -> Any:
    graph = StateGraph(Drafts).add_node("write", inner)
    return graph.add_conditional_edges(
        START, lambda _: [Send("write", {"messages": each}) for each in topics]
    ).compile()


@app.task(retries=1)
async def sends(ctx: Context, fails: str) -> list[str]:
    found = await fan_out(writer("abc", fails), "abc").ainvoke({})
    await ctx.sleep("rest", 1)
    return found["drafts"]


@app.task(retries=1)
def sends_plainly(ctx: SyncContext, fails: str) -> list[str]:
    found = fan_out(writer("abc", fails), "abc").invoke({})
    ctx.sleep("rest", 1)
    return found["drafts"]


@app.task(retries=1)
async def batches(ctx: Context, fails: str) -> list[str]:
    found = await writer("abc", fails).abatch([{"messages": each} for each in "abc"])
    await ctx.sleep("rest", 1)
    return [each["drafts"][0] for each in found]


@pytest.mark.parametrize("fails", ["", "c"])
@pytest.mark.parametrize("task", [sends, sends_plainly, batches])
def test_each_copy_gets_its_own_results(ff, task, fails) -> None:
    run = ff.submit(task, fails=fails)
    assert run.result() == ["on a", "on b", "on c"]
    assert len(run.steps()) == 4
    assert paid == Counter("abc")


async def draft(state: Topic) -> Drafts:
    paid[topic_of(state)] += 1
    return {"drafts": [f"on {topic_of(state)}"]}


drafter = StateGraph(Topic).add_node(once(draft)).add_edge(START, "draft").compile()


@app.task
async def invokes(ctx: Context, starts: list[str], is_noisy: bool = False, at_once: bool = True) -> list[str]:
    noise, topics = ctx.fencing_token * is_noisy, starts[ctx.is_resumed]
    calls = [drafter.ainvoke({"messages": each, "noise": noise}) for each in topics]
    found = await asyncio.gather(*calls) if at_once else [await each for each in calls]
    await ctx.sleep("rest", 1)
    return [each["drafts"][0] for each in found]


@pytest.mark.parametrize(
    ("starts", "options", "warning"),
    [
        (["ab", "cba"], {}, ""),
        (["a", "ba"], {}, ""),
        (["aba", "aba"], {"at_once": False}, ""),
        (["ab", "ab"], {"is_noisy": True, "at_once": False}, ""),
        (["ab", "ab"], {"is_noisy": True}, "has another input"),
        (["aa", "aa"], {}, "with the same input"),
    ],
)
async def test_where_inputs_do_not_tell_copies_apart(ff, starts, options, warning) -> None:
    """Their order counts, with a warning if they run side by side. A new copy takes no result of the others."""
    run = await ff.submit(invokes, starts=starts, **options)
    assert await run.result() == [f"on {each}" for each in starts[1]]
    assert paid == Counter(starts[1])
    lines = Client(ff.backend).run(run.id).log()
    assert [warning in line.text async for line in lines] == [True] * bool(warning)


async def test_a_copy_that_comes_too_late_is_warned_of(ff) -> None:
    run = await ff.submit(invokes, starts=["a", "ba"], at_once=False)
    await run.result()
    (line,) = [line async for line in Client(ff.backend).run(run.id).log()]
    assert "has gone to another input" in line.text


@app.task
async def pauses_before_its_copies(ctx: Context) -> None:
    """At the second start a new copy waits for the others, which a pause holds up."""

    async def known() -> None:
        if ctx.fencing_token == 2:
            asyncio.get_running_loop().call_later(0.5, (is_late := asyncio.Event()).set)
            await is_late.wait()
            await ctx.delay(1)
        await asyncio.gather(*(drafter.ainvoke({"messages": each}) for each in "ab"))

    await asyncio.gather(known(), *(drafter.ainvoke({"messages": each}) for each in "c" * ctx.is_resumed))
    await ctx.sleep("rest", 1)


async def test_a_pause_is_no_sign_of_another_input(ff) -> None:
    run = await ff.submit(pauses_before_its_copies)
    await run.result()
    assert (paid, await run.log()) == (Counter("abc"), [])


@app.task(retries=1)
async def begins_elsewhere(ctx: Context) -> dict[str, str]:
    """The first attempt leaves a name without a result. Another input takes it, and the first one comes later."""

    async def fail_at_first(state: Topic) -> Drafts:
        if not ctx.attempt:
            raise ConnectionError
        return await draft(state)

    graph = StateGraph(Topic).add_node(once(fail_at_first)).add_edge(START, "fail_at_first").compile()
    topics = "ba" if ctx.fencing_token == 2 else "ab"
    found = {each: (await graph.ainvoke({"messages": each}))["drafts"][0] for each in topics}
    await ctx.sleep("rest", 1)
    return found


async def test_a_name_without_a_result_changes_its_owner(ff) -> None:
    run = await ff.submit(begins_elsewhere)
    assert (await run.result(), paid) == ({"a": "on a", "b": "on b"}, Counter("ab"))
    assert "another input" not in str(await run.log())


@pytest.fixture
def keys(tmp_path, monkeypatch) -> None:
    write_keys(tmp_path / "keys", new_key("one"), monkeypatch)


async def test_the_digests_are_encrypted(keys, ff) -> None:
    """A digest would confirm a guess of the input."""
    run = await ff.submit(invokes, starts=["ab", "ba"])
    assert await run.result() == ["on b", "on a"]
    journal = await ff.backend.step.list(StepList(execution_id=run.id))
    assert [b"sealed" in each.payload.data for each in journal.steps if each.name.startswith(INPUT)] == [
        True
    ] * 2


@pytest.mark.parametrize("notes", [0, 1, 2])
async def test_a_run_goes_on_and_passes_its_check(ff, notes, monkeypatch) -> None:
    """Also without notes, as earlier releases have left it."""
    with monkeypatch.context() as patch:
        patch.setattr(by_input, "NOTES_MAX", notes)
        run = await ff.submit(invokes, starts=["ab", "ab"])
    history = await read_history(ff.backend, run.id, await ff.backend.now_ms())
    assert (await asyncio.to_thread(play, history, invokes)).outcome == "goes_on"
    assert (await run.result(), paid) == (["on a", "on b"], Counter("ab"))


@once
async def look(topic: str) -> str:
    if topic == "a" and current_context().attempt == 0:
        raise ConnectionError
    paid[topic] += 1
    return f"on {topic}"


@app.task(retries=1)
async def looks_twice(ctx: Context) -> list[str]:
    async def both(_: Drafts) -> Drafts:
        try:
            first = await look("a")
        finally:
            second = await look("b")
        return {"drafts": [first, second]}

    return (await StateGraph(Drafts).add_node(both).add_edge(START, "both").compile().ainvoke({}))["drafts"]


def test_another_input_in_the_same_node_is_no_further_try(ff) -> None:
    assert (ff.submit(looks_twice).result(), paid) == (["on a", "on b"], Counter("ab"))


@app.task(retries=1)
def writes_a_batch(ctx: SyncContext) -> list[str]:
    def outline(state: Topic) -> None:
        if topic_of(state) == "a" and not ctx.retry_count:
            raise ConnectionError

    def draft(state: Topic) -> Drafts:
        paid[topic_of(state)] += 1
        return {"drafts": [f"on {topic_of(state)}"]}

    graph = StateGraph(Topic).add_sequence([once(outline), once(draft)]).add_edge(START, "outline").compile()
    drafts, errors = [], []
    for topic in "abc":
        try:
            drafts += graph.invoke({"messages": [topic]})["drafts"]
        except ConnectionError as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return drafts


async def test_a_retried_item_does_not_get_the_result_of_the_next(ff) -> None:
    run = await ff.submit(writes_a_batch)
    assert await run.result() == ["on a", "on b", "on c"]
    assert paid == Counter("abc")
    assert not await run.log()
