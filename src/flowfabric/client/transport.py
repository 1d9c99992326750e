"""One HTTP exchange at a time: connections, deadlines, bounds, and what a failure says about the request's fate.

This module never sends anything twice: it reports whether a failed request may have been carried out, and
`flowfabric.client.resend` decides. Redirects are not followed, the usual variables for proxies count only on
request, replies are read up to a bound and never decompressed.
"""

from __future__ import annotations

import asyncio
import io
import math
import os
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import asynccontextmanager
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
from aiohttp.connector import Connection
from aiohttp.tracing import Trace
from yarl import URL

from flowfabric.backends.per_loop import check_loop
from flowfabric.client.endpoint import Endpoint
from flowfabric.client.proxy import PROXY_VARIABLE, find_proxy
from flowfabric.client.resend import retry_after_s
from flowfabric.client.tokens import Token
from flowfabric.contract.errors import FlowFabricError, Misuse, OutcomeUnknown, Unavailable
from flowfabric.deadlines import within

CONNECTIONS_MAX: Final = 128
"""Requests under way at once, long waits not counted; more wait their turn."""
KEEPALIVE_S: Final = 10.0
"""Shorter than servers keep idle connections, so that a request is seldom sent into one that is being closed."""
CONNECT_TIMEOUT_S: Final = 5.0
CONNECTING_SHARE: Final = 0.9
"""Of the time for a call: who has no connection by then is told that nothing was sent."""
REPLY_BYTES_MAX: Final = 256 * 1024 * 1024
CLOCK_SKEW_TOLERATED_MS: Final = 2_000
LARGE_BYTES: Final = 32 * 1024
QUICK_SHARE: Final = 0.25
"""A large request that takes less of its time shows that the line has room for one more."""
_READ_BYTES: Final = 256 * 1024
_BYTES_AT_ONCE: Final = 512 * 1024
"""Larger bodies are written piece by piece, so that the event loop is not held up."""
_NOT_SENT: Final = (
    aiohttp.ClientConnectorError,
    aiohttp.ClientHttpProxyError,
    aiohttp.ConnectionTimeoutError,
    aiohttp.InvalidURL,
)


class Trouble(Exception):
    """A request that got no answer to act on, or one that says to try again."""

    def __init__(
        self,
        error: FlowFabricError,
        *,
        sent: bool,
        answered: bool = False,
        retry_after_s: float | None = None,
    ) -> None:
        super().__init__(str(error))
        self.error: FlowFabricError = error
        self.sent: bool = sent
        """The server may have seen it."""
        self.answered: bool = answered
        """The error is what the server said."""
        self.retry_after_s: float | None = retry_after_s


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """One HTTP request."""

    method: str
    path: str
    query: str = ""
    """Percent-encoded, as the path is."""
    body: bytes | None = None
    headers: Mapping[str, str] = {}
    long: bool = False
    """It may be held by the server for a while."""


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """One HTTP response, read whole."""

    status: int
    content_type: str
    retry_after_s: float | None
    body: bytes
    request_bytes: int = 0
    """How large the body was that it answers."""


class _Connector(aiohttp.TCPConnector):
    """Notes that a connection was made: aiohttp sends a GET again by itself, and tells of the last failure only."""

    connected: bool = False

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> Connection:
        """Return a connection, made before or now."""
        task = asyncio.current_task()
        cancellations = task.cancelling() if task is not None else 0
        try:
            connection = await super().connect(req, traces, timeout)
        except asyncio.CancelledError as error:
            if task is None or task.cancelling() > cancellations:
                raise
            # Nobody cancelled it: Python before 3.11.3 takes aiohttp's deadlines for that in a cancelled task.
            raise TimeoutError from error
        self.connected = True
        return connection


