"""Approval links in handlers: `distinct` sends people links, and waits for what they decide."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from flowfabric import App, Context, Misuse, StepFailed, SyncContext, Task, distinct
from flowfabric.contract.approval_links import LinkUse
from flowfabric.contract.execution import ExecutionReplay
from flowfabric.contract.states import BlockingReason, PublicState
from flowfabric.worker import Worker
from tests.worker.rig import Rig

app = App("links")
sent: dict[str, str] = {}
done: Counter[str] = Counter()


@pytest.fixture(autouse=True)
def clean(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    done.clear()
    sent.clear()


@app.task
async def ask_by_link(ctx: Context) -> str:
    """Send two people links, then wait for both."""
    both = distinct(2, people=("anna", "ben"), tell=sent.__setitem__)
    done["starts"] += 1
    verdict = await ctx.wait_for_signal("review", about="x", signers=both)
    return ", ".join(verdict.sources)


@app.task
def ask_by_link_plainly(ctx: SyncContext) -> str:
    """The same in a plain function."""
    both = distinct(2, people=("anna", "ben"), tell=sent.__setitem__)
    done["starts"] += 1
    return ", ".join(ctx.wait_for_signal("review", about="x", signers=both).sources)


@pytest.mark.parametrize("task", [ask_by_link, ask_by_link_plainly], ids=["async", "plain"])
async def test_people_get_links(rig: Rig, monkeypatch: pytest.MonkeyPatch, task: Task[..., str]) -> None:
    """Each person is sent a link once, whatever happens to the handler, and decides by it."""
    monkeypatch.setenv("FF_PUBLIC_URL", "https://ff.example.org")
    async with Worker(rig.stores, app):
        run = await rig.submit(task)
        await rig.until_state(run, PublicState.SUSPENDED)
        links, sent["anna"], sent["ben"] = dict(sent), "", ""
        for _, link in sorted(links.items()):
            assert link.startswith("https://ff.example.org/approve?code=")
            code = link.partition("=")[2]
            await rig.stores.suspension.use_link(LinkUse(code=code, decision="approved"))
        assert (await rig.result(run)).result.data == b'"anna, ben"'
    assert (done["starts"], sent) == (2, {"anna": "", "ben": ""})


async def test_people_are_told_when_they_are_asked_again(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A replay from a wait on sends new links, once each: the old ones open nothing any more."""
    monkeypatch.setenv("FF_PUBLIC_URL", "https://ff.example.org")
    async with Worker(rig.stores, app):
        run = await rig.submit(ask_by_link)
        former: list[dict[str, str]] = []
        for _ in range(3):
            await rig.until_state(run, PublicState.SUSPENDED)
            assert not [link for links in former for link in links.values() if link in sent.values()]
            former.append(dict(sent))
            for _, link in sorted(former[-1].items()):
                code = link.partition("=")[2]
                await rig.stores.suspension.use_link(LinkUse(code=code, decision="approved"))
            assert (await rig.result(run)).result.data == b'"anna, ben"'
            assert sent == former[-1]
            await rig.stores.execution.replay(ExecutionReplay(execution_id=run, from_step="review"))


async def test_links_take_an_address(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that nobody told where people reach the server says so, and sends nobody half a link."""
    monkeypatch.delenv("FF_PUBLIC_URL", raising=False)
    async with Worker(rig.stores, app):
        ended = await rig.result(await rig.submit(ask_by_link))
    assert "FF_PUBLIC_URL" in ended.message
    assert not sent


@app.task
async def ask_while_asleep(ctx: Context) -> None:
    await asyncio.gather(ctx.sleep("nap", "1h"), ctx.wait_for_signal("review", about="x"))


async def test_people_count_before_timers(rig: Rig) -> None:
    """A run that sleeps and asks people at the same time waits for them, for whoever looks for that."""
    async with Worker(rig.stores, app):
        run = await rig.submit(ask_while_asleep)
        waiting = await rig.until_state(run, PublicState.SUSPENDED)
    assert waiting.state_vector.blocking_reason is BlockingReason.WAITING_FOR_APPROVAL


@app.task
async def go_on_without(ctx: Context) -> None:
    def fail(person: str, link: str) -> None:
        raise ConnectionError(person)

    with pytest.raises(StepFailed):
        await ctx.wait_for_signal("review", signers=distinct(1, people=["anna"], tell=fail))
    await ctx.sleep("nap", "1h")


async def test_who_cannot_be_told(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A link that cannot be sent fails the wait like a step; a handler that catches it can wait for other things."""
    monkeypatch.setenv("FF_PUBLIC_URL", "https://ff.example.org")
    async with Worker(rig.stores, app):
        await rig.until_state(await rig.submit(go_on_without), PublicState.SUSPENDED)


def test_people_and_how_to_tell_them_go_together() -> None:
    """Names without a way to tell them, or one text instead of names, are refused at once."""
    for people, tell in ((("anna",), None), ((), print), ("anna", print)):
        with pytest.raises(Misuse, match="list of names"):
            distinct(1, people=people, tell=tell)


@app.task
async def asks_beside_a_wait(ctx: Context) -> None:
    signers = distinct(1, people=("anna",), tell=lambda person, _: done.update([person]))
    await asyncio.gather(
        ctx.wait_for_signal("review", about=b"\xff", signers=signers), ctx.wait_for_signal("other")
    )


async def test_a_start_during_the_wait_sends_no_link_again(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_PUBLIC_URL", "https://ff.example.org")
    async with Worker(rig.stores, app):
        run = await rig.submit(asks_beside_a_wait)
        assert await rig.answer(run, "other")
        await rig.until_state(run, PublicState.SUSPENDED)
    assert done == {"anna": 1}
