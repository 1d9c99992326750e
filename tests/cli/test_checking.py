"""`flowfabric check`: before a deploy, whether runs that wait would go on."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from flowfabric import App, connect
from flowfabric.cli import checking
from flowfabric.contract import limits
from flowfabric.contract.execution import ExecutionList
from flowfabric.contract.step import StepList
from flowfabric.testing import Embedded, Lab, WouldFail, embedded
from flowfabric.worker import Worker
from flowfabric.worker.loading import load_app
from tests.cli.running import answer, flowfabric

APP = """
from pathlib import Path

from flowfabric import App, Context, SyncContext

app = App("shop")


def load(cents: int) -> dict[str, int]:
    Path("called").write_text("load")
    return {"cents": cents}


def pay(cents: int) -> str:
    Path("called").write_text("pay")
    return f"paid {cents}"


@app.task
async def tax(cents: int) -> int:
    return cents // 10


@app.task
async def refund(ctx: Context, cents: int) -> str:
    print("refunding")
    order = await ctx.step("load", load, cents)
    due = await ctx.call(tax, cents=order["cents"])
    receipt = await ctx.step("pay", pay, due)
    verdict = await ctx.wait_for_signal("review", about={"cents": cents})
    return await ctx.step("ship", pay, cents) if verdict.approved else receipt.upper()


@app.task
def rest(ctx: SyncContext, days: int) -> str:
    found = ctx.step("first", pay, days)
    ctx.sleep("a while", f"{days}d")
    return found


@app.task
async def later(name: str) -> str:
    return name
"""
CHANGES = {
    "": [],
    'step("load" -> step("fetch"': ["refund", "it does 'fetch' and asks no more for 'load'"],
    'step("pay" -> step("charge"': ["refund", "it does 'charge' and asks no more for 'pay'"],
    'signal("review" -> signal("approval"': ["refund", "it waits for 'approval' and no more for 'review'"],
    'about={"cents" -> about={"euros"': ["refund", "'review' asks about something else"],
    'cents=order["cents"] -> cents=1': ["refund", "now gets another `cents`"],
    'order["cents"] -> order["price"]': ["refund", "KeyError: 'price' (app_6.py:28)"],
    "-> dict[str, int] -> -> list[int]": ["refund", "load is annotated to return something else"],
    "name: str -> name: int": ["later", "input: "],
    'ctx.step("first" -> ctx.step("other"': ["rest", "it does 'other' and asks no more for 'first'"],
    'print("refunding") -> await ctx.step("log", print)': [],
    'print("refunding") -> await ctx.sleep("cool off", "1d")': [],
    '"ship" -> "send"': [],
}


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A store in which runs of an app wait, at several places in its code."""
    folder = tmp_path_factory.mktemp("shop")
    (folder / "before.py").write_text(APP)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.syspath_prepend(folder)
        sys.modules.pop("before", None)  # a worker of pytest-xdist may set this up twice
        asyncio.run(fill(load_app("before.py"), f"sqlite:///{folder}/shop.db"))
    yield folder