class Transport:
    """Connections to one server, kept alive and shared by all calls on one event loop."""

    def __init__(
        self,
        endpoint: Endpoint,
        *,
        token: str | Path | None,
        user_agent: str,
        trust_environment: bool = False,
        reply_bytes_max: int = REPLY_BYTES_MAX,
    ) -> None:
        self._token: Token | None = Token(token) if token is not None else None
        self.endpoint: Final = endpoint
        self.has_token: Final = token is not None
        self._headers: dict[str, str] = {"User-Agent": user_agent, "Accept-Encoding": "identity"}
        self._trust_environment: bool = trust_environment
        self._proxy: Final = find_proxy(endpoint.base)
        self._reply_bytes_max: int = reply_bytes_max
        self._session: aiohttp.ClientSession | None = None
        self._connector: _Connector | None = None
        self.loop: asyncio.AbstractEventLoop | None = None
        self._turns: asyncio.Semaphore | None = None
        self._uploads: int = 0
        self._uploads_max: float = math.inf
        """Large requests at once; 1 after a timeout. On a slow line, all would keep timing out together."""
        self._skew_ms: int = 0
        self._clock_began_s: float | None = None
        """Offset of the wall clock from the monotonic one when the server last sent its time."""
        self._date: str = ""
        self.closed: bool = False

    def now_ms(self) -> int:
        """Return the server's clock, to within a second or two: ours, corrected when theirs clearly differs."""
        return time.time_ns() // 1_000_000 + self._skew_ms

    @property
    def knows_clock(self) -> bool:
        """The server's clock was heard of, and ours did not jump since."""
        began_s = self._clock_began_s
        return began_s is not None and abs(_clock_began_s() - began_s) * 1_000 <= CLOCK_SKEW_TOLERATED_MS

    @property
    def connected(self) -> bool:
        """Something took a connection here before, whether it answered or not."""
        return self._connector is not None and self._connector.connected

    async def close(self) -> None:
        """Close every connection. Calls under way end with `Unavailable`."""
        self.closed = True
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def exchange(self, request: Request, timeout_s: float) -> Answer:
        """Send one request and read its whole reply. Each large piece of the reply renews the timeout.

        Raises: `Trouble` when there is none, saying whether the request may have been carried out.
        """
        if request.long or len(request.body or b"") < LARGE_BYTES:
            return await self._exchange(request, timeout_s)
        if self._uploads >= self._uploads_max:
            base = self.endpoint.base
            raise Trouble(
                Unavailable(f"the way to {base} is slow, and busy with large requests", url=base), sent=False
            )
        now = asyncio.get_running_loop().time
        begun = now()
        self._uploads += 1
        try:
            answer = await self._exchange(request, timeout_s)
        except Trouble as trouble:
            if trouble.sent and isinstance(trouble.__cause__, TimeoutError):
                self._uploads_max = 1
            raise
        finally:
            self._uploads -= 1
        self._uploads_max += now() - begun < timeout_s * QUICK_SHARE
        return answer

    async def _exchange(self, request: Request, timeout_s: float) -> Answer:
        self._open()
        now = asyncio.get_running_loop().time
        turn = None if request.long else self._turns
        sent = False
        try:
            async with within(timeout_s) as deadline:
                if turn is not None:
                    await turn.acquire()
                try:
                    sent = True
                    async with self._send(request, deadline) as response:
                        return await self.answer_of(
                            request, response, lambda: deadline.reschedule(now() + timeout_s)
                        )
                finally:
                    if turn is not None:
                        turn.release()
        except TimeoutError as error:
            raise self._trouble(error, request, sent=sent, seconds=timeout_s) from error

    @asynccontextmanager
    async def open_reply(self, request: Request, timeout_s: float) -> AsyncGenerator[aiohttp.ClientResponse]:
        """Send one request and hand out its reply as soon as its headers are there; closing it drops the rest.

        Raises: `Trouble` when no reply starts within the timeout or while it is being read.
        """
        self._open()
        try:
            async with within(timeout_s) as deadline, self._send(request, deadline) as response:
                deadline.reschedule(None)
                yield response
        except TimeoutError as error:
            raise self._trouble(error, request, sent=True, seconds=timeout_s) from error

    def _open(self) -> aiohttp.ClientSession:
        if self.closed:
            raise Trouble(Unavailable("this client is closed"), sent=False)
        self.loop = check_loop(self.loop)
        if self._session is None:
            self._turns = asyncio.Semaphore(CONNECTIONS_MAX)
            self._connector = _Connector(limit=0, keepalive_timeout=KEEPALIVE_S)
            self._session = aiohttp.ClientSession(
                connector=self._connector,
                cookie_jar=aiohttp.DummyCookieJar(),
                auto_decompress=False,
                trust_env=self._trust_environment,
                headers=self._headers,
                skip_auto_headers=("Content-Type",),
            )
        return self._session

    @asynccontextmanager
    async def _send(
        self, request: Request, deadline: asyncio.Timeout
    ) -> AsyncGenerator[aiohttp.ClientResponse]:
        session = self._open()
        url = URL(self.endpoint.url(request.path, request.query), encoded=True)
        headers = dict(request.headers)
        if self._token is not None:
            headers["Authorization"] = self._token.header
        if request.body is not None:
            headers["Content-Type"] = "application/json"
        if (proxy := self._proxy) and url.scheme == "http":  # there is no tunnel
            headers |= proxy.login
        try:
            async with session.request(
                request.method,
                url,
                data=_data(request.body),
                headers=headers,
                allow_redirects=False,
                proxy=f"http://{proxy.address}" if proxy else None,
                proxy_headers=proxy.login if proxy else None,
                timeout=_connecting_before(deadline),
            ) as response:
                self._note(response)
                yield response
        except _NOT_SENT as error:
            raise self._trouble(error, request, sent=False) from error
        except (aiohttp.ClientError, ConnectionError) as error:
            raise self._trouble(error, request, sent=True) from error
        except RuntimeError as error:
            if not self.closed:
                raise
            raise self._trouble(error, request, sent=True) from error
        except ValueError as error:
            if "AUTHORIZATION" not in str(error):
                raise
            # With the proxies aiohttp takes passwords from the environment, and refuses to send two proofs.
            raise Misuse(
                f"~/.netrc has a password for {self.endpoint.base}, and a token is given: take the entry out, or set "
                "NETRC to another file",
                url=self.endpoint.base,
            ) from error

    async def answer_of(
        self,
        request: Request,
        response: aiohttp.ClientResponse,
        on_progress: Callable[[], None] = lambda: None,
    ) -> Answer:
        """Read the whole of a reply."""
        body = await self._body(request, response, on_progress)
        return Answer(
            status=response.status,
            content_type=response.content_type,
            retry_after_s=retry_after_s(response.headers.get("Retry-After")),
            body=body,
            request_bytes=len(request.body or b""),
        )

    async def _body(
        self, request: Request, response: aiohttp.ClientResponse, on_progress: Callable[[], None]
    ) -> bytes:
        limit = self._reply_bytes_max
        if response.content_length is not None and response.content_length <= min(limit, LARGE_BYTES):
            return await response.read()
        body = bytearray()
        async for piece in response.content.iter_chunked(_READ_BYTES):
            if len(body) % LARGE_BYTES + len(piece) >= LARGE_BYTES:
                on_progress()
            body += piece
            if len(body) > limit:
                raise Misuse(
                    f"the reply to {request.method} {request.path} is larger than {limit} bytes: ask for smaller "
                    "pages or fewer tasks at once",
                    limit_bytes=limit,
                )
        return bytes(body)

    def _note(self, response: aiohttp.ClientResponse) -> None:
        date = response.headers.get("Date")
        if date is None or (date == self._date and self.knows_clock):
            return
        self._date = date
        try:
            theirs_ms = int(parsedate_to_datetime(date).timestamp() * 1_000) + 500
        except (ValueError, OverflowError):
            return
        skew_ms = theirs_ms - time.time_ns() // 1_000_000
        self._skew_ms = skew_ms if abs(skew_ms) > CLOCK_SKEW_TOLERATED_MS else 0
        self._clock_began_s = _clock_began_s()

    def _trouble(
        self, error: Exception, request: Request, *, sent: bool, seconds: float | None = None
    ) -> Trouble:
        base = self.endpoint.base
        if self.closed:
            kind = OutcomeUnknown if sent and request.method != "GET" else Unavailable
            return Trouble(kind("the client was closed during the call"), sent=sent)
        if sent:
            how = f"no reply within {seconds:.3g} s" if seconds is not None else _reason(error)
            message = f"{request.method} {request.path} was sent to {base} but not answered ({how})"
            if request.method == "GET":
                return Trouble(Unavailable(f"{message}: try again", url=base), sent=True)
            message += ": it may or may not have happened; look, or repeat the call with the same ids"
            return Trouble(OutcomeUnknown(message, url=base), sent=True)
        if isinstance(error, aiohttp.ClientConnectorCertificateError | aiohttp.ClientSSLError):
            message = f"cannot make a secure connection to {base} ({_reason(error)}): check its certificate"
        elif isinstance(error, aiohttp.ClientHttpProxyError):
            message = (
                f"the proxy refuses a tunnel to {base} with status {error.status}: check its login and rules"
            )
        elif self._proxy is not None:
            message = f"{base} cannot be reached through the proxy {self._proxy.address} ({_reason(error)})"
        elif seconds is not None or isinstance(error, aiohttp.ConnectionTimeoutError):
            message = f"{base} cannot be reached in time: check the address and the network{_proxy_hint()}"
        elif isinstance(error, aiohttp.ClientConnectorDNSError):
            message = f"the host of {base} is not known: check the address{_proxy_hint()}"
        else:
            message = (
                f"no server answers at {base} ({_reason(error)}): start one with `flowfabric serve`, or "
                "`flowfabric dev app.py` while developing, or give another URL"
            )
        return Trouble(Unavailable(message, url=base), sent=False)


