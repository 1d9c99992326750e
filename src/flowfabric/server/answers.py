"""Answers: status, headers and body, sent in one go, and compressed for clients that ask for it."""

from __future__ import annotations

import asyncio
import gzip
import hashlib
import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

import msgspec

from flowfabric.contract import wire
from flowfabric.contract.errors import (
    FlowFabricError,
    HeadersTooLarge,
    MethodNotAllowed,
    PayloadTooLarge,
    RequestTimeout,
    Unauthorized,
    Unavailable,
)
from flowfabric.server import counting
from flowfabric.server.exchange import WHOLE
from flowfabric.server.requests import Receive, Scope, Send

JSON: Final = (b"content-type", b"application/json")
NO_STORE: Final = (b"cache-control", b"no-store")
_REVALIDATE: Final = (b"cache-control", b"no-cache")
_CLOSING: Final = (PayloadTooLarge, HeadersTooLarge, RequestTimeout)
SIZE_MIN: Final = 1_400
"""Smaller bodies fit into one packet, and arrive no sooner when they are compressed."""
APART_BYTES: Final = 64 * 1024
"""Larger answers are compressed in a thread."""
QUICK: Final = 1
"""JSON of lists gets a tenth of its size at the quickest level, in a fifth of the time of the usual one."""
USUAL: Final = 6
_TYPES: Final = (b"application/json", b"text/", b"application/javascript", b"image/svg+xml")
_VARY: Final = (b"vary", b"accept-encoding")


class Answer(msgspec.Struct, frozen=True):
    """One complete answer."""

    status: int
    body: bytes = b""
    headers: tuple[tuple[bytes, bytes], ...] = (JSON,)


LIVES = Answer(200, b'{"status":"alive"}', (JSON, NO_STORE))


class Asset(msgspec.Struct, frozen=True):
    """An answer that stays the same while the server runs: whoever kept it is not sent it again."""

    answer: Answer
    etag: bytes

    @classmethod
    def of(cls, body: bytes, headers: tuple[tuple[bytes, bytes], ...] = (JSON,)) -> Asset:
        """Return the asset with this body."""
        etag = b'"%b"' % hashlib.sha256(body).hexdigest()[:32].encode("ascii")
        # Weak, because it stands for the compressed body, too; so it is the same in each answer, also in a 304.
        return cls(Answer(200, body, (*headers, (b"etag", b"W/" + etag), _REVALIDATE)), etag)

    def answer_to(self, if_none_match: bytes) -> Answer:
        """Return the answer for a client that kept bodies with these tags."""
        # The quoted part counts, whether or not the tag is marked as weak.
        if self.etag in if_none_match or if_none_match == b"*":
            return Answer(304, b"", self.answer.headers)
        return self.answer


def drop_frames(error: BaseException | None) -> None:
    """Free the request of an error that is answered.

    Its frames lead back to it, and the garbage collector would keep hundreds of them with their payloads.
    """
    while error is not None and error.__traceback__ is not None:
        error = error.with_traceback(None).__context__


def of_error(error: FlowFabricError) -> Answer:
    """Return the answer that reports an error."""
    counting.count_refusal(error)
    drop_frames(error)
    headers: list[tuple[bytes, bytes]] = [JSON, NO_STORE]
    if isinstance(error, Unauthorized):
        headers.append((b"www-authenticate", b"Bearer"))
    if isinstance(error, MethodNotAllowed):
        allow: Any = error.details.get("allow", [])
        headers.append((b"allow", ", ".join(allow).encode("ascii")))
    retry_after: Any = error.details.get("retry_after_ms")
    if retry_after is not None:
        headers.append((b"retry-after", str(math.ceil(retry_after / 1_000)).encode("ascii")))
    if isinstance(error, _CLOSING):
        headers.append((b"connection", b"close"))
    return Answer(error.http_status, wire.encode_error(error), tuple(headers))


async def send_answer(
    scope: Scope,
    send: Send,
    answer: Answer,
    more: Sequence[tuple[bytes, bytes]],
    *,
    head: bool = False,
) -> None:
    """Send an answer with further, well-formed headers; for HEAD without its body."""
    no_body = answer.status in (204, 304)
    own = tuple(pair for pair in answer.headers if pair is not JSON) if no_body else answer.headers
    extensions = scope.get("extensions")
    whole = extensions.get(WHOLE) if extensions is not None else None
    if whole is not None:
        trusted = b"".join([b"%b: %b\r\n" % pair for pair in more])
        await whole(answer.status, own, trusted, answer.body, head=head)
        return
    headers = [*own, *more]
    if not no_body:
        headers.append((b"content-length", str(len(answer.body)).encode("ascii")))
    await send({"type": "http.response.start", "status": answer.status, "headers": headers})
    await send({"type": "http.response.body", "body": b"" if head else answer.body})


async def answer_while_away(scope: Scope, receive: Receive, send: Send) -> None:
    """Serve a request before the store is open: the process lives, and everything else has to wait."""
    if scope["type"] != "http":
        return
    answer = LIVES
    if scope["raw_path"] != b"/livez":
        answer = of_error(Unavailable("this server waits for its store", retry_after_ms=1_000))
    await send_answer(scope, send, answer, (), head=scope["method"] == "HEAD")


async def compress(answer: Answer, accepted: bytes) -> Answer:
    """Return an answer as a client gets it that accepts these encodings.

    Small answers and compressed types go as they are, and no answer holds up others for longer than a moment.
    """
    if len(answer.body) < SIZE_MIN or not _is_text(answer.headers):
        return answer
    if not _takes_gzip(accepted):
        return Answer(answer.status, answer.body, (*answer.headers, _VARY))
    is_lasting = any(name == b"etag" for name, _ in answer.headers)
    pack = _pack_once if is_lasting else _pack
    apart = len(answer.body) > APART_BYTES
    body = await asyncio.to_thread(pack, answer.body) if apart else pack(answer.body)
    return Answer(answer.status, body, (*answer.headers, (b"content-encoding", b"gzip"), _VARY))


def _pack(body: bytes) -> bytes:
    return gzip.compress(body, QUICK, mtime=0)


@lru_cache(maxsize=64)
def _pack_once(body: bytes) -> bytes:
    """Compress what stays the same while the server runs."""
    return gzip.compress(body, USUAL, mtime=0)


def _is_text(headers: tuple[tuple[bytes, bytes], ...]) -> bool:
    names = dict(headers)
    return names.get(b"content-type", b"").startswith(_TYPES) and b"content-encoding" not in names


@lru_cache(maxsize=64)
def _takes_gzip(accepted: bytes) -> bool:
    """Say whether an Accept-Encoding header allows gzip: by its name, or by a star."""
    weights: dict[bytes, bytes] = {}
    for part in accepted.lower().split(b","):
        name, _, weight = part.partition(b";")
        weights[name.strip()] = weight.partition(b"=")[2].strip() or b"1"
    return weights.get(b"gzip", weights.get(b"*", b"0")).strip(b"0.") != b""
