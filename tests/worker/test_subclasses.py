"""Members of enums as names, and values of subclasses of built-in types, mean their plain value."""

from __future__ import annotations

import enum
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest
from django.utils.safestring import mark_safe

import flowfabric
from flowfabric import App, Context, PermanentError, SyncContext, TaskFailed
from flowfabric.backends import connect
from flowfabric.client.http import HttpStores
from flowfabric.client.values import TypedDecoder, encode_json
from flowfabric.contract import schedule
from flowfabric.contract.states import PublicState
from flowfabric.rules import schedule as schedule_rules
from flowfabric.server.run import running
from flowfabric.worker import Worker, step_names
from tests.payloads.conftest import STORES


def member(text: str) -> str:
    """Since Python 3.11 it is formatted as `Name.MEMBER`."""
    return enum.Enum("Name", {text.upper(): text}, type=str)[text.upper()]


def str_enum(text: str) -> str:
    return enum.StrEnum("Name", {text.upper(): text})[text.upper()]


# Names outside of tasks ---------------------------------------------------------------------------------------------


@pytest.fixture(params=[*STORES, "server"])
async def url(request, tmp_path):
    if request.param in STORES:
        yield STORES[request.param](tmp_path)
    else:
        async with running("sqlite:///:memory:") as found:
            yield found


@pytest.mark.parametrize("n", [member, str_enum])
async def test_another_program_finds_all_by_its_text(url: str, n) -> None:
    app, plain_app = App(n("shop")), App("shop")
    limits = {"quota": n("slots"), "budget": n("money"), "max_running": 2}

    @app.task(name=n("pack"), queue=n("fast"), requires=[n("gpu")], **limits)
    async def pack(ctx: Context) -> None:
        await ctx.usage.report(cents=5)
        raise PermanentError("no", category=n((await ctx.wait_for_signal("go")).value))

    plain_app.task(name="pack", queue="fast")(pack.function)

    async with (
        flowfabric.connect(url, namespace=n("eu")) as ff,
        flowfabric.connect(url, namespace="eu") as other,
    ):
        await ff.quotas.set(n("slots"), max_running=1)
        await ff.budgets.set(n("money"), {n("cents"): 10})
        await ff.schedules.set(pack, n("@yearly"), name=n("new-year"))
        options = {
            "idempotency_key": n("A-1"),
            "fairness_key": n("acme"),
            "tags": {n("shop.city"): n("Rome")},
        }
        run = await ff.submit(pack.using(**options))
        await run.signal(n("go"), "sold_out", by=n("anna"))

        async def reopen():
            return HttpStores(url)

        factory = reopen if url.startswith("http") else None
        async with Worker(
            other.stores, plain_app, namespace="eu", capabilities=["gpu"], stores_factory=factory
        ):
            with pytest.raises(TaskFailed, match="permanent/sold_out"):
                await run.result(timeout=20)
        for client, name in ((ff, n), (other, str)):
            runs = client.list(queue=name("fast"), task=name("pack"), tag=name("shop.city=Rome"))
            assert [each.execution_id async for each in runs] == [run.id]
            assert (await client.budgets.describe(name("money"))).used == {"cents": 5}
            assert (await client.quotas.describe(name("slots"))).max_running == 1
            assert await client.schedules.describe(name("new-year"))
            assert [each.name async for each in client.schedules.list()] == ["new-year"]
        assert await ff.schedules.delete(n("new-year"))


async def test_a_schedule_of_an_earlier_version_moves_to_its_text(tmp_path, monkeypatch) -> None:
    """It was stored under the formatted name, where no list found it. It must not go on beside a new one."""
    name, url = member("report"), f"sqlite:///{tmp_path}/store.db"
    async with flowfabric.connect(url) as ff:
        with monkeypatch.context() as earlier:
            for module in (schedule, schedule_rules):
                earlier.setattr(module, "plain", lambda text: text)
            await ff.schedules.set("count", "1h", name=name)
        await ff.schedules.pause(f"{name}")
        await ff.schedules.set("count", "1h", name=name)
        assert [(each.name, each.is_paused) async for each in ff.schedules.list()] == [("report", True)]
        assert not await ff.schedules.delete(f"{name}")
    backend = await connect(url)
    assert not (await backend.maintenance.fsck()).findings
    await backend.close()


# Names in tasks -----------------------------------------------------------------------------------------------------

app = App("names")
KINDS = {"member": member, "safe": mark_safe}
done: list[str] = []


def pay(key: str) -> None:
    done.append(key)
    if done.count(key) == 1:
        raise ConnectionError


def refund() -> None:
    done.append("refund")


@app.task
async def order(ctx: Context, kind: str) -> None:
    n = KINDS.get(kind, str)
    await ctx.undo(n("pay"), refund)
    await ctx.using(retries=1).step(n("pay"), pay, await ctx.step_key(n("pay")))
    await ctx.step(n("ship"), done.append, "ship", formerly=n("send"))
    await ctx.first(n("choice"), early="1s", late="2s")
    await ctx.sleep(n("nap"), "1s")
    await ctx.callback(n("hook"))
    await ctx.inbox(n("chat")).get()
    await ctx.wait_for_signal(n("go"))
    raise PermanentError