def _proxy_hint() -> str:
    has_proxy = os.environ.get("HTTPS_PROXY") or os.environ.get("https_proxy")
    return f", or set {PROXY_VARIABLE} if it needs your proxy" if has_proxy else ""


def _connecting_before(deadline: asyncio.Timeout) -> aiohttp.ClientTimeout:
    """Return how long connecting may take: it ends before the call does, so that its end is not taken for silence."""
    until = deadline.when()
    assert until is not None, "every call has a deadline"
    left_s = until - asyncio.get_running_loop().time()
    return aiohttp.ClientTimeout(
        total=None,
        connect=max(0.001, left_s * CONNECTING_SHARE),
        sock_connect=CONNECT_TIMEOUT_S,
        ceil_threshold=math.inf,
    )


def _clock_began_s() -> float:
    return time.time_ns() / 1e9 - time.monotonic()


def _data(body: bytes | None) -> bytes | io.BytesIO | None:
    if body is None or len(body) <= _BYTES_AT_ONCE:
        return body
    return io.BytesIO(body)


def _reason(error: Exception) -> str:
    cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
    if isinstance(cause, ConnectionRefusedError):
        return "connection refused"
    text = cause.strerror if isinstance(cause, OSError) and cause.strerror else str(cause)
    return text.strip() or type(cause).__name__
