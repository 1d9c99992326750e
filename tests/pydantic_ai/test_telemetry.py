"""A replay adds no request, tool or token to pydantic-ai's own telemetry."""

from __future__ import annotations

from collections import Counter

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic_ai import Agent, Tool
from pydantic_ai.capabilities import Instrumentation
from pydantic_ai.models.instrumented import InstrumentationSettings

from flowfabric import App, Context
from flowfabric.pydantic_ai import FlowFabricDurability

app = App("traced")
spans, metrics, tracers = InMemorySpanExporter(), InMemoryMetricReader(), TracerProvider()
tracers.add_span_processor(SimpleSpanProcessor(spans))
traced = Instrumentation(
    InstrumentationSettings(tracer_provider=tracers, meter_provider=MeterProvider([metrics]))
)
inner = Agent("test", name="inner", capabilities=[FlowFabricDurability(), traced])


async def delegate() -> str:
    return (await inner.run("help")).output


tools = [delegate, Tool(delegate, name="in_own_steps", durable=False)]
agent = Agent("test", name="outer", tools=tools, capabilities=[FlowFabricDurability(), traced])


@pytest.fixture
def flowfabric_app() -> App:
    return app


@app.task
async def asks(ctx: Context) -> None:
    await agent.run("weather?")
    await ctx.sleep("rest", 1)


async def test_requests_and_tools_count_once(ff) -> None:
    await (await ff.submit(asks)).result()
    names = Counter(span.name for span in spans.get_finished_spans() if span.name != "invoke_agent outer")
    tools = {"execute_tool delegate": 1, "execute_tool in_own_steps": 1}
    assert names == {"chat test": 4, "invoke_agent inner": 2, **tools}
    [tokens] = metrics.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    assert [point.count for point in tokens.data.data_points] == [4, 4]
