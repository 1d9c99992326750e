"""Default arguments of tasks, from their schemas: `per` counts an argument that is left out as its default."""

from __future__ import annotations

from typing import Final

import msgspec

from flowfabric.contract import limits

DEFAULTS_MAX: Final = 16
"""Arguments of a task whose defaults are remembered."""


class _Argument(msgspec.Struct):
    default: msgspec.Raw = msgspec.Raw()


class _Schema(msgspec.Struct):
    properties: dict[str, _Argument] = {}


def defaults_of(input_schema: str, per: str = "") -> dict[str, str]:
    """Return the arguments that an input may leave out, with their defaults: short ones, as limits count them."""
    try:
        properties = msgspec.json.decode(input_schema, type=_Schema).properties
    except msgspec.MsgspecError:
        return {}
    found = {name: bytes(each.default).decode() for name, each in properties.items() if each.default}
    short = {name: text for name, text in found.items() if len(text) <= limits.NAME_LENGTH_MAX}
    # Null counts like a missing argument anyway.
    return dict(sorted(short.items(), key=lambda item: (item[0] != per, item[1] == "null"))[:DEFAULTS_MAX])
