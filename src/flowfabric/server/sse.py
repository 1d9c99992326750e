"""Server-Sent Events: one event for each frame of a stream, or for each change, resumable by `Last-Event-ID`.

Event ids are cursors. Events: `frame` or `change`, `trimmed` (something was removed before it could be read) and
`closed` or `error`, after which the answer ends. Something is sent every 15 s, so that proxies keep a quiet connection.
A browser comes back after the end, too: the id of `closed`, a cursor one past the last frame, says that it was told.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

import msgspec

from flowfabric.contract.backend import Stores
from flowfabric.contract.change import ChangePage, ChangeRead
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.stream import Frame, FramePage, StreamTail
from flowfabric.contract.transient import TRANSIENT
from flowfabric.contract.wire_types import shape_of
from flowfabric.server.requests import ClientGone, Headers, Receive, Send
from flowfabric.server.waiting import Load

CONTENT_TYPE: Final = b"text/event-stream"
HEARTBEAT_MS: Final = 15_000

_ENCODER: Final = msgspec.json.Encoder()
_FRAME: Final = shape_of(Frame)

Followed = TypeVar("Followed", StreamTail, ChangeRead)


def is_wanted(headers: Headers) -> bool:
    """Say whether the client asks for events."""
    return CONTENT_TYPE in headers.get(b"accept").lower()


def with_last_event(command: Followed, headers: Headers) -> Followed:
    """Continue after the last event the client saw, when it says which."""
    last = headers.get(b"last-event-id").strip()
    if not last:
        return command
    resumed = msgspec.structs.replace(command, after=last.decode("ascii", "replace"))
    resumed.check()
    return resumed


async def is_over(stores: Stores, command: StreamTail | ChangeRead) -> bool:
    """Say whether whoever comes back with this cursor has been told the end, and nothing has followed it."""
    if isinstance(command, ChangeRead):
        return False
    command = msgspec.structs.replace(command, wait_ms=0, limit=1)
    page = await stores.stream.tail(command)
    before = _step_cursor(command.after or "", -1)
    if page.frames or page.trimmed or page.closed_at_ms is None or before is None:
        return False
    last = await stores.stream.tail(msgspec.structs.replace(command, after=before))
    return not last.frames and not last.trimmed


def _step_cursor(cursor: str, step: int) -> str | None:
    """Return the cursor so many places further within its millisecond, if there is such a place."""
    start, separator, number = cursor.rpartition("-")
    place = int(number) + step if separator else -1
    return f"{start}-{place}" if place >= 0 else None


def _event(name: str, data: bytes, cursor: str | None = None) -> bytes:
    start = f"id: {cursor}\n".encode("ascii") if cursor is not None else b""
    return start + f"event: {name}\n".encode("ascii") + b"data: " + data + b"\n\n"


def _frame_data(frame: Frame) -> bytes:
    """Write a frame as the data of one event, so that its payload comes back identical.

    A line feed in a payload's JSON becomes a further `data:` line, which readers join by a line feed again; a carriage
    return would come back as one too, so such a payload goes as base64.
    """
    to_wire = _FRAME.to_wire
    assert to_wire is not None, "a frame has a payload"
    wire = to_wire(frame)
    if b"\r" in frame.payload.data:
        encoded = b64encode(frame.payload.data).decode("ascii")
        wire = msgspec.structs.replace(
            wire, payload=msgspec.UNSET, payload_base64=encoded, content_type=frame.payload.content_type
        )
    data = _ENCODER.encode(wire)
    return data.replace(b"\n", b"\ndata: ") if b"\n" in data else data


def _page_events(page: FramePage, *, whole_run: bool) -> bytes:
    parts: list[bytes] = []
    if page.trimmed:
        parts.append(_event("trimmed", b"{}"))
    for frame in page.frames:
        cursor = f"{frame.attempt_index}:{frame.frame_id}" if whole_run else frame.frame_id
        parts.append(_event("frame", _frame_data(frame), cursor))
    return b"".join(parts)


def _change_events(page: ChangePage) -> bytes:
    """Write a page of changes; whoever is cut off in the middle of it gets it again."""
    parts = [_event("trimmed", b"{}")] if page.trimmed else []
    parts += [_event("change", _ENCODER.encode(change)) for change in page.changes]
    return b"".join((*parts, b"id: ", page.next_cursor.encode("ascii"), b"\n\n"))


def _events(page: FramePage | ChangePage, *, whole_run: bool) -> tuple[bytes, bool]:
    """Write a page as events, and say whether it was the last."""
    if isinstance(page, ChangePage):
        return _change_events(page), False
    if page.frames or page.trimmed:
        return _page_events(page, whole_run=whole_run), False
    if page.closed_at_ms is None:
        return b": waiting\n\n", False
    reason = page.closed_reason.value if page.closed_reason is not None else None
    closed: dict[str, Any] = {"closed_at_ms": page.closed_at_ms, "closed_reason": reason}
    return _event("closed", _ENCODER.encode(closed), _step_cursor(page.next_cursor, 1)), True


async def stream(
    stores: Stores,
    command: StreamTail | ChangeRead,
    load: Load,
    receive: Receive,
    send: Send,
    more: list[tuple[bytes, bytes]],
    is_allowed: Callable[[], bool],
) -> None:
    """Send frames or changes until the stream closes, the client leaves or loses its rights, or the server drains."""

    def read(command: Any) -> Coroutine[Any, Any, FramePage | ChangePage]:
        return stores.stream.tail(command) if isinstance(command, StreamTail) else stores.change.read(command)

    page = await read(msgspec.structs.replace(command, wait_ms=0))
    headers = [
        (b"content-type", CONTENT_TYPE),
        (b"cache-control", b"no-store"),
        (b"x-accel-buffering", b"no"),
        *more,
    ]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    whole_run = isinstance(command, StreamTail) and command.attempt_index is None
    while is_allowed():
        body, is_last = _events(page, whole_run=whole_run)
        await send({"type": "http.response.body", "body": body, "more_body": not is_last})
        if is_last:
            return
        following = msgspec.structs.replace(command, after=page.next_cursor, wait_ms=HEARTBEAT_MS)
        try:
            page = await load.wait_for(read(following), receive)
        except ClientGone:
            return
        except TRANSIENT:
            break
        except FlowFabricError as error:
            data = _ENCODER.encode({"code": error.code, "message": error.message})
            await send({"type": "http.response.body", "body": _event("error", data)})
            return
    # The client comes back with its last event id.
    await send({"type": "http.response.body", "body": b""})
