"""What a wait is answered with."""

from __future__ import annotations

import pytest

from flowfabric import App, Context, distinct
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.suspension import WaitpointList
from flowfabric.worker import Worker
from flowfabric.worker.answers import encode_about
from tests.worker.rig import Rig, until

app = App("answers")
seen: list[object] = []


@pytest.fixture(autouse=True)
def clean(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    seen.clear()


@app.task
async def look_twice(ctx: Context) -> None:
    """Get an answer when it comes, and again when the handler starts once more."""
    seen.append((await ctx.wait_for_signal("first")).value)
    await ctx.wait_for_signal("second")


@pytest.mark.parametrize(
    ("payload", "value"),
    [
        (Payload(b"\x00\xff", "application/octet-stream"), b"\x00\xff"),
        (Payload(b"", "text/plain"), b""),
        (
            Payload(b'{"b": [1, 2.5, null], "a": "\xc3\xa9"}', JSON_CONTENT_TYPE),
            {"b": [1, 2.5, None], "a": "\u00e9"},
        ),
        (Payload(b"null", JSON_CONTENT_TYPE), None),
    ],
    ids=["bytes", "nothing", "object", "null"],
)
async def test_an_answer_stays_the_same(rig: Rig, payload: Payload, value: object) -> None:
    """Every start of the handler sees the same value, also where it is no JSON."""
    async with Worker(rig.stores, app):
        run = await rig.submit(look_twice)
        for key in ("first", "second"):
            await rig.answer(run, key, payload)
        await rig.result(run)
    assert seen == [value, value]


async def test_a_new_wait_reads_no_signals(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """The answers that a run has had are not read for each of its waits."""
    monkeypatch.setattr(rig.stores.signal, "list", seen.append)
    async with Worker(rig.stores, app):
        run = await rig.submit(look_twice)
        for key in ("first", "second"):
            await rig.answer(run, key)
        await rig.result(run)
    assert seen == [None, None]


@app.task(retries=3)
async def pay_what_changes(ctx: Context, cents: list[int]) -> None:
    """Ask for an amount that is another one whenever the handler starts."""
    seen.append(None)
    verdict = await ctx.wait_for_signal("pay", about=cents[len(seen) - 1])
    seen.append(verdict)


async def test_an_approval_counts_for_what_was_shown(rig: Rig) -> None:
    """A handler that asks about something else after it started again does not get the answer, and is not retried."""
    async with Worker(rig.stores, app):
        run = await rig.submit(pay_what_changes, cents=[100, 1_000_000])
        await rig.answer(run, "pay", name="approved")
        ended = await rig.result(run)
    assert (ended.category, seen) == ("about_changed", [None, None])
    assert "'pay' asks about something else" in ended.message


def test_what_is_shown_is_the_same_everywhere() -> None:
    """Sets, whose order differs between processes, are shown in one order; all else stays in its own."""
    one, other = (
        {"to": {0, 8}, "by": [{"b": 1, "a": 2}, 3, 1]},
        {"to": {8, 0}, "by": [{"b": 1, "a": 2}, 3, 1]},
    )
    assert list(one["to"]) != list(other["to"])
    assert (
        encode_about("pay", one)
        == encode_about("pay", other)
        == Payload(b'{"to":[0,8],"by":[{"b":1,"a":2},3,1]}')
    )


@pytest.mark.parametrize(
    ("about", "message"),
    [("x" * 70_000, "at most 65536 bytes"), (object(), "cannot be shown: object has no JSON")],
)
async def test_what_cannot_be_shown(rig: Rig, about: object, message: str) -> None:
    """A question that nobody can be shown fails at once, and says why."""

    task = App("large")

    @task.task(retries=3)
    async def ask(ctx: Context) -> None:
        seen.append(None)
        await ctx.wait_for_signal("review", about=about)

    async with Worker(rig.stores, task):
        ended = await rig.run(ask)
    assert (len(seen), message in ended.message) == (1, True), ended.message


@app.task
async def wait_by_name(ctx: Context) -> str:
    """Wait for what takes no token."""
    await ctx.sleep("nap", "1ms")
    return (await ctx.wait_for_signal("review", about="x", signers=distinct(1))).last.source


@app.task
async def wait_by_token(ctx: Context) -> None:
    """Wait for a service."""
    await ctx.callback("paid")


async def test_without_a_secret(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where nobody has set a secret runs sleep and ask people; what needs a token says what is missing."""
    monkeypatch.delenv("FF_WAITPOINT_HMAC_SECRET")
    async with Worker(rig.stores, app):
        run = await rig.submit(wait_by_name)

        async def is_asking() -> bool:
            page = await rig.stores.suspension.list_waitpoints(WaitpointList(execution_id=run))
            return any(each.key == "review" for each in page.waitpoints)

        await until(is_asking)
        await rig.answer(run, "review", name="approved")
        assert (await rig.result(run)).result.data == b'"operator"'
        assert "FF_WAITPOINT_HMAC_SECRET" in (await rig.run(wait_by_token)).message


@app.task
async def ask_two(ctx: Context) -> list[str]:
    """Ask two people."""
    return [*(await ctx.wait_for_signal("review", signers=distinct(2))).sources]


async def test_only_those_who_decided_are_named(rig: Rig) -> None:
    """Whoever sends other signals has decided nothing, however many and large they are."""
    async with Worker(rig.stores, app):
        run = await rig.submit(ask_two)
        for number in range(20):
            assert not await rig.answer(
                run, "review", b'"%s"' % (b"x" * 60_000), name="comment", actor=f"{number}"
            )
        assert not await rig.answer(run, "review", name="approved", actor="anna")
        assert await rig.answer(run, "review", name="approved", actor="ben")
        assert (await rig.result(run)).result.data == b'["anna","ben"]'
