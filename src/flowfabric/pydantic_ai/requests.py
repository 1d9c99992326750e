"""A request to a model as its step keeps it: what was recorded, and beside it what people see of it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, cast

import msgspec
from pydantic_ai.messages import ModelMessage, ModelRequest, SystemPromptPart, UserPromptPart
from pydantic_ai.usage import RequestUsage

from flowfabric.worker.context import Context, SyncContext, current_context

MICRO: int = 1_000_000
SHOWN_MAX: Final = 32_000
"""Characters of a prompt, an answer or a tool's arguments that are copied for people: copies must not fill a step."""


def encode_request(recorded: Any, messages: Sequence[ModelMessage]) -> dict[str, Any]:
    """Return what a step keeps of a request: fields in which the dashboard finds prompts, answers, tokens and cost."""
    response = response_in(recorded)
    parts = cast("list[dict[str, Any]]", response.get("parts", []))
    usage = cast("dict[str, Any]", response.get("usage", {}))
    return {
        "model": response.get("model_name") or "",
        "messages": _prompts(messages),
        "content": _excerpt("".join(part["content"] for part in parts if part["part_kind"] == "text")),
        "tool_calls": [
            {"name": part["tool_name"], "arguments": _show_arguments(part["args"])}
            for part in parts
            if part["part_kind"] == "tool-call"
        ],
        "usage": {name: usage.get(name, 0) for name in ("input_tokens", "output_tokens")},
        "cost_usd": float(usage.get("cost") or 0),
        "recorded": recorded,
    }


def response_in(recorded: Any) -> dict[str, Any]:
    """Find the response: when it was streamed, more may be around it."""
    return cast("dict[str, Any]", recorded.get("response", recorded))


def _prompts(messages: Sequence[ModelMessage]) -> list[dict[str, str]]:
    """Return what is new in a request: what came before is with the requests before, and results with their tools."""
    latest = messages[-1] if messages else None
    if not isinstance(latest, ModelRequest):
        return []
    found: list[dict[str, str]] = []
    if latest.instructions and len(messages) == 1:
        found.append({"role": "system", "content": _excerpt(latest.instructions)})
    for part in latest.parts:
        if isinstance(part, SystemPromptPart | UserPromptPart):
            role = "system" if isinstance(part, SystemPromptPart) else "user"
            texts = [part.content] if isinstance(part.content, str) else part.content
            found.append(
                {
                    "role": role,
                    "content": _excerpt("\n".join(each for each in texts if isinstance(each, str))),
                }
            )
    return found


def _show_arguments(arguments: object) -> object:
    text = arguments if isinstance(arguments, str) else msgspec.json.encode(arguments).decode()
    return arguments if len(text) <= SHOWN_MAX else _excerpt(text)


def _excerpt(text: str) -> str:
    """Return the start and the end of a long text, without the lone surrogates that JSON cannot have."""
    if (more := len(text) - SHOWN_MAX) > 0:
        text = f"{text[: SHOWN_MAX // 2]}\n[{more:,} characters are left out]\n{text[-SHOWN_MAX // 2 :]}"
    return text.encode(errors="replace").decode()


async def spend(usage: RequestUsage) -> None:
    """Report what a request took to the budgets of the run, which count what they have limits for."""
    amounts = {
        "calls": 1,
        "tokens": usage.input_tokens + usage.output_tokens,
        "input_tokens": usage.input_tokens,
        "output_tokens": usage.output_tokens,
        "micro_dollars": round((usage.cost or 0) * MICRO),
    }
    used = {name: amount for name, amount in amounts.items() if amount > 0}
    match current_context():
        case Context() as ctx:
            await ctx.usage.report(**used)
        case SyncContext() as ctx:
            ctx.report_usage(**used)
        case None:
            pass
