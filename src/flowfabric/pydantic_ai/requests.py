"""A request to a model as its step keeps it: what was recorded, and beside it what people see of it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, cast

import msgspec
from pydantic_ai.messages import ModelMessage, ModelRequest, SystemPromptPart, UserPromptPart

from flowfabric.pydantic_ai.costs import Cost

SHOWN_MAX: Final = 32_000
"""Characters of a prompt, an answer or a tool's arguments that are copied for people: copies must not fill a step."""


def encode_request(recorded: Any, messages: Sequence[ModelMessage], cost: Cost) -> dict[str, Any]:
    """Return what a step keeps of a request: fields in which the dashboard finds prompts, answers, tokens and cost."""
    response = response_in(recorded)
    parts = cast("list[dict[str, Any]]", response.get("parts", []))
    return {
        "model": response.get("model_name") or "",
        "messages": _prompts(messages),
        "content": _excerpt("".join(part["content"] for part in parts if part["part_kind"] == "text")),
        "tool_calls": [
            {"name": part["tool_name"], "arguments": _show_arguments(part["args"])}
            for part in parts
            if part["part_kind"] == "tool-call"
        ],
        "usage": {"input_tokens": cost.input_tokens, "output_tokens": cost.output_tokens},
        "cost_usd": float(cost.dollars),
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
