"""The replies and refusals of a store, in a form in which two stores can be compared.

Ids that a store mints become numbers in the order of their appearance. Opaque cursors and tokens are left out.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec

from flowfabric.contract.errors import Refused
from flowfabric.contract.lease import Lease
from flowfabric.contract.stream import ATTEMPT_STARTED
from tests.conformance.world import START_MS, World

_MINTED: Final = ("lease_id", "attempt_id")
_LEFT_OUT: Final = ("event_id", "next_cursor", "longest_id")
_TIED: Final = ("tags", "causes", "executions", "suspensions", "flows")
"""Lists in which stores order entries of one millisecond, or of one count, in their own ways."""


class Line(NamedTuple):
    at_ms: int
    name: str
    command: Any
    reply: Any


class Transcript:
    def __init__(self, world: World) -> None:
        self.world = world
        self.lines: list[Line] = []
        self._numbers: dict[str, int] = {}

    async def call(self, name: str, subject: Lease | str | None = None, /, **fields: Any) -> Any:
        """Call an operation and note its outcome. Return None if it is refused."""
        try:
            reply = await self.world.call(name, subject, **fields)
        except Refused as refusal:
            reply = refusal
        self.note(name, (getattr(subject, "execution_id", subject), fields), reply)
        return None if isinstance(reply, Refused) else reply

    def note(self, name: str, command: Any, reply: Any) -> None:
        plain = msgspec.to_builtins(reply, enc_hook=_plain)
        self.lines.append(
            Line(self.world.now_ms - START_MS, name, command, {type(reply).__name__: self._comparable(plain)})
        )

    def _comparable(self, value: Any, field: str = "") -> Any:
        if isinstance(value, dict):
            if value.get("frame_type") == ATTEMPT_STARTED:
                value = value | {"payload": None}  # it has the attempt's id
            if "tag" in value:
                value = value | {"execution_id": None}  # any of the latest millisecond
            if "oldest_at_ms" in value and value.get("public_state") != "waiting":
                value = value | {"oldest_at_ms": None}  # the first to be created, or to be eligible
            return {key: self._comparable(item, key) for key, item in value.items() if key not in _LEFT_OUT}
        if isinstance(value, (list, tuple)):
            items = [self._comparable(item, field) for item in value]
            return sorted(items, key=_as_text) if field in _TIED else items
        if field in _MINTED and isinstance(value, str):
            return self._numbers.setdefault(value, len(self._numbers))
        return value


def _as_text(value: Any) -> bytes:
    return msgspec.json.encode(value, order="sorted")


def _plain(value: Refused | msgspec.Raw) -> Any:
    return {"code": value.code, **value.details} if isinstance(value, Refused) else bytes(value).decode()


def differences(wanted: Any, found: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield each place at which two replies differ, with both values."""
    if wanted == found:
        return
    if isinstance(wanted, dict) and isinstance(found, dict) and wanted.keys() == found.keys():
        for key in wanted:
            yield from differences(wanted[key], found[key], f"{path}/{key}")
    elif isinstance(wanted, list) and isinstance(found, list) and len(wanted) == len(found):
        for at, pair in enumerate(zip(wanted, found, strict=True)):
            yield from differences(*pair, f"{path}/{at}")
    else:
        yield path, wanted, found
