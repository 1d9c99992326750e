"""The dashboard and the alert rules in `deploy/` ask only for metrics and labels that there are."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest
import yaml
from prometheus_client.metrics import MetricWrapperBase

from flowfabric.contract.operations import OPERATIONS
from flowfabric.server.routing import OTHER_ENDPOINTS
from flowfabric.telemetry import metrics
from flowfabric.telemetry.store_gauges import StoreGauges

DEPLOY = Path(__file__).parents[2] / "deploy"
SUFFIXES = {"counter": ("_total",), "gauge": ("",), "histogram": ("_bucket", "_count", "_sum")}
SCRAPED = {"job", "instance"}
"""Labels that Prometheus adds."""
SELECTOR = re.compile(r"\b((?:ff|process|python)_\w+)(?:\{([^}]*)\})?")
LABEL = re.compile(r'(\w+) *(?:=~|!~|!=|=) *"')


def known() -> dict[str, set[str]]:
    """Return the labels of every sample by its name."""
    found: dict[str, set[str]] = {}
    own: list[Any] = [each for each in vars(metrics).values() if isinstance(each, MetricWrapperBase)]
    labels: dict[str, set[str]] = {each._name: set(each._labelnames) for each in own}  # pyright: ignore[reportPrivateUsage]
    for family in (*metrics.REGISTRY.collect(), *StoreGauges().collect()):
        names: Any = getattr(family, "_labelnames", ())
        for suffix in SUFFIXES.get(family.type, ()):
            more = {"le"} if suffix == "_bucket" else set[str]()
            found[family.name + suffix] = labels.get(family.name, set(names)) | more | SCRAPED
    return found


def expressions(value: Any) -> Iterator[str]:
    """Yield what is called `expr`, however deep."""
    if isinstance(value, dict):
        fields = cast("dict[str, Any]", value)
        yield from ([fields["expr"]] if "expr" in fields else [])
        value = list(fields.values())
    if isinstance(value, list):
        for part in cast("list[Any]", value):
            yield from expressions(part)


def manifests(file: str) -> list[Any]:
    """Return what a file gives to Kubernetes."""
    return list(yaml.safe_load_all((DEPLOY / "kubernetes" / file).read_text(encoding="utf-8")))


def test_kubernetes_asks_for_what_a_server_answers() -> None:
    """A process that hangs fails its probe, which a bare connection would not notice; scrapers bring a token."""
    open_paths = {endpoint.path for endpoint in OTHER_ENDPOINTS if endpoint.is_open}
    server = next(each for each in manifests("flowfabric.yaml") if each["kind"] == "Deployment")
    (container,) = server["spec"]["template"]["spec"]["containers"]
    probes = {name: probe["httpGet"]["path"] for name, probe in container.items() if name.endswith("Probe")}
    assert probes == {"readinessProbe": "/readyz", "livenessProbe": "/livez"}
    assert set(probes.values()) <= open_paths
    (monitor,) = manifests("monitoring.yaml")
    (scraped,) = monitor["spec"]["podMetricsEndpoints"]
    assert scraped["path"] in {endpoint.path for endpoint in OTHER_ENDPOINTS} - open_paths
    assert scraped["authorization"]["credentials"]["key"] == "token"
    labels = server["spec"]["template"]["metadata"]
    assert monitor["spec"]["selector"]["matchLabels"] == labels["labels"] and "annotations" not in labels


@pytest.mark.parametrize("file", ["grafana/flowfabric.json", "prometheus/flowfabric.rules.yml"])
def test_expressions_ask_for_what_there_is(file: str) -> None:
    """Each names metrics of ours, filters them by labels they have, and groups by labels that one of them has."""
    text = (DEPLOY / file).read_text(encoding="utf-8")
    found = list(expressions(json.loads(text) if file.endswith("json") else yaml.safe_load(text)))
    assert len(found) > 10
    samples = known()
    for expression in found:
        selectors = SELECTOR.findall(expression)
        assert selectors, expression
        for name, filters in selectors:
            assert name in samples, f"{expression}: there is no {name}"
            assert set(LABEL.findall(filters)) <= samples[name], expression
        all_labels = set[str]().union(*(samples[name] for name, _ in selectors))
        for grouping in re.findall(r"\bby \(([^)]*)\)", expression):
            assert {label.strip() for label in grouping.split(",")} <= all_labels, expression


def test_the_dashboard_shows_the_present_of_its_own_jobs() -> None:
    """Over a range, a tile keeps the last value of a series that has ended; `.*` adds every other program's memory."""
    dashboard = json.loads((DEPLOY / "grafana/flowfabric.json").read_text(encoding="utf-8"))
    tiles = [panel for panel in dashboard["panels"] if panel["type"] == "stat"]
    assert tiles and all(target.get("instant") for tile in tiles for target in tile["targets"])
    assert not any("allValue" in variable for variable in dashboard["templating"]["list"])


def test_the_time_of_operations_leaves_out_all_waits() -> None:
    (left_out,) = re.findall(
        r'op!~\\"(.*?)\\"', (DEPLOY / "grafana/flowfabric.json").read_text(encoding="utf-8")
    )
    assert set(left_out.split("|")) == {name for name, each in OPERATIONS.items() if each.long_wait}
