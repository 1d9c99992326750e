"""Finished runs as files for other programs, and what they cost."""

from __future__ import annotations

import csv
import json
import subprocess
import sys
from pathlib import Path

import pytest
from pyarrow import parquet

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.cli import exporting
from flowfabric.contract import limits
from flowfabric.contract.payloads import Payload
from flowfabric.payloads.keys import new_key
from tests.cli.running import environment, flowfabric
from tests.conformance.world import START_MS, World

APP = """
from flowfabric import App, Context, PermanentError

app = App("shop")

@app.task
async def answer(ctx: Context, customer: str, tokens: int) -> dict[str, str]:
    async def ask() -> dict[str, object]:
        usage = {"input_tokens": tokens, "output_tokens": 1}
        return {"model": "m", "content": "yes", "usage": usage, "cost_usd": 0.1}
    await ctx.step("ask", ask)
    return {"text": "=1+1"}

@app.task
async def fail(ctx: Context) -> None:
    raise PermanentError("=cmd|' /C calc'!A0")
"""


SEALED = """
import asyncio, flowfabric
from app import answer, app
from flowfabric.worker import Worker

async def main():
    async with flowfabric.connect({store!r}) as ff, Worker(ff.stores, app):
        await (await ff.submit(answer, customer="hidden", tokens=1)).result(timeout=30)

asyncio.run(main())
"""


@pytest.fixture
def store(tmp_path: Path) -> str:
    """A store with finished runs of two customers, one that failed, and one that waits."""
    (tmp_path / "app.py").write_text(APP)
    url = f"sqlite:///{tmp_path}/work.db"
    program = f"""
import asyncio, flowfabric
from app import answer, app, fail
from flowfabric.worker import Worker

async def main():
    async with flowfabric.connect({url!r}) as ff, Worker(ff.stores, app):
        for customer, tokens in (("acme", 10), ("acme", 20), ("=b", 5)):
            await (await ff.submit(answer, customer=customer, tokens=tokens)).result(timeout=30)
        try:
            await (await ff.submit(fail.using(tags={{"app.customer": "acme"}}))).result(timeout=30)
        except flowfabric.TaskFailed:
            pass
    async with flowfabric.connect({url!r}) as ff:
        await ff.submit(answer, customer="late", tokens=1)

asyncio.run(main())
"""
    run_program(tmp_path, program)
    return url


def run_program(folder: Path, program: str, variables: dict[str, str] | None = None) -> None:
    """Run a program beside `app.py`."""
    subprocess.run(
        [sys.executable, "-c", program], cwd=folder, env=environment(variables), check=True, timeout=60
    )


def test_runs_as_files(store: str, tmp_path: Path) -> None:
    """JSON lines, Parquet and CSV have the same runs; text that begins like a formula stays text."""
    lines = [json.loads(line) for line in flowfabric("export", "--store", store).stdout.splitlines()]
    assert [each["state"] for each in lines] == ["completed"] * 3 + ["failed"]
    assert lines[0]["input"] == {"customer": "acme", "tokens": 10} and lines[0]["result"] == {"text": "=1+1"}
    assert (lines[0]["input_tokens"], lines[0]["cost_usd"]) == (10, 0.1)
    for name in ("runs.jsonl", "runs.parquet", "runs.csv"):
        assert flowfabric("export", tmp_path / name, "--store", store).returncode == 0
    assert [json.loads(line) for line in (tmp_path / "runs.jsonl").read_text().splitlines()] == lines
    table = parquet.read_table(tmp_path / "runs.parquet").to_pylist()
    assert [row["id"] for row in table] == [each["id"] for each in lines]
    assert json.loads(table[0]["input"]) == lines[0]["input"] and table[0]["ended_at"].tzinfo is not None
    with (tmp_path / "runs.csv").open(encoding="utf-8-sig", newline="") as file:
        cells = list(csv.DictReader(file))
    assert cells[3]["message"] == "'=cmd|' /C calc'!A0" and cells[0]["input_tokens"] == "10"
    only = flowfabric("export", "--task", "fail", "--since", "1h", "--store", store).stdout
    assert [json.loads(line)["task"] for line in only.splitlines()] == ["fail"]
    assert not flowfabric("export", "--until", "1h", "--store", store).stdout
    assert flowfabric("export", tmp_path / "runs.csv", "--store", store).returncode == 2
    assert flowfabric("export", tmp_path / "runs", "--store", store).returncode == 2
    assert not list(tmp_path.glob("*.part"))


def test_cost_by_customer_and_month(store: str, tmp_path: Path) -> None:
    """One command adds it up, by an argument or a tag."""
    sums = [
        json.loads(line)
        for line in flowfabric("export", "--by", "customer", "--json", "--store", store).stdout.splitlines()
    ]
    found = {each["of"]: (each["runs"], each["input_tokens"], each["cost_usd"]) for each in sums}
    assert found == {"": (1, 0, 0), "=b": (1, 5, 0.1), "acme": (2, 30, 0.2)}
    assert "acme" in flowfabric("export", "--by", "app.customer", "--store", store).stdout
    flowfabric("export", tmp_path / "cost.csv", "--by", "customer", "--store", store)
    assert "'=b" in (tmp_path / "cost.csv").read_text(encoding="utf-8-sig")


