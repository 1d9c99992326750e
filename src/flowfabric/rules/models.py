"""A step's use of a language model, read from its result, and sums of such uses.

Nothing has to be set up: what the interfaces of models answer is understood, and so are objects with fields of the same
names. Each field that is something else than expected counts as missing.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, Final, TypeVar

import msgspec

from flowfabric.contract import limits
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.step import ModelsSummed, ModelUse, StepInfo, StepSumModels
from flowfabric.rules.history import minute_of

MODELS_MAX: Final = 100
"""Models that are told apart in a reply."""
_AMOUNT_MAX: Final = 2**40
"""No real call reads, writes or costs more."""

T = TypeVar("T")


class _Message(msgspec.Struct, frozen=True):
    """The answer itself, where it is a part of what was returned."""

    content: msgspec.Raw = msgspec.Raw()
    tool_calls: msgspec.Raw = msgspec.Raw()


class _Choice(msgspec.Struct, frozen=True):
    message: _Message = _Message()


class _Answer(_Message, frozen=True):
    """As much of what a step returned as is looked at; the rest, however long, is only passed over."""

    model: msgspec.Raw = msgspec.Raw()
    usage: msgspec.Raw = msgspec.Raw()
    token_usage: msgspec.Raw = msgspec.Raw()
    messages: msgspec.Raw = msgspec.Raw()
    prompt: msgspec.Raw = msgspec.Raw()
    choices: msgspec.Raw = msgspec.Raw()
    cost_usd: msgspec.Raw = msgspec.Raw()
    cost: msgspec.Raw = msgspec.Raw()


class _Part(msgspec.Struct, frozen=True):
    type: str = ""


_ANSWER: Final = msgspec.json.Decoder(_Answer)


def read_model(payload: Payload) -> ModelUse | None:
    """Return what a language model did, if this is what one answered."""
    if payload.content_type != JSON_CONTENT_TYPE or not payload.data.lstrip().startswith(b"{"):
        return None
    try:
        answer = _ANSWER.decode(payload.data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None
    usage = _read(answer.usage, dict[str, Any]) or _read(answer.token_usage, dict[str, Any]) or {}
    read = _amount(usage, "input_tokens", "prompt_tokens")
    whole = _amount(usage, "total_tokens", "tokens")
    wrote = _amount(usage, "output_tokens", "completion_tokens") or max(0, whole - read)
    tools = _tool_calls(answer)
    model = _read(answer.model, str) or ""
    is_talk = model and any(each for each in (answer.messages, answer.prompt, answer.content, answer.choices))
    if not (read or wrote or tools or is_talk):
        return None
    own = {"cost_usd": _read(answer.cost_usd, float), "cost": _read(answer.cost, float)}
    return ModelUse(
        model=model[: limits.NAME_LENGTH_MAX],
        calls=1,
        input_tokens=int(read),
        output_tokens=int(wrote),
        tool_calls=tools,
        cost_usd=_amount(own, "cost_usd", "cost") or _amount(usage, "cost_usd", "cost"),
    )


def _read(raw: msgspec.Raw, kind: type[T]) -> T | None:
    if not raw:
        return None
    try:
        return msgspec.json.decode(raw, type=kind)
    except (msgspec.MsgspecError, RecursionError):
        return None


def _amount(named: dict[str, Any], *names: str) -> float:
    """Return the first of these that is a number, within what can be."""
    for name in names:
        value = named.get(name)
        if isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value):
            return min(max(value, 0), _AMOUNT_MAX)
    return 0


def _tool_calls(answer: _Answer) -> int:
    choices = _read(answer.choices, list[_Choice])
    message = choices[0].message if choices else answer
    called = _read(message.tool_calls, list[msgspec.Raw]) or ()
    parts = _read(message.content, list[_Part]) or ()
    return len(called) + sum(part.type == "tool_use" for part in parts)


def add(uses: Iterable[ModelUse], model: str = "") -> ModelUse:
    """Add up what several did."""
    calls = read = wrote = tools = 0
    cost = 0.0
    for use in uses:
        calls += use.calls
        read += use.input_tokens
        wrote += use.output_tokens
        tools += use.tool_calls
        cost += use.cost_usd
    return ModelUse(
        model=model, calls=calls, input_tokens=read, output_tokens=wrote, tool_calls=tools, cost_usd=cost
    )


def sum_steps(steps: Iterable[StepInfo], command: StepSumModels, since_ms: int) -> ModelsSummed:
    """Add up what models did in steps that finished since the minute that is asked about."""
    from_ms = minute_of(command.from_ms)
    uses = (step.model for step in steps if step.model is not None and step.finished_at_ms >= from_ms)
    return sum_uses(uses, command, since_ms)


def sum_uses(uses: Iterable[ModelUse], command: StepSumModels, since_ms: int) -> ModelsSummed:
    """Say what models did together and each."""
    models, from_ms = by_model(uses), minute_of(command.from_ms)
    return ModelsSummed(
        from_ms=from_ms, since_ms=max(from_ms, since_ms), total=add(models), models=models[:MODELS_MAX]
    )


def by_model(uses: Iterable[ModelUse]) -> tuple[ModelUse, ...]:
    """Add up what each model did: the dearest first, and of those without a cost the one that read and wrote most."""
    groups: dict[str, list[ModelUse]] = {}
    for use in uses:
        groups.setdefault(use.model, []).append(use)
    summed = (add(group, model) for model, group in groups.items())
    order = sorted(summed, key=lambda use: (-use.cost_usd, -use.input_tokens - use.output_tokens, use.model))
    return tuple(order)
