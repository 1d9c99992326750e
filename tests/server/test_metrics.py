"""The Prometheus endpoint: the published names, bounded labels, nothing of what callers sent."""

from __future__ import annotations

import asyncio
import re
from typing import Any
from urllib.parse import quote

import pytest
from prometheus_client.parser import text_string_to_metric_families

from flowfabric.contract.errors import Unavailable
from flowfabric.contract.execution import ExecutionDescribe
from flowfabric.contract.operations import OPERATIONS
from flowfabric.engine import survey
from flowfabric.telemetry import metrics
from flowfabric.worker import App, Worker
from tests.server.talking import PATIENCE_S, Site

PUBLISHED = {
    "ff_http_requests_total",
    "ff_http_request_duration_seconds",
    "ff_lease_renewal_total",
    "ff_attempt_outcome_total",
    "ff_worker_at_capacity_total",
    "ff_scanner_cycle_total",
    "ff_scanner_cycle_duration_seconds",
    "ff_claim_from_grant_duration_seconds",
    "ff_shutdown_timeout_total",
    "ff_operations_total",
    "ff_operation_duration_seconds",
    "ff_timer_lateness_seconds",
    "ff_timer_last_look_timestamp_seconds",
    "ff_no_room_total",
    "ff_quota_hit_total",
    "ff_budget_hit_total",
    "ff_limit_missing_total",
    "ff_store_up",
    "ff_executions",
    "ff_executions_oldest_timestamp_seconds",
    "ff_workers",
    "ff_worker_slots",
    "ff_worker_leases",
    "ff_worker_stuck_handlers",
}
Labels = dict[str, str]


async def scrape(site: Site, prefix: str | tuple[str, ...] = "") -> dict[str, list[tuple[Labels, float]]]:
    """Read samples by their names. A prefix saves time: earlier tests of the process leave thousands."""
    reply = await site.get("/metrics")
    assert reply.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    found: dict[str, list[tuple[Labels, float]]] = {}
    lines = [line for line in reply.body.decode().split("\n") if line.startswith(prefix)]
    for family in text_string_to_metric_families("\n".join(lines)):
        for sample in family.samples:
            found.setdefault(sample.name, []).append((sample.labels, sample.value))
    return found


async def value(site: Site, name: str, **labels: str) -> float:
    """Read one sample; 0 while there is none."""
    return value_of(await scrape(site, name), name, **labels)


def value_of(samples: dict[str, list[tuple[Labels, float]]], name: str, **labels: str) -> float:
    """Return one sample of those read; 0 while there is none."""
    return sum(sample for found, sample in samples.get(name, []) if labels.items() <= found.items())


async def test_published_names(site: Site) -> None:
    """Every published name is there from the start, with its type.

    Acceptance: metrics-are-published
    """
    text = (await site.get("/metrics")).body.decode()
    typed = set(re.findall(r"^# TYPE (\w+) (?:counter|gauge|histogram)$", text, re.MULTILINE))
    assert typed >= PUBLISHED


async def test_requests_are_counted_by_template(site: Site) -> None:
    """Requests are counted by method, route template and status, whatever ids they name."""
    path = "/v1/executions/{execution_id}/state"
    before = await value(site, "ff_http_requests_total", method="GET", path=path, status="200")
    for _ in range(3):
        await site.get(f"/v1/executions/{quote(await site.create(), safe='')}/state")
    after = await value(site, "ff_http_requests_total", method="GET", path=path, status="200")
    assert after - before == 3
    assert await value(site, "ff_http_request_duration_seconds_count", method="GET", path=path) >= 3


async def test_operations_are_counted_by_outcome(site: Site) -> None:
    """Operations are counted by name and outcome code, and timed.

    Acceptance: operations-are-counted-by-outcome
    """
    before = await scrape(site, "ff_operation")
    await site.post("/v1/executions", {"kind": "k"})
    await site.post("/v1/executions", {"nope": "k"})
    after = await scrape(site, "ff_operation")
    for name, labels, more in (
        ("ff_operations_total", {"outcome": "ok"}, 1),
        ("ff_operations_total", {"outcome": "invalid_body"}, 1),
        ("ff_operation_duration_seconds_count", {}, 2),
    ):
        labels = {"op": "execution.create", **labels}
        assert value_of(after, name, **labels) == value_of(before, name, **labels) + more


