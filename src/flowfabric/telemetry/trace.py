"""Traces: spans by the OpenTelemetry API, and W3C trace contexts as they travel with executions.

Without a configured tracer provider every function here does next to nothing and makes no object. Which provider
there is, and where spans go, is the application's business; `flowfabric.telemetry.exporting` is for processes of our
own. Span attributes are names, ids and codes; payloads, tokens and secrets never.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Final, Literal

from opentelemetry import trace
from opentelemetry.trace import Span, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

Role = Literal["internal", "server", "client", "producer", "consumer"]
Attribute = str | int | float | bool

_NAME: Final = "flowfabric"
_OFF: Final[AbstractContextManager[Span | None]] = nullcontext(None)
_FIELD: Final = "traceparent"
_IS_NAMED: Final = "OTEL_PYTHON_TRACER_PROVIDER" in os.environ
"""The environment names a provider, which is loaded when it is first asked for."""
_UNKNOWN: Final = object()
_is_continued = False
"""A caller's span was made the current one here, with or without a provider."""
_PROPAGATOR: Final = TraceContextTextMapPropagator()
_KINDS: Final[Mapping[str, SpanKind]] = {
    "internal": SpanKind.INTERNAL,
    "server": SpanKind.SERVER,
    "client": SpanKind.CLIENT,
    "producer": SpanKind.PRODUCER,
    "consumer": SpanKind.CONSUMER,
}


def is_on() -> bool:
    """Say whether the application has configured a tracer provider."""
    # Asking for the provider reads the environment each time, which costs more than all else that is done here.
    if not _IS_NAMED and getattr(trace, "_TRACER_PROVIDER", _UNKNOWN) is None:
        return False
    return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider | trace.NoOpTracerProvider)


def span(
    name: str,
    *,
    role: Role = "internal",
    parent: str | None = None,
    attributes: Mapping[str, Attribute] | None = None,
    harmless: tuple[type[BaseException], ...] = (),
) -> AbstractContextManager[Span | None]:
    """Open a span as the current one: `with span("execution.create", role="server") as opened:`.

    parent: a traceparent; a malformed one counts as none. Without one the current span is the parent.

    The span is None when traces are off. An exception that passes through is recorded by its type's name alone,
    because its text may quote what a caller sent; those that are `harmless` do not mark the span as failed.
    """
    if not is_on():
        return _OFF
    context = None if parent is None else _PROPAGATOR.extract({_FIELD: parent})
    opened = trace.get_tracer(_NAME).start_span(name, context, _KINDS[role], attributes)
    return _CurrentSpan(opened, harmless)


def continue_trace(traceparent: str | None) -> AbstractContextManager[object]:
    """Make the caller's span the current one, so that what is called or submitted in the block belongs to its trace."""
    if traceparent is None:
        return _OFF
    global _is_continued  # noqa: PLW0603 -- a hint that saves every other process a look
    _is_continued = True
    caller = trace.get_current_span(_PROPAGATOR.extract({_FIELD: traceparent}))
    return _CurrentSpan(caller)


def tell(
    name: str, parent: str, begun_at_ms: int, ended_at_ms: int, attributes: Mapping[str, Attribute]
) -> None:
    """Record a span of what is over already."""
    if is_on():
        context = _PROPAGATOR.extract({_FIELD: parent})
        begun_at_ns = begun_at_ms * 1_000_000
        opened = trace.get_tracer(_NAME).start_span(
            name, context, attributes=attributes, start_time=begun_at_ns
        )
        opened.end(max(begun_at_ms, ended_at_ms) * 1_000_000)


def fail(opened: Span | None, code: str) -> None:
    """Mark a span as failed with a refusal's or error's code."""
    if opened is not None:
        opened.set_attribute("flowfabric.code", code)
        opened.set_status(Status(StatusCode.ERROR, code))


def current_traceparent() -> str | None:
    """Return the current span as a traceparent, to send along; None when there is no span."""
    if not _is_continued and not is_on():
        return None
    carrier: dict[str, str] = {}
    _PROPAGATOR.inject(carrier)
    return carrier.get(_FIELD)


class _CurrentSpan(AbstractContextManager["Span | None"]):
    """One span while it is the current one. OpenTelemetry sees no exception: it cannot pass a frozen one on."""

    def __init__(self, opened: Span, harmless: tuple[type[BaseException], ...] = ()) -> None:
        self._span, self._harmless = opened, harmless
        self._current = trace.use_span(opened, end_on_exit=True)

    def __enter__(self) -> Span:
        self._current.__enter__()
        return self._span

    def __exit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        if kind is not None and not issubclass(kind, self._harmless):
            code = getattr(kind, "code", None)  # of other libraries it may be a number or a method
            fail(self._span, code if isinstance(code, str) else kind.__name__)
        self._current.__exit__(None, None, None)
