"""Logs and reports name the place of every kind of failure. The messages of exceptions can stay out of both."""

import subprocess
import sys

import pytest

from flowfabric.telemetry.exception_texts import VARIABLE
from tests.cli.running import environment
from tests.telemetry.collector import collecting
from tests.telemetry.test_sentry import events

PROGRAM = r"""
import asyncio, flowfabric
from flowfabric import App, Context, PermanentError, SyncContext
from flowfabric.telemetry import log
from flowfabric.worker import Worker

TEXT = "pri" + "vate"
ERRORS = {
    "plain": ValueError(TEXT),
    "word": PermanentError(TEXT),
    "dashes": ValueError(f"bad key\n-----BEGIN {TEXT}\n{TEXT}"),
    "quoting": ValueError(f'\nTraceback (most recent call last):\n  File "m.py", line 1, in f\n    {TEXT}\nKeyError'),
    "syntax": SyntaxError("invalid", ("made.py", 1, 1, TEXT)),
    "long": ValueError(f"{TEXT}\n" * 9_000),
}
app = App("failing")

def deep(kind="plain"):
    raise ERRORS[kind].with_traceback(None)

async def later():
    deep()

@app.task(retries=0)
async def fail(ctx: Context, way: str):
    if way == "step":
        await ctx.step("one", later)
    if way == "group":
        async with asyncio.TaskGroup() as group:
            group.create_task(later())
    deep(way)

@app.task(retries=0, process=True)
def apart(ctx: SyncContext):
    ctx.step("one", deep)

async def main():
    async with flowfabric.connect("sqlite:///:memory:") as ff, Worker(ff.stores, app):
        runs = [await ff.submit(fail, way) for way in (*ERRORS, "step", "group")] + [await ff.submit(apart)]
        await asyncio.gather(*(run.result(timeout=60) for run in runs), return_exceptions=True)
        for run in runs:
            stored = (await run.attempts())[0].failure.traceback
            assert "in deep" in stored and TEXT in stored
    asyncio.get_running_loop().create_future().set_exception(ValueError(TEXT))

if __name__ == "__main__":
    log.configure()
    asyncio.run(main())
"""
FAILURES = 9


@pytest.mark.parametrize(("setting", "has_texts"), [("", True), (" OFF ", False)])
def test_places_stay_and_texts_follow_the_setting(setting, has_texts, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    with collecting() as collector:
        variables = environment({"SENTRY_DSN": f"http://key@{collector.address}/1", VARIABLE: setting})
        done = subprocess.run(
            [sys.executable, "program.py"],
            cwd=tmp_path,
            env=variables,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        found = events(collector)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("in deep") == len(found) == FAILURES
    assert "never retrieved" in done.stderr and ("private" in done.stderr) is has_texts
    assert ("private" in str(found)) is has_texts
    for event in found:
        cause = event["exception"]["values"][0]
        assert cause["type"] in ("ValueError", "PermanentError", "SyntaxError")
        assert cause["stacktrace"]["frames"][-1]["function"] == "deep"
