"""A step's use of a language model, read from its result, and sums of such uses.

The answers of the common model APIs are understood, and so are objects with fields of the same names. A field of
another type counts as missing. docs/concepts/observing.md lists the names.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, TypeVar

import msgspec

from flowfabric.contract import limits
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.step import Counted, ModelsSummed, ModelUse, StepInfo, StepSumModels
from flowfabric.rules.history import minute_of

MODELS_MAX: Final = 100
"""Models that are told apart in a reply."""
_AMOUNT_MAX: Final = 2**40
"""No real call reads, writes or costs more."""

T = TypeVar("T")


class _Message(msgspec.Struct, frozen=True):
    """The answer itself, where it is a part of the result."""

    content: msgspec.Raw = msgspec.Raw()
    tool_calls: msgspec.Raw = msgspec.Raw()


class _Choice(msgspec.Struct, frozen=True):
    message: _Message = _Message()


class _Part(msgspec.Struct, frozen=True, rename="camel"):
    type: str | None = None
    tool_use: Any = None
    function_call: Any = None
    dumped_call: Any = msgspec.field(default=None, name="function_call")


class _Parts(msgspec.Struct, frozen=True):
    parts: list[_Part] = []


class _Candidate(msgspec.Struct, frozen=True):
    content: _Parts = _Parts()


class _Metadata(msgspec.Struct, frozen=True):
    model_name: str = ""


class _Answer(_Message, frozen=True):
    """The fields of a result that are read. The decoder skips the rest, however long."""

    model: msgspec.Raw = msgspec.Raw()
    usage: msgspec.Raw = msgspec.Raw()
    token_usage: msgspec.Raw = msgspec.Raw()
    messages: msgspec.Raw = msgspec.Raw()
    prompt: msgspec.Raw = msgspec.Raw()
    choices: msgspec.Raw = msgspec.Raw()
    output: msgspec.Raw = msgspec.Raw()
    cost_usd: msgspec.Raw = msgspec.Raw()
    cost: msgspec.Raw = msgspec.Raw()
    # LangChain
    usage_metadata: msgspec.Raw = msgspec.Raw()
    response_metadata: msgspec.Raw = msgspec.Raw()
    # Gemini
    gemini_usage: msgspec.Raw = msgspec.field(default=msgspec.Raw(), name="usageMetadata")
    gemini_model: msgspec.Raw = msgspec.field(default=msgspec.Raw(), name="modelVersion")
    dumped_model: msgspec.Raw = msgspec.field(default=msgspec.Raw(), name="model_version")
    """As `model_dump` of its Python library names it."""
    candidates: msgspec.Raw = msgspec.Raw()
    # Ollama
    message: msgspec.Raw = msgspec.Raw()
    prompt_eval_count: msgspec.Raw = msgspec.Raw()
    eval_count: msgspec.Raw = msgspec.Raw()


_ANSWER: Final = msgspec.json.Decoder(_Answer)
_NO_ANSWER: Final = _Answer()
_CACHED: Final = ("cache_read_input_tokens", "cache_creation_input_tokens", "cache_write_input_tokens")


def read_model(payload: Payload) -> ModelUse | None:
    """Return the use of a language model, if this is the answer of one."""
    if payload.content_type != JSON_CONTENT_TYPE or not payload.data.lstrip().startswith(b"{"):
        return None
    try:
        answer = _ANSWER.decode(payload.data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None
    if answer == _NO_ANSWER:
        return None
    usage, tools = _find_usage(answer), _count_tool_calls(answer)
    read, wrote = _count_tokens(usage)
    metadata = _read(answer.response_metadata, _Metadata) or _Metadata()
    named = answer.model or answer.gemini_model or (answer.candidates and answer.dumped_model)
    model = _read(named, str) or metadata.model_name
    is_talk = model and any((answer.messages, answer.prompt, answer.content, answer.choices))
    if not (read or wrote or tools or is_talk):
        return None
    own = {"costusd": _read(answer.cost_usd, float), "cost": _read(answer.cost, float)}
    return ModelUse(
        model=model[: limits.NAME_LENGTH_MAX],
        calls=1,
        input_tokens=int(read),
        output_tokens=int(wrote),
        tool_calls=tools,
        cost_usd=_amount(own, "cost_usd", "cost") or _amount(usage, "cost_usd", "cost"),
    )


def describe_use(payload: Payload) -> dict[str, bytes]:
    """Return JSON members in which `read_model` finds the use of an answer, without its texts."""
    use = read_model(payload)
    if use is None:
        return {}
    usage = {"input_tokens": use.input_tokens, "output_tokens": use.output_tokens, "cost_usd": use.cost_usd}
    members: dict[str, object] = {"model": use.model, "usage": usage, "tool_calls": [None] * use.tool_calls}
    if not (use.input_tokens or use.output_tokens or use.tool_calls):
        members["choices"] = []
    return {name: msgspec.json.encode(value) for name, value in members.items()}


def _read(raw: msgspec.Raw, kind: type[T]) -> T | None:
    if not raw:
        return None
    try:
        return msgspec.json.decode(raw, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


def _find_usage(answer: _Answer) -> dict[str, Any]:
    """Return the counts of an answer. Their names are in lower case and without underscores."""
    for raw in (answer.usage, answer.token_usage, answer.usage_metadata, answer.gemini_usage):
        if usage := _read(raw, dict[str, Any]):
            return {name.replace("_", "").lower(): value for name, value in usage.items()}
    return {
        "inputtokens": _read(answer.prompt_eval_count, int),
        "outputtokens": _read(answer.eval_count, int) if answer.prompt_eval_count else 0,
    }


def _count_tokens(usage: dict[str, Any]) -> tuple[float, float]:
    """Return the tokens read, with cached ones, and the tokens written, with reasoning."""
    read = _amount(usage, "input_tokens", "prompt_tokens", "prompt_token_count")
    read += _amount(usage, "tool_use_prompt_token_count")
    wrote = _amount(usage, "output_tokens", "completion_tokens", "candidates_token_count")
    wrote += _amount(usage, "thoughts_token_count")
    whole = _amount(usage, "total_tokens", "tokens")
    # Anthropic and Bedrock count cached tokens apart. Gateways copy these fields beside counts that include them.
    if "prompttokens" not in usage and not 0 < whole <= read + wrote:
        read += sum(_amount(usage, name) for name in _CACHED)
    return read, wrote or max(0, whole - read)


def _amount(named: dict[str, Any], *names: str) -> float:
    """Return the first of these that is a number, within what can be."""
    for name in names:
        value = named.get(name.replace("_", ""))
        if isinstance(value, int | float) and not isinstance(value, bool):
            return min(max(value, 0), _AMOUNT_MAX)
    return 0


def _count_tool_calls(answer: _Answer) -> int:
    choices, candidates = _read(answer.choices, list[_Choice]), _read(answer.candidates, list[_Candidate])
    choice = choices[0] if choices else _read(answer.output, _Choice)
    for message in filter(None, (choice and choice.message, _read(answer.message, _Message), answer)):
        # LangChain has a call in both places.
        if listed := _read(message.tool_calls, list[msgspec.Raw]):
            return len(listed)
        if count := _count_calls_in(_read(message.content, list[_Part])):
            return count
    return _count_calls_in(candidates[0].content.parts if candidates else _read(answer.output, list[_Part]))


def _count_calls_in(parts: list[_Part] | None) -> int:
    return sum(
        part.type in ("tool_use", "function_call")
        or bool(part.tool_use or part.function_call or part.dumped_call)
        for part in parts or ()
    )


def find_counted(use: ModelUse, inner: Sequence[ModelUse]) -> Counted:
    """Say how much of a result's use is counted: it may have the tokens of one of these answers, or of them all."""
    if not inner:
        return ""
    tokens = use.input_tokens, use.output_tokens
    same = [each for each in (*inner, add(inner)) if (each.input_tokens, each.output_tokens) == tokens]
    if not same:
        return ""
    return "tokens" if use.cost_usd and not any(each.cost_usd for each in same) else "all"


def without_counted(use: ModelUse, counted: Counted) -> tuple[ModelUse, ...]:
    """Return the part of a step's use that counts for this step, if there is one."""
    if counted == "all":
        return ()
    return (ModelUse(model=use.model, cost_usd=use.cost_usd) if counted else use,)


def uses_of(steps: Iterable[StepInfo]) -> list[ModelUse]:
    """Return the uses that count for these steps."""
    return [use for step in steps if step.model for use in without_counted(step.model, step.counted)]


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
    return sum_uses(uses_of(step for step in steps if step.finished_at_ms >= from_ms), command, since_ms)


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
