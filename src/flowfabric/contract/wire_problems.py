"""A decoder's errors about JSON, reworded for the sender."""

from __future__ import annotations

import re
from typing import Final

from flowfabric.contract.errors import FlowFabricError, InvalidBody, InvalidCapabilities, InvalidPolicy
from flowfabric.contract.policies import UNSUPPORTED_POLICY_FIELDS

_UNKNOWN_FIELD: Final = re.compile(r"unknown field `([^`]*)`(?: - at `([^`]*)`)?")
_AT: Final = re.compile(r" - at `([^`]*)`$")
_HALF: Final = re.compile(
    rb"\\u[dD][89abAB]..(?!\\u[dD][c-fC-F])|(?<!\\u[dD][89abAB]..)\\u[dD][c-fC-F]", re.DOTALL
)
"""Half of a character that takes two escapes, without the other."""
_BYTE: Final = re.compile(r"\(byte ([0-9]+)\)$")
QUOTED_MAX: Final = 300
"""How many characters of a request a refusal quotes."""


def describe(error: Exception, data: bytes) -> str:
    """Say why `data` is not well-formed JSON."""
    if isinstance(error, RecursionError):
        return "it is nested too deeply"
    if isinstance(error, UnicodeDecodeError):
        return "it is not valid UTF-8"
    text = str(error)
    # The decoder says little of it; where it gives no place, it was at the end.
    place = _BYTE.search(text)
    at = int(place[1]) if place is not None else len(data)
    if _HALF.search(data, max(0, at - 12), at + 12):
        return f"a text was cut inside a character, such as an emoji, and has only half of it ({text})"
    return text


def refusal_of(text: str) -> FlowFabricError:
    """Turn the decoder's message into the refusal that names the field."""
    unknown = _UNKNOWN_FIELD.search(text)
    at = _AT.search(text)
    place = at[1] if at is not None else "$"
    field = place.removeprefix("$").lstrip(".")
    if unknown is not None:
        name = unknown[1]
        where = cut(f"{field}.{name}" if field else name)
        if "policy" in place or "routing_requirements" in place:
            if name in UNSUPPORTED_POLICY_FIELDS:
                return InvalidPolicy(f"{where} is not supported", field=where)
            return InvalidPolicy(f"unknown field {where}", field=where)
        return InvalidBody(f"unknown field {where}", field=where)
    message = cut(_AT.sub("", text))
    if "capabilities" in place:
        side = "required" if "required_capabilities" in place else "worker"
        detail = f"{side}:non_string_token" if place.endswith("]") else f"{side}:not_array"
        return InvalidCapabilities(f"{field}: {message}", detail=detail, field=field)
    if "policy" in place:
        return InvalidPolicy(f"{field}: {message}", field=field)
    return InvalidBody(f"{field or 'body'}: {message}", field=field or None)


def cut(text: str) -> str:
    """Return the beginning of what may quote a request at any length."""
    return text if len(text) <= QUOTED_MAX else f"{text[:QUOTED_MAX]}..."