@app.task
def plain_order(ctx: SyncContext, kind: str) -> None:
    n = KINDS.get(kind, str)
    ctx.undo(n("pay"), lambda: done.append("refund"))
    ctx.using(retries=1).step(n("pay"), pay, ctx.step_key(n("pay")))
    ctx.step(n("ship"), done.append, "ship")
    ctx.inbox(n("chat")).get()
    ctx.wait_for_signal(n("go"))
    raise PermanentError


@pytest.fixture
def flowfabric_app():
    return app


def begin(ff, task, kind: str):
    done.clear()
    run = ff.submit(task, kind=kind)
    ff.advance(minutes=1)
    run.signal(KINDS.get(kind, str)("chat"))
    return run


def finish(run) -> list[str]:
    """Return the names of its steps. Each effect has come once, the payment by one key."""
    run.signal("go")
    with suppress(TaskFailed):
        run.result()
    assert done == [done[0], done[0], "ship", "refund"]
    return [step.name for step in run.steps()]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("task", [order, plain_order], ids=["async", "plain"])
def test_steps_are_stored_by_their_text(ff, task, kind: str) -> None:
    assert finish(begin(ff, task, kind)) == finish(begin(ff, task, "str"))


@pytest.mark.parametrize("task", [order, plain_order], ids=["async", "plain"])
def test_a_run_of_an_earlier_version_goes_on(ff, task, monkeypatch) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr(step_names, "plain", lambda text: text)
        run = begin(ff, task, "member")
    names = finish(run)
    assert {"Name.PAY: try 2", "Name.CHAT: 1"} <= {*names}
    assert not {"pay: try 2", "chat: 1", "choice: early"} & {*names}


async def test_a_rerun_pays_again_after_the_refund(rig) -> None:
    """The undo function and the key belong to the step, so both end with it."""
    shop, effects = App("shop"), []

    @shop.task
    async def buy(ctx: Context) -> None:
        name = member("pay")
        await ctx.step(name, effects.append, await ctx.step_key(name))
        await ctx.undo(name, effects.append, "refund")
        if "refund" not in effects:
            raise PermanentError

    async with Worker(rig.stores, shop):
        run = await flowfabric.Client(rig.stores).submit(buy)
        await rig.undoer(run.id, PublicState.COMPLETED)
        await run.rerun()
        await run.result(timeout=20)
    assert len(set(effects)) == 3


# Values -------------------------------------------------------------------------------------------------------------


def of_subclass(kind: type, *args, **options):
    return type("Own", (kind,), {})(*args, **options)


def of_numpy(name: str, value: object):
    return type(name, (), {"__module__": "numpy", "item": lambda _: value})()


TWICE = {"fold": 1, "tzinfo": ZoneInfo("Europe/Berlin")}
MADE = [
    (str, ("x",), {}),
    (int, (3,), {}),
    (float, (1.5,), {}),
    (Decimal, ("1.50",), {}),
    (bytes, (b"x",), {}),
    (date, (2024, 1, 2), {}),
    (time, (1, 2, 3, 4), {}),
    (timedelta, (1, 2, 3), {}),
    (datetime, (2024, 1, 2, 3, 4, 5, 6), {}),
    (datetime, (2024, 1, 2), {"tzinfo": UTC}),
    (datetime, (2024, 10, 27, 2, 30), TWICE),
]


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        *((of_subclass(kind, *args, **options), kind(*args, **options)) for kind, args, options in MADE),
        (mark_safe("<b>"), "<b>"),
        (of_numpy("int64", 3), 3),
        (of_numpy("bool", True), True),
    ],
)
def test_values_are_stored_as_their_base_type(value, plain) -> None:
    assert encode_json([value, None], whole=True) == encode_json([plain, None])


class Masked(str):
    __slots__ = ()

    def __str__(self) -> str:
        return "***"


class Finer(datetime):
    """As a time with nanoseconds."""

    __hash__ = datetime.__hash__

    def __ne__(self, other: object) -> bool:
        return True


@pytest.mark.parametrize("value", [Masked("secret"), Finer(2024, 1, 2), Finer(2024, 1, 2, tzinfo=UTC)])
def test_a_value_that_would_change_is_refused(value) -> None:
    with pytest.raises(ValueError, match="would be stored as another value"):
        encode_json(value, whole=True)
    assert b"secret" not in encode_json(value)


def test_an_annotation_may_be_a_subclass_of_a_date() -> None:
    """freezegun puts one in the place of `datetime`."""
    value = of_subclass(datetime, 2024, 1, 2, tzinfo=UTC)
    arrived = TypedDecoder(type(value), "when").decode(encode_json(value))
    assert (arrived, type(arrived)) == (value, type(value))