async def fill(app, url: str) -> None:
    async with embedded(url=url, start_ms=time.time_ns() // 1_000_000) as ff:
        await ff.client.submit(app.tasks["later"].using(delay="2d"), name="Ada")
        async with Worker(ff.backend, app):
            refunds = [await ff.client.submit(app.tasks["refund"], cents=cents) for cents in (50, 70, 90)]
            await ff.client.submit(app.tasks["rest"], days=3)
            while not all([await is_asking(ff, run.id) for run in refunds]):
                await ff.advance(seconds=1)


async def is_asking(ff: Embedded, execution_id) -> bool:
    journal = await ff.backend.step.list(StepList(execution_id=execution_id))
    return any(each.key == "review" for each in journal.waitpoints)


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_is_judged_before_it_is_deployed(shop: Path, change: str) -> None:
    """Renamed steps and waits, other arguments and types would fail runs; new steps would not."""
    before, _, now = change.partition(" -> ") if not change.startswith("->") else change.partition(" -> -> ")
    if change.startswith("->"):
        now = f"-> {now}"
    assert before in APP
    name = f"app_{list(CHANGES).index(change)}"
    (shop / f"{name}.py").write_text(APP.replace(before, now) if before else APP)
    (shop / "called").unlink(missing_ok=True)
    done = flowfabric("check", f"{name}.py", "--store", f"sqlite:///{shop}/shop.db", "--json", cwd=shop)
    found = json.loads(done.stdout)["places"]
    failing = {
        (place["kind"], each["message"])
        for place in found
        for each in place["checked"]
        if each["outcome"] != "goes_on"
    }
    assert sum(place["runs"] for place in found) == 5
    if not CHANGES[change]:
        assert (done.returncode, failing) == (0, set())
    else:
        kind, why = CHANGES[change]
        assert done.returncode == 1
        assert [each for each, message in failing if why in message] == [kind], failing
    assert not (shop / "called").exists(), "no step's function runs"


def test_what_people_read(shop: Path) -> None:
    """A line for each place in the code, and each reason once; nothing in the store has changed."""

    async def listed() -> object:
        async with connect(f"sqlite:///{shop}/shop.db") as client:
            return await client.stores.execution.list(ExecutionList())

    before = asyncio.run(listed())
    (shop / "renamed.py").write_text(APP.replace('"pay"', '"charge"'))
    store = ("--store", f"sqlite:///{shop}/shop.db")
    done = flowfabric("check", "renamed.py", *store, "--newest", "2", cwd=shop)
    rows = {tuple(line.split()) for line in done.stdout.splitlines()}
    assert ("refund", "review", "3", "-", "2", "-") in rows
    assert ("later", "delayed", "1", "1", "-", "-") in rows
    assert done.stdout.count("asks no more for 'pay'") == 1
    assert flowfabric("check", "renamed.py", *store, "--new", "charge", cwd=shop).returncode == 0
    annotated = flowfabric("check", "renamed.py", *store, "--format", "github", cwd=shop)
    assert annotated.returncode == 1
    line = APP[: APP.index("async def refund")].count("\n")
    title = "refund%3A 3 of 3 runs that wait for review"
    assert f"::error file=renamed.py,line={line},title={title}::it does 'charge'" in annotated.stdout
    assert asyncio.run(listed()) == before


FAILED = """
from flowfabric import App, Context, PermanentError

app = App("shop")


@app.task
async def part(ctx: Context, n: int) -> int:
    if n == 1:
        raise PermanentError("sold out")
    await ctx.wait_for_signal("review")
    return n


async def release() -> None:
    raise ConnectionError("not now")


@app.task
async def trip(ctx: Context) -> None:
    await ctx.undo("flight", release)
    await ctx.step("flight", lambda: 1)
    raise PermanentError("no visa")


@app.task(retries=1, backoff="1d")
async def whole(ctx: Context) -> int:
    await ctx.wait_for_signal("before")
    return await ctx.call(part, 1)


@app.task(retries=1, backoff="1d")
async def broken(ctx: Context) -> None:
    await ctx.sleep("a moment", "1ms")
    raise ValueError("always")
"""


def test_what_fails_with_any_code_is_no_finding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unchanged code passes, whatever has failed before: a run, one that it has called, or an attempt."""
    (tmp_path / "failed.py").write_text(FAILED)
    monkeypatch.chdir(tmp_path)
    app, url = load_app("failed.py"), f"sqlite:///{tmp_path}/failed.db"

    async def begin() -> None:
        async with embedded(url=url, start_ms=time.time_ns() // 1_000_000) as ff, Worker(ff.backend, app):
            for kind, arguments in (
                ("part", {"n": 1}),
                ("part", {"n": 2}),
                ("broken", {}),
                ("trip", {}),
                ("whole", {}),
            ):
                await ff.client.submit(kind, **arguments)
            states: list[str] = []
            while sorted(states) != ["delayed", "failed", "failed", "suspended", "suspended", "suspended"]:
                await ff.advance(seconds=1)
                states = [run.public_state.value async for run in ff.client.list()]

    asyncio.run(begin())
    found = flowfabric("check", "failed.py", "--store", url, "--strict", "--json", cwd=tmp_path)
    assert found.returncode == 0, found.stdout
    assert len(json.loads(found.stdout)["places"]) == 4
    gone = FAILED.replace('    await ctx.undo("flight", release)\n', "").replace("release", "let_go")
    (tmp_path / "changed.py").write_text(gone)
    found = flowfabric("check", "changed.py", "--store", url, cwd=tmp_path)
    assert found.returncode == 1
    assert "how 'flight' is undone is not known with this code" in found.stdout


def test_histories_are_saved_for_tests(shop: Path) -> None:
    """One run can be checked, too, and an app that does not have the tasks says so."""
    store = ("--store", f"sqlite:///{shop}/shop.db")
    (run,) = answer("list", *store, "--kind", "rest", cwd=shop)["executions"]
    found = answer("check", "before.py", run["execution_id"], *store, "--save", "saved", cwd=shop)
    assert [place["kind"] for place in found["places"]] == ["rest"]
    assert [path.name.partition("-")[0] for path in (shop / "saved").iterdir()] == ["rest"]
    (file,) = (shop / "saved").iterdir()
    (shop / "other.py").write_text(APP.replace('"first"', '"other"'))
    with closing(Lab(load_app(f"{shop}/before.py"), is_awaited=False)) as ff:
        assert ff.replay(file) == "waits for its time"
    with closing(Lab(load_app(f"{shop}/other.py"), is_awaited=False)) as ff:
        with pytest.raises(WouldFail, match="it does 'other' and asks no more for 'first'"):
            ff.replay(file)
        ff.replace("other", lambda days: "paid")
        assert ff.replay(file) == "does 'other'"
    renamed = App("shop")
    renamed.task(name="pause", formerly="rest")(load_app(f"{shop}/before.py").tasks["rest"].function)
    with closing(Lab(renamed, is_awaited=False)) as ff:
        assert ff.replay(file) == "waits for its time"
    (shop / "empty.py").write_text('from flowfabric import App\napp = App("x")\n@app.task\ndef f(): ...\n')
    done = flowfabric("check", "empty.py", *store, cwd=shop)
    assert done.returncode == 0 and "no such task: later (1), refund (3), rest (1)" in done.stderr
    done = flowfabric("check", "empty.py", *store, "--all-tasks", "--format", "github", cwd=shop)
    assert done.returncode == 5
    assert "::error title=refund::3 runs wait for the task refund, which this app has not\n" in done.stdout


async def test_runs_behind_many_others_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """A page of a list may be empty although more follows."""
    monkeypatch.setattr(limits, "LIST_LOOKED_AT_MAX", 3)
    async with embedded() as ff:
        for kind in ("rare", *["common"] * 30):
            await ff.client.submit(kind)
        places = await checking._waiting(Mock(), ff.client, None, 1)
    assert {place.kind: place.runs for place in places} == {"rare": 1, "common": 30}


def test_a_backlog_does_not_hide_runs_that_have_begun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are older than new runs, and only they have steps."""
    url = f"sqlite:///{tmp_path}/shop.db"
    monkeypatch.chdir(tmp_path)
    (tmp_path / "backlog.py").write_text(APP)
    (tmp_path / "after_backlog.py").write_text(APP.replace('step("first"', 'step("other"'))

    async def pile_up(app) -> None:
        async with embedded(url=url) as ff:
            async with Worker(ff.backend, app):
                await ff.client.submit("rest", days=1)
                await ff.advance(hours=1)
            await ff.advance(days=1)
            await ff.client.submit_many("rest", [{"days": 1}] * 3)

    asyncio.run(pile_up(load_app("backlog.py")))
    done = flowfabric("check", "after_backlog.py", "--store", url, "--newest", "2", "--json", cwd=tmp_path)
    assert (done.returncode, [place["runs"] for place in json.loads(done.stdout)["places"]]) == (1, [3, 1])
    mistyped = flowfabric("check", "backlog.py", "--store", url, "--task", "rets", cwd=tmp_path)
    assert "nothing is checked: the app has no task rets" in mistyped.stderr
