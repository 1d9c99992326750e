"""Steps and waits in handlers: what is finished is not done again, and a wait holds nothing."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from flowfabric import App, Context, SignalTimeout, StepFailed, SyncContext, Task, distinct
from flowfabric.contract import limits
from flowfabric.contract.execution import ResultCompleted
from flowfabric.contract.payloads import Payload
from flowfabric.contract.signal import SignalDecide, SignalDeliver
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import StepList
from flowfabric.contract.suspension import WaitpointList
from flowfabric.worker import Worker, answers
from tests.worker.rig import Rig, until

app = App("steps")
done: Counter[str] = Counter()
sent: dict[str, Any] = {}


@dataclass
class Draft:
    lines: list[int]


async def extract(url: str) -> Draft:
    done["extract"] += 1
    return Draft([0, 1, 2])


def check(line: int) -> bool:
    done[f"check {line}"] += 1
    return line != 2


async def charge(key: str) -> str:
    done["charge"] += 1
    return f"paid {key}"


@app.task(retries=3, backoff="1ms")
async def settle(ctx: Context, url: str) -> str:
    draft = await ctx.step("extract", extract, url)
    assert isinstance(draft, Draft)
    checks = await asyncio.gather(*(ctx.step(f"check:{line}", check, line) for line in draft.lines))
    if not all(checks):
        verdict = await ctx.wait_for_signal("review", about=draft, signers=distinct(2))
        if not verdict.approved:
            return f"refused: {verdict.reason}"
    await ctx.sleep("cooling-off", "1ms")
    return await ctx.step("charge", charge, ctx.idempotency_key)


@pytest.fixture(autouse=True)
def clean(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    done.clear()
    sent.clear()


async def decide(
    rig: Rig, execution_id: Any, actor: str, name: str = "approved", value: bytes = b"null"
) -> Any:
    (waitpoint,) = (
        await rig.stores.suspension.list_waitpoints(WaitpointList(execution_id=execution_id))
    ).waitpoints
    return await rig.stores.signal.decide(
        SignalDecide(
            execution_id=execution_id,
            waitpoint_id=waitpoint.waitpoint_id,
            digest=waitpoint.digest,
            name=name,
            actor=actor,
            payload=Payload(value),
        )
    )


async def test_a_run_with_two_approvers(rig: Rig) -> None:
    """Each part runs once, however often the handler starts; nothing is held while two people decide."""
    async with Worker(rig.stores, app):
        run = await rig.submit(settle, url="x")
        await rig.until_state(run, PublicState.SUSPENDED)
        assert not (await decide(rig, run, "anna")).resumed
        assert not (await decide(rig, run, "anna")).resumed
        assert (await decide(rig, run, "ben")).resumed
        ended = await rig.result(run)
    assert ended.result.data == f'"paid {run}"'.encode()
    assert done == {"extract": 1, "check 0": 1, "check 1": 1, "check 2": 1, "charge": 1}


async def test_one_who_rejects_decides(rig: Rig) -> None:
    """The reason that a person gives reaches the handler."""
    async with Worker(rig.stores, app):
        run = await rig.submit(settle, url="x")
        await rig.until_state(run, PublicState.SUSPENDED)
        await decide(rig, run, "anna", "rejected", b'"too dear"')
        ended = await rig.result(run)
    assert ended.result.data == b'"refused: too dear"'


@app.task
def in_thread(ctx: SyncContext) -> list[Any]:
    """A plain function that does the same."""
    found: list[Any] = [ctx.step("a", check, 2), ctx.step("b", lambda: {"x": (1, 2)})]
    ctx.sleep("nap", "1ms")
    answer = ctx.wait_for_signal("go")
    return [*found, answer.value, ctx.step("c", check, 3)]


async def test_a_plain_function(rig: Rig) -> None:
    """Plain handlers have the same calls; steps run in their own thread."""
    async with Worker(rig.stores, app):
        run = await rig.submit(in_thread)
        last = ""

        async def asks() -> bool:
            nonlocal last
            page = await rig.stores.suspension.list_waitpoints(WaitpointList(execution_id=run))
            last = next((each.waitpoint_id for each in page.waitpoints if each.key == "go"), "")
            return bool(last)

        await until(asks)
        await rig.stores.signal.decide(
            SignalDecide(execution_id=run, waitpoint_id=last, payload=Payload(b"[7]"))
        )
        ended = await rig.result(run)
    assert ended.result.data == b'[false,{"x":[1,2]},[7],true]'
    assert done == {"check 2": 1, "check 3": 1}


@app.task
async def asks_outside(ctx: Context) -> str:
    """An outside service answers with the token that it was sent."""
    callback = await ctx.callback("payment")

    async def send() -> None:
        sent["token"] = callback.token

    await ctx.step("send", send)
    return (await callback.wait()).value


@app.task
def asks_outside_plainly(ctx: SyncContext) -> str:
    """The same in a plain function."""
    callback = ctx.callback("payment")
    ctx.step("send", sent.__setitem__, "token", callback.token)
    return callback.wait().value


@pytest.mark.parametrize("task", [asks_outside, asks_outside_plainly], ids=["async", "plain"])
async def test_an_outside_service_answers(rig: Rig, task: Task[..., str]) -> None:
    """The token that went out in a step opens the wait, whenever the answer comes."""
    async with Worker(rig.stores, app):
        run = await rig.submit(task)
        await rig.until_state(run, PublicState.SUSPENDED)
        await rig.stores.signal.deliver(
            SignalDeliver(waitpoint_token=sent["token"], payload=Payload(b'"paid"'))
        )
        ended = await rig.result(run)
    assert ended.result.data == b'"paid"'


@app.task
async def waits_in_vain(ctx: Context) -> str:
    try:
        await ctx.wait_for_signal("never", timeout="5ms")
    except SignalTimeout:
        return await ctx.step("late", charge, "late")
    return "?"


async def test_nobody_answers(rig: Rig) -> None:
    """When the time is over the handler sees it, and goes on."""
    async with Worker(rig.stores, app):
        ended = await rig.run(waits_in_vain)
    assert ended.result.data == b'"paid late"'


async def fails_once(name: str) -> str:
    done[name] += 1
    if done[name] == 1:
        raise OSError("no line")
    return name


@app.task(retries=2, backoff="0s")
async def catches(ctx: Context) -> str:
    """The card is declined, which the handler accepts; later the mail fails, which ends the attempt."""
    try:
        state = await ctx.step("charge", fails_once, "charge")
    except StepFailed as error:
        state = f"{error.kind}: {error.name}"
    await ctx.step("mail", fails_once, "mail")
    return state


@app.task(retries=2, backoff="0s")
async def side_by_side(ctx: Context) -> list[Any]:
    """One branch fails while the other goes on."""

    async def other() -> str:
        await ctx.step("b1", asyncio.sleep, 0.001)
        await ctx.step("b2", fails_never, "b2")
        return "b"

    return [*await asyncio.gather(ctx.step("a", fails_once, "a"), other())]


async def fails_never(name: str) -> str:
    done[name] += 1
    return name


async def test_failures(rig: Rig) -> None:
    """A failure that the handler catches is remembered; the one that ends the attempt is tried again."""
    async with Worker(rig.stores, app):
        caught = await rig.run(catches)
        assert done == {"charge": 1, "mail": 2}
        assert caught.result.data == b'"OSError: charge"'
        both = await rig.run(side_by_side)
    assert both.result.data == b'["a","b"]'
    assert (done["a"], done["b2"]) == (2, 1)


@app.task(retries=5)
async def names_twice(ctx: Context) -> None:
    for _ in range(2):
        await ctx.step("turn", fails_never, "turn")


async def test_a_name_is_used_once(rig: Rig) -> None:
    """Reuse fails at once, without retries, and says what to do."""
    async with Worker(rig.stores, app):
        ended = await rig.run(names_twice)
    assert (ended.category, done["turn"]) == ("step_name_reused", 1)
    assert "item of a loop" in ended.message


async def test_killed_before_and_after_each_write(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Wherever a worker dies, the next one comes to the same result, and no step that was stored runs again."""
    store = rig.stores.step.store
    for kill in range(12):
        done.clear()
        calls = 0

        async def dying(command: Any, kill: int = kill) -> Any:
            nonlocal calls
            calls += 1
            if calls == kill // 2 + 1 and kill % 2 == 0:
                raise OSError("killed before")
            reply = await store(command)
            if calls == kill // 2 + 1:
                raise OSError("killed after")
            return reply

        monkeypatch.setattr(rig.stores.step, "store", dying)
        async with Worker(rig.stores, app):
            run = await rig.submit(settle, url="x")
            await rig.until_state(run, PublicState.SUSPENDED)
            await decide(rig, run, "anna")
            await decide(rig, run, "ben")
            ended = await rig.result(run)
        assert ended.result.data == f'"paid {run}"'.encode(), kill
        journal = await rig.stores.step.list(StepList(execution_id=run))
        assert len({step.name for step in journal.steps}) == 7
        assert sum(done.values()) <= 5 + (3 if kill % 2 == 0 else 0), kill


