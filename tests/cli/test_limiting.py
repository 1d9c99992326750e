"""Budgets, quotas and limits of lanes, from a shell."""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec
import pytest

from flowfabric import connect_sync
from flowfabric.cli.describing import at_limit
from flowfabric.contract.limit import Held
from flowfabric.contract.limit_words import describe_hold
from tests.cli.running import Dev, answer, flowfabric, wait_until


def test_a_budget_from_its_making_to_its_reset(running: Dev) -> None:
    """A budget is made, raised, shown and reset; what it is for people and for programs is the same."""
    created = answer(
        "budget", "create", "openai", "--hard", "tokens=100", "--reset-every", "1d", cwd=running.folder
    )
    assert created == {"status": "created", "budget_id": "openai"}
    raised = answer("budget", "change", "openai", "--hard", "tokens=2000", cwd=running.folder)
    assert (raised["hard"], raised["reset_interval_ms"]) == ({"tokens": 2000}, 86_400_000)
    shown = flowfabric("budget", "describe", "openai", cwd=running.folder).stdout
    assert "tokens 2,000" in shown and "every 1d00h" in shown
    assert "openai" in flowfabric("budget", "list", cwd=running.folder).stdout
    assert answer("budget", "reset", "openai", cwd=running.folder)["used"] == {"tokens": 0}
    for by in ("kind", "time"):
        assert answer("budget", "usage", "openai", "--by", by, cwd=running.folder) == {"spent": []}
    never = answer("budget", "change", "openai", "--reset-every", "0s", cwd=running.folder)
    assert never["next_reset_at_ms"] is None
    wrong = flowfabric("budget", "change", "openai", "--hard", "tokens", cwd=running.folder)
    assert wrong.returncode == 2
    assert answer("budget", "delete", "openai", cwd=running.folder)["existed"]
    gone = flowfabric("budget", "delete", "openai", cwd=running.folder)
    assert gone.returncode == 4 and "flowfabric budget list" in gone.stderr


def test_a_lane_is_limited(running: Dev) -> None:
    """`lane limit` defines the quota of a lane, and changes it; describe says that it holds work back."""
    limited = answer("lane", "limit", "default", "--max-running", "0", cwd=running.folder)
    assert (limited["quota_id"], limited["max_running"]) == ("lane:default", 0)
    try:
        made = answer("submit", "greet", "-i", '{"name": "x"}', cwd=running.folder)
        describe = partial(flowfabric, "describe", made["execution_id"][-36:][:8], cwd=running.folder)
        # A claim leases the run for a moment before the limit denies it.
        wait_until(lambda: "quota lane:default lets nothing run" in describe().stdout, "the run is held back")
    finally:
        raised = answer(
            "lane", "limit", "default", "--max-running", "50", "--rate", "900/s", cwd=running.folder
        )
    assert (raised["max_running"], raised["max_starts"], raised["window_ms"]) == (50, 900, 1_000)
    assert answer("wait", made["execution_id"], cwd=running.folder)["status"] == "completed"
    listed = answer("quota", "list", cwd=running.folder)["quotas"]
    assert [each["quota_id"] for each in listed] == ["lane:default"]
    paused = answer("quota", "pause", "lane:default", "0s", cwd=running.folder)
    assert paused["closed_until_ms"] is None
    lifted = answer("quota", "change", "lane:default", "--rate", "9/s", "--lift", cwd=running.folder)
    assert (lifted["max_running"], lifted["max_starts"]) == (None, 9)
    assert answer("quota", "delete", "lane:default", cwd=running.folder)["existed"]


LIMITS = [
    ({"reason": "quota_full", "maximum": 0}, "lets nothing run", "--max-running N"),
    ({"reason": "quota_full", "maximum": 1, "used": 1}, "its only slot", "quota change q --max-running N"),
    ({"reason": "quota_full", "maximum": 2, "used": 5}, "lets 2 run, and 5 do", "--max-running N"),
    ({"reason": "rate_limited", "maximum": 9, "used": 9, "until_ms": 1}, "lets 9 start", "--rate N/m"),
    ({"reason": "rate_limited", "until_ms": 1}, "closed for a while", "quota pause q 0s --namespace red"),
    ({"reason": "limit_missing"}, "does not exist", "quota create q --max-running N --namespace red"),
    (
        {"reason": "budget_exhausted", "concept": "budget", "dimension": "tokens", "reserved": 4},
        "too little left",
        "budget change q --hard tokens=N --namespace red`, or wait for reservations to end",
    ),
]


@pytest.mark.parametrize(("fields", "said", "helps"), LIMITS)
def test_what_helps(fields: dict[str, Any], said: str, helps: str) -> None:
    """Each limit is told in a sentence of its own, with a command that can be run as it is but for the number."""
    held = msgspec.convert({"concept": "quota", "name": "q", **fields}, Held)
    assert said in describe_hold(held)
    assert helps in at_limit(held, " --namespace red")


def test_amounts_of_derived_commands(running: Dev) -> None:
    """`admin` reads the values of pairs as their field's type."""
    for verb, *amounts in (("create", "--hard", "tokens=5"), ("report-usage", "--usage", "tokens=2")):
        answer("admin", "budget", verb, "--budget-id", "derived", *amounts, cwd=running.folder)
    status = answer("budget", "describe", "derived", cwd=running.folder)
    assert (status["hard"], status["used"]) == ({"tokens": 5}, {"tokens": 2})
    answer("budget", "delete", "derived", cwd=running.folder)


def test_usage_says_when_it_is_cut(tmp_path) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    with connect_sync(url) as ff:
        ff.budgets.set("ink", {"ml": 9}, per="tenant")
        for tenant in ("acme", "zeta"):
            ff.budgets.report("ink", {"ml": 1}, value=tenant)
    usage = ("budget", "usage", "ink", "--by", "value", "--store", url, "--limit")
    cut, whole = (flowfabric(*usage, limit, cwd=tmp_path) for limit in "13")
    assert "zeta" not in cut.stdout and "may be more" in cut.stderr
    assert "zeta" in whole.stdout and not whole.stderr
