"""Deciding what runs ask, from a shell."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import requests

from tests.cli.running import Dev, answer, dev, flowfabric

APP = """
from flowfabric import App, Context, distinct

app = App("asking")


def look() -> str:
    return "seen"


@app.task
async def publish(ctx: Context, text: str) -> str:
    await ctx.step("look", look)
    verdict = await ctx.wait_for_signal("review", about={"text": text}, signers=distinct(2), timeout="1h")
    if not verdict.approved:
        return f"refused: {verdict.reason}"
    return f"by {' and '.join(verdict.sources)}; {(await ctx.wait_for_signal('where')).value}"


@app.task
async def vote(ctx: Context) -> str:
    await ctx.sleep("think", "1ms")
    return (await ctx.wait_for_signal("go on", signers=distinct(1))).last.source


@app.task
async def nap(ctx: Context) -> None:
    await ctx.sleep("nap", "1h")
"""


@pytest.fixture(scope="module")
def asking(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    """A `dev` with a task that asks two people."""
    with dev(tmp_path_factory.mktemp("asking"), app=APP) as found:
        yield found


def suspended(asking: Dev, kind: str, *arguments: str) -> str:
    """Submit a run and return its short id when it waits."""
    made: Any = answer("submit", kind, *arguments, cwd=asking.folder)["execution_id"]
    while answer("describe", made, cwd=asking.folder)["public_state"] != "suspended":
        pass
    return made[-36:][:8]


def test_two_people_approve_and_a_signal_follows(asking: Dev) -> None:
    """Each sees what is approved; one person counts once; what is answered is no longer listed or taken."""
    run = suspended(asking, "publish", "-i", '{"text": "the news"}')
    sleeps = suspended(asking, "nap")
    (row,) = answer("approvals", cwd=asking.folder)["approvals"]
    assert (row["key"], row["about"], "token" in row) == ("review", '{"text":"the news"}', False)
    listed = flowfabric("approvals", cwd=asking.folder).stdout
    assert run in listed and "approval" in listed and sleeps not in listed
    described = flowfabric("describe", run, cwd=asking.folder).stdout
    assert "waits       review, since " in described and "finished    look\n" in described
    assert f"flowfabric approve {run}" in described and "live worker" not in described
    told = [flowfabric("approve", run, "--as", name, cwd=asking.folder) for name in ("anna", "anna")]
    assert "anna had approved review before, and counts once" in told[1].stdout
    assert " 1 of 2 " in flowfabric("approvals", cwd=asking.folder).stdout
    told.append(flowfabric("approve", run, "--as", "ben", cwd=asking.folder))
    assert all('review: {"text":"the news"}' in done.stderr for done in told)
    assert ["the run goes on" in done.stdout for done in told] == [False, False, True]
    while not answer("approvals", cwd=asking.folder)["approvals"]:
        pass
    assert f"flowfabric signal {run} where" in flowfabric("describe", run, cwd=asking.folder).stdout
    other = flowfabric("approve", run, cwd=asking.folder)
    assert (other.returncode, f"`flowfabric signal {run} where --input JSON`" in other.stderr) == (2, True)
    waited = flowfabric("wait", run, "--timeout", "2s", cwd=asking.folder)
    assert "it waits for a signal: `flowfabric describe" in waited.stderr
    late = flowfabric("approve", run, "review", cwd=asking.folder)
    assert (late.returncode, "ben has approved review (waitpoint_closed)" in late.stderr) == (4, True)
    misspelt = flowfabric("signal", run, "where2", "-i", '"page 1"', cwd=asking.folder)
    assert (misspelt.returncode, "did you mean where?" in misspelt.stderr) == (0, True)
    assert "told early  where2 (1)" in flowfabric("describe", run, cwd=asking.folder).stdout
    assert flowfabric("signal", run, "where", "-i", '"page 1"', cwd=asking.folder).returncode == 0
    assert flowfabric("wait", run, cwd=asking.folder).stdout.strip('"\n') == "by anna and ben; page 1"
    described = flowfabric("describe", run, cwd=asking.folder).stdout
    assert "finished    look, " in described and "waits" not in described


def test_a_question_without_anything_to_show(asking: Dev) -> None:
    """The only question of a run needs no name, also if it shows nothing; what helps is said as it is typed."""
    run = suspended(asking, "vote")
    while "go on" not in (described := flowfabric("describe", run, cwd=asking.folder).stdout):
        pass
    assert f"flowfabric approve {run}" in described
    assert flowfabric("approve", run, "--as", "anna", cwd=asking.folder).returncode == 0
    assert flowfabric("wait", run, cwd=asking.folder).stdout.strip('"\n') == "anna"
    assert "finished    think (time passed), go on\n" in flowfabric("describe", run, cwd=asking.folder).stdout


def test_links(asking: Dev) -> None:
    """A link for somebody without an account is printed alone, and opens a page of the running server."""
    run = suspended(asking, "publish", "-i", '{"text": "x"}')
    made = flowfabric("link", run, "--for", "anna", cwd=asking.folder)
    page = requests.get(made.stdout.strip(), timeout=20)
    assert (page.status_code, "Do you approve review?" in page.text) == (200, True)
    assert answer("link", run, "review", "--for", "anna", cwd=asking.folder)["url"] == made.stdout.strip()
    assert flowfabric("link", run, "--for", "", cwd=asking.folder).returncode == 2
    assert (
        "did you mean anna?" in flowfabric("link", run, "--for", "ana", "--revoke", cwd=asking.folder).stderr
    )
    assert answer("link", run, "--for", "anna", "--revoke", cwd=asking.folder)["remaining"] == []
    assert not requests.get(made.stdout.strip(), timeout=20).ok


def test_one_rejects(asking: Dev) -> None:
    """The reason reaches the run."""
    run = suspended(asking, "publish", "-i", '{"text": "x"}')
    assert flowfabric("reject", run, "--reason", "too long", cwd=asking.folder).returncode == 0
    assert "refused: too long" in flowfabric("wait", run, cwd=asking.folder).stdout


def test_what_cannot_be_decided(asking: Dev) -> None:
    """Unknown keys, runs that ask nothing and malformed input are refused with the next step; nothing changes."""
    run = suspended(asking, "publish", "-i", '{"text": "x"}')
    sleeps = suspended(asking, "nap")
    unknown = flowfabric("approve", run, "reviev", cwd=asking.folder)
    nothing = flowfabric("approve", sleeps, cwd=asking.folder)
    malformed = flowfabric("signal", run, "review", "-i", "{", cwd=asking.folder)
    assert [done.returncode for done in (unknown, nothing, malformed)] == [4, 2, 2]
    assert "it has asked for review" in unknown.stderr
    assert answer("admin", "signal", "list", "--execution-id", run, cwd=asking.folder)["signals"] == []