async def test_hits_of_limits(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work that limits keep out is counted by what was full; many dimensions share a label."""
    monkeypatch.setattr(metrics, "DIMENSIONS_MAX", 0)
    await site.post("/v1/quotas", {"quota_id": "full", "max_running": 0})
    await site.post("/v1/quotas", {"quota_id": "slow", "max_starts": 0})
    await site.post("/v1/budgets", {"budget_id": "spent", "hard": {"made-up": 0}})
    before = await scrape(site, ("ff_quota", "ff_budget", "ff_limit"))
    policies = [{"quota_ids": ["full"]}, {"quota_ids": ["slow"]}, {"budget_ids": ["spent"]}]
    for policy in [*policies, {"budget_ids": ["nobody-has-defined-it"]}]:
        await site.post("/v1/executions", {"kind": "k", "policy": policy})
    claim = {"worker_instance": "w-1", "lanes": ["default"], "max_tasks": 9, "lease_ttl_ms": 10_000}
    assert (await site.post("/v1/workers/w/claim", claim)).json["leases"] == []
    usage = {"usage": {"made-up": 1}}
    assert (await site.post("/v1/budgets/spent/usage", usage)).json["status"] == "hard_breach"
    after = await scrape(site, ("ff_quota", "ff_budget", "ff_limit"))
    for name, labels, more in (
        ("ff_quota_hit_total", {"reason": "concurrency"}, 1),
        ("ff_quota_hit_total", {"reason": "rate"}, 1),
        ("ff_budget_hit_total", {"dimension": "other"}, 2),
        ("ff_limit_missing_total", {"concept": "budget"}, 1),
    ):
        assert value_of(after, name, **labels) == value_of(before, name, **labels) + more


async def test_rare_events_have_a_series_before_they_happen(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Prometheus sees no increase in a first sample, such as that of all the leases of a killed worker."""
    monkeypatch.setattr(metrics, "_lanes", set[str]())
    await site.post("/v1/executions", {"kind": "k", "lane": "at-work"})
    claim = {"worker_instance": "w-1", "lanes": ["at-work"], "lease_ttl_ms": 60_000}
    assert (await site.post("/v1/workers/w/claim", claim)).json["leases"]
    metrics.attempt_ended("was-at-work", "ok")
    samples = await scrape(site, ("ff_attempt", "ff_quota", "ff_limit"))
    for lane in ("at-work", "was-at-work"):
        assert ({"lane": lane, "outcome": "lost"}, 0) in samples["ff_attempt_outcome_total"]
    assert len(samples["ff_quota_hit_total"]) == len(samples["ff_limit_missing_total"]) == 2


async def test_labels_are_bounded(site: Site) -> None:
    """Paths and methods that callers make up share one label."""
    for number in range(20):
        await site.get(f"/made/up/{number}")
        await site.send(f"MADEUP{number}", "/v1/lanes")
    samples = await scrape(site)
    templates = {route.path for operation in OPERATIONS.values() for route in operation.routes}
    for labels, _ in samples["ff_http_requests_total"]:
        assert labels["method"] in {"GET", "HEAD", "POST", "PUT", "OPTIONS", "DELETE", "PATCH", "OTHER"}
        assert "made" not in labels["path"]
        assert (
            labels["path"] == "unknown"
            or "{" not in labels["path"]
            or (
                labels["path"].removesuffix("/raw") in templates
                or labels["path"] in ("/docs/{file}", "/dashboard/{file}")
            )
        )
    assert {labels["op"] for labels, _ in samples["ff_operations_total"]} <= set(OPERATIONS)


async def test_nothing_of_callers(site: Site) -> None:
    """Nothing that a caller sent is in the metrics but the names of lanes, kinds and namespaces."""
    secret = "s3cret-text"
    await site.post(
        "/v1/executions", {"kind": "k", "input": secret, "tags": {"a.b": secret}, "creator": secret}
    )
    await site.get(f"/v1/executions/{secret}")
    await site.get(f"/{secret}?{secret}={secret}", {"x-request-id": secret})
    assert secret.encode() not in (await site.get("/metrics")).body


# What the store holds -----------------------------------------------------------------------------------------------


async def test_executions_and_workers_are_counted(site: Site) -> None:
    """Executions by state, lane and kind with the age of the oldest, and workers with their slots, are gauges."""
    app = App("idle")

    @app.task
    def idle() -> None:
        """Never asked for."""

    async with Worker(site.backend, app, concurrency=7):
        first = await site.backend.execution.describe(ExecutionDescribe(execution_id=await site.create()))
        await site.create()
        samples = await scrape(site)
    labels = {"state": "waiting", "lane": "default", "kind": "k"}
    assert samples["ff_executions"] == [(labels, 2)]
    assert samples["ff_executions_oldest_timestamp_seconds"] == [(labels, first.created_at_ms / 1_000)]
    assert samples["ff_store_up"] == [({}, 1)]
    assert samples["ff_worker_slots"] == [({"namespace": "default"}, 7)]
    assert ({"namespace": "default", "state": "alive"}, 1) in samples["ff_workers"]
    assert samples["ff_worker_stuck_handlers"] == [({"namespace": "default"}, 0)]


async def up(site: Site, expected: float) -> None:
    """Scrape until the store counts as up, or down."""
    async with asyncio.timeout(PATIENCE_S):
        while (await scrape(site, "ff_store_up")).get("ff_store_up") != [({}, expected)]:
            pass


async def test_a_store_that_is_slow_or_away(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """A scrape is answered all the same, and says whether the store is up."""

    async def never(*_: Any) -> None:
        await asyncio.Event().wait()

    async def away() -> None:
        raise Unavailable("away")

    monkeypatch.setattr(survey, "EVERY_S", 0.0)
    monkeypatch.setattr(survey, "PART_OF_TIME", 0)
    monkeypatch.setattr(survey, "PATIENCE_S", 0.01)
    monkeypatch.setattr(survey, "READ_S", 0.02)
    await site.create()
    await up(site, 1)
    with monkeypatch.context() as slow:
        slow.setattr(site.backend.execution, "count", never)
        while "ff_executions" in await scrape(site, "ff_executions"):
            pass
        assert await value(site, "ff_store_up") == 1
    monkeypatch.setattr(site.backend, "ping", away)
    await up(site, 0)
    assert "ff_executions" not in await scrape(site, "ff_executions")
