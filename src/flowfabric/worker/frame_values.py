"""The arguments of `ctx.stream`: their checks, and the payload of a value."""

from __future__ import annotations

from typing import Any, Literal, cast

from flowfabric.client.set_order import encode_in_order
from flowfabric.contract import limits
from flowfabric.contract.errors import InvalidInput, Misuse
from flowfabric.contract.payloads import BINARY_CONTENT_TYPE, JSON_CONTENT_TYPE, Payload
from flowfabric.contract.states import FrameMode

Mode = FrameMode | Literal["durable", "summary", "best_effort"]


def check_texts(frame_type: object, content_type: object, correlation_id: object) -> None:
    """Refuse labels of a frame that are no text."""
    if not isinstance(frame_type, str):
        raise InvalidInput(f"the type of a frame is text, not {frame_type!r}", field="frame_type")
    for field, text in (("content_type", content_type), ("correlation_id", correlation_id)):
        if text is not None and not isinstance(text, str):
            raise InvalidInput(f"{field} must be text, not {type(text).__name__}", field=field)


def frame_payload(value: object, content_type: str | None) -> Payload:
    """Encode a value as a frame's payload: bytes stay bytes, everything else becomes JSON."""
    if isinstance(value, (bytes, bytearray)):
        return Payload(bytes(value), content_type or BINARY_CONTENT_TYPE)
    if content_type is not None and content_type != JSON_CONTENT_TYPE:
        if isinstance(value, str):
            return Payload(value.encode(), content_type)
        raise Misuse(f"a frame of {content_type} is given as bytes or str, not {type(value).__name__}")
    try:
        return Payload(encode_in_order(value, whole=False), JSON_CONTENT_TYPE)
    except ValueError as error:
        raise Misuse(f"this value cannot be streamed: {error}") from error


def known_mode(mode: Mode) -> FrameMode:
    """Return a mode by its name.

    Raises: Misuse for one that there is not.
    """
    try:
        return mode if type(mode) is FrameMode else FrameMode(mode)
    except ValueError as error:
        raise Misuse(f"{mode!r} is no mode of a frame: one of {', '.join(FrameMode)}") from error


def check_patch(value: object) -> None:
    """Refuse a summary patch that is no object or nests too deeply, where the handler can see it."""
    if isinstance(value, bytes | str | int | float | list | tuple | None):
        raise Misuse("a summary frame is a JSON merge patch: give a dict or a dataclass")
    level: list[Any] = [value]
    for _ in range(limits.SUMMARY_DEPTH_MAX):
        level = [child for node in level for child in _containers_in(node)]
        if not level:
            return
    raise Misuse(f"a summary patch nests at most {limits.SUMMARY_DEPTH_MAX} levels")


def _containers_in(node: Any) -> list[Any]:
    children: list[Any] = []
    if isinstance(node, dict):
        children = [*cast("dict[Any, Any]", node).values()]
    elif isinstance(node, list):
        children = cast("list[Any]", node)
    return [child for child in children if isinstance(child, dict | list)]