def test_values_that_cannot_be_read(store: str, tmp_path: Path) -> None:
    """They are written as stored, with a note, and keep no other run from being exported."""
    keys, others = tmp_path / "keys", tmp_path / "others"
    for file in (keys, others):
        file.write_text(new_key(file.name))
        file.chmod(0o600)
    sealed = {"FLOWFABRIC_PAYLOAD_KEYS": str(keys)}
    run_program(tmp_path, SEALED.format(store=store), sealed)
    for variables in ({}, {"FLOWFABRIC_PAYLOAD_KEYS": str(others)}):
        done = flowfabric("export", "--store", store, variables=variables)
        lines = [json.loads(line) for line in done.stdout.splitlines()]
        assert done.returncode == 0 and len(lines) >= 5 and "$flowfabric" in lines[-1]["input"]
        assert "cannot read" in done.stderr and "FLOWFABRIC_PAYLOAD_KEYS" in done.stderr
        done = flowfabric("export", "--by", "customer", "--store", store, variables=variables)
        assert "acme" in done.stdout and "FLOWFABRIC_PAYLOAD_KEYS" in done.stderr
    done = flowfabric("export", "--store", store, variables=sealed)
    assert json.loads(done.stdout.splitlines()[-1])["input"]["customer"] == "hidden" and not done.stderr


CALLING = """
import asyncio, flowfabric
from flowfabric import App, Context
from flowfabric.worker import Worker

app = App("agents")

@app.task
async def summarize(ctx: Context, tokens: int) -> None:
    await ctx.step("ask", lambda: {{"model": "m", "usage": {{"input_tokens": tokens, "output_tokens": 1}}}})

@app.task
async def research(ctx: Context) -> None:
    await ctx.map(summarize, [1, 2])

@app.task
async def serve(ctx: Context, customer: str) -> None:
    await ctx.call(summarize, 10)
    await ctx.call(research)

async def main():
    async with flowfabric.connect({store!r}) as ff, Worker(ff.stores, app):
        await (await ff.submit(serve.using(tags={{"app.plan": "pro"}}), customer="acme")).result(timeout=30)

asyncio.run(main())
"""


def test_called_tasks_cost_their_callers_customer(tmp_path: Path) -> None:
    """A run without the argument or tag has that of its nearest caller."""
    store = f"sqlite:///{tmp_path}/work.db"
    run_program(tmp_path, CALLING.format(store=store), {})
    for by, value in (("customer", "acme"), ("app.plan", "pro")):
        lines = flowfabric("export", "--by", by, "--json", "--store", store).stdout.splitlines()
        assert [(each["of"], each["input_tokens"]) for each in map(json.loads, lines)] == [(value, 13)]


CHAINED = """
import asyncio, flowfabric
from flowfabric import App, Context
from flowfabric.worker import Worker

app = App("chain")

@app.task
async def fetch() -> str:
    return "text"

@app.task
async def summarize(ctx: Context, text: str) -> str:
    await ctx.step("ask", lambda: {{"model": "m", "usage": {{"input_tokens": 7, "output_tokens": 1}}}})
    return text[0]

async def main():
    flow = app.workflow("chain")
    async with flowfabric.connect({store!r}) as ff, Worker(ff.stores, app):
        await (await ff.submit(flow.add(summarize, flow.add(fetch).result))).result(timeout=30)

asyncio.run(main())
"""


def test_inputs_from_other_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run and its cost are exported when these are too large for one answer, and when they are gone."""
    store = f"sqlite:///{tmp_path}/work.db"
    run_program(tmp_path, CHAINED.format(store=store))

    def exported(task: str) -> tuple[dict, str]:
        done = flowfabric("export", "--task", task, "--store", store)
        return json.loads(done.stdout), done.stderr

    whole = exported("summarize")
    assert whole[0]["input"] == {"text": "text"} and whole[0]["input_tokens"] == 7
    monkeypatch.setattr(limits, "MERGED_BYTES_MAX", 2)
    assert exported("summarize") == whole
    assert flowfabric("rerun", exported("fetch")[0]["id"], "--store", store).returncode == 0
    row, note = exported("summarize")
    assert row == {**whole[0], "input": None} and "left out" in note


def test_a_step_that_a_rerun_repeats_was_paid_twice(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    store = f"sqlite:///{tmp_path}/work.db"
    program = SEALED.format(store=store).replace("await (await", "await (run := await")
    rerun = "\n        await run.rerun(from_step='ask')\n        await run.result(timeout=30)"
    run_program(tmp_path, program.replace("(timeout=30)", "(timeout=30)" + rerun * 2))
    row = json.loads(flowfabric("export", "--store", store).stdout)
    assert (row["calls"], row["input_tokens"], row["cost_usd"]) == (3, 3, 0.3)


async def test_a_run_that_ends_again_meanwhile_is_left_to_a_later_export():
    """Its row would have the state of one end and the result of the other."""
    clock = ManualClock(start_ms=START_MS)
    store = await backends.connect("sqlite:///:memory:", clock=clock)
    try:
        world = World(store, clock)
        run = (await world.leased()).execution_id
        await world.execution.cancel(run, reason="enough")
        (listed,) = (await world.execution.list()).executions
        clock.advance(1)
        await world.execution.replay(run)
        await world.execution.complete(await world.claim_one(), result=Payload(b"1"))
        assert await exporting._row(store, listed, exporting._Gaps()) is None
    finally:
        await store.close()
