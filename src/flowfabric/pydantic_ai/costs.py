"""The usage and price of requests to models, for budgets and the dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextvars import ContextVar
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

from pydantic import TypeAdapter
from pydantic_ai.exceptions import FallbackExceptionGroup
from pydantic_ai.messages import ModelMessage, ModelResponse
from pydantic_ai.usage import RequestUsage

from flowfabric.blocks import async_block
from flowfabric.telemetry import log
from flowfabric.worker.context import Context, SyncContext, current_context

_LOG: Final = log.get_logger("flowfabric.worker")
MICRO: Final = 1_000_000
_USAGE: Final = TypeAdapter(RequestUsage)
_PRICED_BY: Final = (
    "model_name",
    "pricing_provider",
    "provider_details",
    "provider_name",
    "provider_response_id",
    "provider_url",
)
_BROKEN_OFF: Final = ContextVar[list[ModelResponse] | None]("flowfabric_broken_off", default=None)


class Cost(NamedTuple):
    """The billed usage of one or more requests."""

    calls: int = 0
    input_tokens: int = 0
    output_tokens: int = 0
    dollars: Decimal = Decimal(0)

    def plus(self, other: Cost) -> Cost:
        """Add two costs."""
        return Cost._make(own + more for own, more in zip(self, other, strict=True))

    def beyond(self, other: Cost) -> Cost:
        """Return the growth since an earlier total."""
        return Cost._make(max(own - less, 0) for own, less in zip(self, other, strict=True))


def cost_of(response: ModelResponse, messages: Sequence[ModelMessage] = ()) -> Cost:
    """Return the cost of a response to these messages, with that of the responses rejected before it."""
    own = _measure(response)
    last, job = messages[-1] if messages else None, response.provider_response_id
    if job and isinstance(last, ModelResponse) and last.provider_response_id == job:
        own = own.beyond(_measure(last))  # each poll of a background job has the job's total
    return own.plus(_sum_up(each.usage for each in response.failed_attempts or ()))


def cost_of_recorded(recorded: dict[str, Any], messages: Sequence[ModelMessage] = ()) -> Cost:
    """Do the same for the JSON of a response. Its parts are not decoded."""
    fields = {name: recorded[name] for name in _PRICED_BY if name in recorded}
    response = ModelResponse(parts=(), usage=_USAGE.validate_python(recorded["usage"]), **fields)
    attempts = cast("list[dict[str, Any]]", recorded.get("failed_attempts") or [])
    rejected = (_USAGE.validate_python(each["usage"]) for each in attempts if each.get("usage"))
    return cost_of(response, messages).plus(_sum_up(rejected))


def _sum_up(usages: Iterable[RequestUsage | None]) -> Cost:
    total = Cost()
    for usage in usages:
        if usage is not None:
            total = total.plus(Cost(1, usage.input_tokens, usage.output_tokens, usage.cost or Decimal(0)))
    return total


def _measure(response: ModelResponse) -> Cost:
    """Few providers state a price, and pydantic-ai looks one up only after the request's step."""
    cost = _sum_up([response.usage])
    if response.usage.cost is not None or not response.usage.has_values():
        return cost
    try:
        return cost._replace(dollars=response.cost().total_price)
    except Exception:  # the request is paid for, so its step must not fail
        if response.provider_url is not None:
            _warn_of_price(response.provider_name, response.model_name)
        return cost


@lru_cache(maxsize=256)
def _warn_of_price(provider: str | None, model: str | None) -> None:
    hint = "budgets count no micro_dollars for it: upgrade genai-prices, or limit tokens"
    _LOG.warning("model_without_price", provider=provider, model=model, hint=hint)


def note_broken_off(response: ModelResponse) -> None:
    """Keep the part of a response that has arrived before its request failed."""
    if (parts := _BROKEN_OFF.get()) is not None:
        parts.append(response)


@async_block
async def spending_on_failure() -> AsyncGenerator[None]:
    """Surround a request. A provider also bills one that is broken off, but none that it has refused."""
    former = _BROKEN_OFF.set(parts := [])
    try:
        yield
    except (Exception, asyncio.CancelledError) as error:
        if parts:
            await spend(cost_of(parts[-1]))
        elif isinstance(error, FallbackExceptionGroup):
            await spend(_sum_up(each.usage for each in error.attempts))
        elif isinstance(error, asyncio.CancelledError):
            await spend(Cost(calls=1))
        raise
    finally:
        _BROKEN_OFF.reset(former)


async def spend(cost: Cost) -> None:
    """Report a cost to the budgets of the run. Each counts the dimensions that it limits."""
    amounts = {
        "calls": cost.calls,
        "tokens": cost.input_tokens + cost.output_tokens,
        "input_tokens": cost.input_tokens,
        "output_tokens": cost.output_tokens,
        "micro_dollars": round(cost.dollars * MICRO),
    }
    used = {name: amount for name, amount in amounts.items() if amount > 0}
    match current_context() if used else None:
        case Context() as ctx:
            await ctx.usage.report(**used)
        case SyncContext() as ctx:
            ctx.report_usage(**used)
        case None:
            pass