@app.task(retries=3)
async def too_many(ctx: Context, steps: int) -> None:
    """Finish so many steps at the same time."""
    await asyncio.gather(*(ctx.step(str(number), asyncio.sleep, 0) for number in range(steps)))


async def test_more_than_a_run_keeps(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run that has more steps than are kept is told so, also when all of them finish together."""
    monkeypatch.setattr(limits, "STEPS_MAX", 1_500)
    async with Worker(rig.stores, app):
        assert isinstance(await rig.run(too_many, steps=1_500), ResultCompleted)
        ended = await rig.run(too_many, steps=1_501)
    assert (ended.category, ended.attempt_index) == ("journal_full", 0)
    assert ended.message == "a run keeps at most 1,500 steps and 16 MiB of their results"


@app.task(retries=3, backoff="1ms")
async def fails_in_batches(ctx: Context) -> None:
    """Have all steps fail in the first attempts."""
    text = "1" if ctx.attempt == 3 else "x"
    ends = await asyncio.gather(
        *(ctx.step(str(each), int, text) for each in range(20)), return_exceptions=True
    )
    if failed := [each for each in ends if isinstance(each, Exception)]:
        raise failed[0]


async def test_failures_of_earlier_attempts_take_no_room(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "STEPS_MAX", 30)
    async with Worker(rig.stores, app):
        assert isinstance(await rig.run(fails_in_batches), ResultCompleted)


@app.task
async def goes_on_after(ctx: Context) -> str:
    """Survive an answer that cannot be read."""
    with pytest.raises(RecursionError):
        await ctx.wait_for_signal("deep")
    await ctx.sleep("nap", "1ms")
    return "rested"


async def test_a_wait_that_fails_is_over(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever goes wrong in a wait, the handler can go on, and wait for other things."""

    def unreadable(_: object) -> None:
        raise RecursionError

    monkeypatch.setattr(answers, "signal_of", unreadable)
    async with Worker(rig.stores, app):
        run = await rig.submit(goes_on_after)
        await rig.answer(run, "deep")
        assert (await rig.result(run)).result.data == b'"rested"'


@dataclass
class Maker:
    """Makes drafts when it is called."""

    lines: int = 1

    def make(self) -> Draft:
        return Draft([1])

    __call__ = make


@app.task
async def make_too(url: str) -> Draft:
    """Make a draft, as a task or as a step of another one."""
    return await extract(url)


MAKERS = {
    "task": partial(make_too, "x"),
    "partial": partial(extract, "x"),
    "method": Maker().make,
    "object": Maker(),
    "both": partial(Maker().make),
    "class": partial(Draft, [1]),
}


@app.task
async def keeps_types(ctx: Context) -> list[str]:
    """Have drafts made in several ways, in two starts of the handler."""
    found = [await ctx.step(name, make) for name, make in MAKERS.items()]
    if not ctx.is_resumed:
        await ctx.delay("0s")
    assert await ctx.step("plain", Counter, "aab") == {"a": 2, "b": 1}
    return [type(each).__name__ for each in found]


async def test_whatever_is_called_returns_its_type(rig: Rig) -> None:
    """The annotation of what is called in the end says what comes back, now and when it is restored."""
    async with Worker(rig.stores, app):
        ended = await rig.run(keeps_types)
    assert ended.result.data == b'["Draft","Draft","Draft","Draft","Draft","Draft"]'


@app.task
async def changes_type(ctx: Context) -> None:
    """Return something else than the annotation says."""

    def load() -> int:
        return sent["value"]

    sent["value"] = "text"
    await ctx.step("load", load)


async def test_another_type_than_annotated(rig: Rig) -> None:
    """A value that is not of the annotated type, as after a deploy, is refused with the step's name."""
    async with Worker(rig.stores, app):
        ended = await rig.run(changes_type)
    assert ended.category == "step_decode_error"
    assert (
        "load is annotated to return something else than it returned in step 'load': Expected `int`"
        in ended.message
    )
