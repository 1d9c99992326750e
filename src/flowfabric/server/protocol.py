"""The HTTP protocol with deadlines of its own: silent and trickling sockets are closed, connections are counted.

uvicorn waits for ever for the rest of a request. Here headers must be complete within 10 s, a body within 30 s, and a
client that does not read its answer is dropped after 30 s. A request and its answer are an `Exchange`; the rest of a
connection, and the way to stop, are uvicorn's. What must stay true: whatever is answered in place of the application is
a problem body, and no connection outlives its deadlines.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Final, cast
from urllib.parse import unquote

import httptools
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol

from flowfabric.contract import limits
from flowfabric.contract.errors import (
    FlowFabricError,
    HeadersTooLarge,
    InvalidInput,
    PayloadTooLarge,
    RequestTimeout,
    ResourceExhausted,
)
from flowfabric.server.answers import of_error
from flowfabric.server.connections import SPARE_AFTER_S, Connections
from flowfabric.server.exchange import ARRIVED, LOG, WHOLE, Exchange, Outlet, encode_headers
from flowfabric.server.requests import HEADER_BYTES_MAX, Scope

HEADER_SLACK_BYTES: Final = 4 * 1024
REQUEST_BYTES_MAX: Final = 2 * limits.BODY_BATCH_MAX
"""Most bytes after the headers of one request, chunk framing and trailers included."""
LINGERING_MAX: Final = 256
PROGRESS_BYTES_MIN: Final = 64 * 1024
"""A slow reader must take this much of its answer within the time for a stalled write."""
AHEAD_MAX: Final = 16
"""Requests that wait for those before them while more is read."""
_LENGTHS: Final = (b"content-length", b"transfer-encoding")
_ASGI: Final = {"version": "3.0", "spec_version": "2.3"}


def protocol_for(connections: Connections) -> type[HttpToolsProtocol]:
    """Return the protocol class for one server."""

    class Protocol(_DeadlineProtocol):
        shared = connections

    return Protocol


class _DeadlineProtocol(HttpToolsProtocol):
    shared: Connections
    app: Any
    parser: Any
    cycle: Any
    """The exchange of the request that came last."""
    pipeline: Any
    """Exchanges that wait for the one under way to be over, the oldest last."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.logger = LOG
        self._deadline_at: float | None = None
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._idle = False
        self._stall_timer: asyncio.TimerHandle | None = None
        self._unread = 0
        self._header_bytes = 0
        self._body_bytes = 0
        self._in_headers = True
        self._answering: Exchange | None = None
        """The exchange that began last: the one under way."""
        self._refusal: FlowFabricError | None = None
        """The error for an unreadable request. It is sent after the answers to the requests before it."""
        self._request_unfinished = False
        self._retiring = False
        """The next answer is the last one, and so is a short silence."""
        self._lingering = False
        self._counted = False

    # What the transport reports ------------------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self.outlet = Outlet(transport, self._end)
        self.shared.on_made()
        if self.shared.is_full():
            self._make_room()
        if self.shared.is_full():
            self._request_unfinished = True
            self._refuse(
                ResourceExhausted(
                    "the server has as many connections as it takes", pool="connections", retry_after_ms=1_000
                )
            )
            return
        self.shared.load.connections += 1
        self._counted = True
        if self.shared.is_crowded():
            self._make_room()
        self._expect(self.shared.deadlines.headers_s)

    def connection_lost(self, exc: Exception | None) -> None:
        self.uncount()
        if self._lingering:
            self.shared.lingering -= 1
        for timer in (self._deadline_timer, self._stall_timer):
            if timer is not None:
                timer.cancel()
        self._deadline_timer = self._stall_timer = None
        self.pipeline.clear()
        exchange = self._answering
        if exchange is not None and not exchange.response_complete:
            exchange.disconnected = True
            exchange.tell()
        self.connections.discard(self)
        self.flow.resume_writing()
        if exc is None:
            self.transport.close()
        self.parser = None  # nothing is read any more

    def data_received(self, data: bytes | memoryview) -> None:
        if self._lingering or self._refusal is not None:
            self._body_bytes += len(data)
            if self._body_bytes > REQUEST_BYTES_MAX:
                self._close()
            return
        if self._in_headers:
            if self._header_bytes == 0:
                self._expect(self.shared.deadlines.headers_s)
            self._header_bytes += len(data)
        else:
            self._body_bytes += len(data)
        self._parse(data)
        if self._in_headers:
            if self._header_bytes > HEADER_BYTES_MAX + HEADER_SLACK_BYTES:
                self._refuse(HeadersTooLarge())
        elif self._body_bytes > REQUEST_BYTES_MAX:
            self._refuse(PayloadTooLarge(limit_bytes=REQUEST_BYTES_MAX))

    def _parse(self, data: bytes | memoryview) -> None:
        """Read requests out of what arrived.

        One that asks for another protocol is read like any other, with its body. The parser takes all behind its head
        for that protocol, so another parser goes on there, and is told first how long the body is.
        """
        while data:
            try:
                self.parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                data = data[upgrade.args[0] :]
                length = b"".join([b"%b: %b\r\n" % pair for pair in self.headers if pair[0] in _LENGTHS])
                self.parser = httptools.HttpRequestParser(self)
                self.parser.set_dangerous_leniencies(lenient_data_after_close=True)
                data = b"POST / HTTP/1.1\r\n%b\r\n%b" % (length, data)
            except httptools.HttpParserError:
                self._refuse(InvalidInput("the request is not well-formed HTTP/1.1"))
                return
            else:
                return

    def pause_writing(self) -> None:
        super().pause_writing()
        self._watch_reader()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._stall_timer is not None and not self.transport.is_closing():
            self._stall_timer.cancel()
            self._stall_timer = None

    def shutdown(self) -> None:
        """End the connection with the next answer, or after a short silence: a request may be on its way."""
        self._retiring = True
        exchange: Exchange | None = self.cycle
        if self._lingering or not (exchange is None or exchange.response_complete):
            return
        if self._request_unfinished:
            self._expect(self.shared.deadlines.linger_s)
        else:
            self._expect(self.shared.deadlines.last_call_s, idle=True)

    # What the parser reports ---------------------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        if not self._in_headers:  # this is the head that `_parse` made up
            return
        self._request_unfinished = True
        if self._deadline_at is None or self._idle:
            self._expect(self.shared.deadlines.headers_s)
        self.url = b""
        self.headers = []
        self.expect_100_continue = False

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._in_headers:  # what follows the body are trailers, which nobody reads
            name = name.lower()
            if name == b"expect" and value.lower() == b"100-continue":
                self.expect_100_continue = True
            self.headers.append((name, value))

    def on_headers_complete(self) -> None:
        if not self._in_headers:
            return
        self._in_headers = False
        self._header_bytes = self._body_bytes = 0
        self._expect(self.shared.deadlines.body_s)
        parser = self.parser
        http_version = parser.get_http_version()
        url = self.url
        if url.startswith(b"/") and b"?" not in url and b"#" not in url:
            raw_path, query = url, b""
        else:
            parsed = httptools.parse_url(url)
            raw_path, query = parsed.path, parsed.query or b""
        path = raw_path.decode("ascii")
        scope: Scope = {
            "type": "http",
            "asgi": _ASGI,
            "http_version": http_version,
            "server": self.server,
            "client": self.client,
            "scheme": self.scheme,
            "method": parser.get_method().decode("ascii"),
            "root_path": "",
            "path": unquote(path) if "%" in path else path,
            "raw_path": raw_path,
            "query_string": query,
            "headers": self.headers,
        }
        exchange = Exchange(
            self,
            scope,
            keep_alive=http_version != "1.0" and parser.should_keep_alive(),
            expects=self.expect_100_continue,
        )
        scope["extensions"] = {WHOLE: exchange.answer, ARRIVED: exchange.take_body}
        former: Exchange | None = self.cycle
        self.cycle = exchange
        if former is None or former.response_complete:
            self._begin(exchange)
        else:
            self.pipeline.appendleft(exchange)
            if len(self.pipeline) >= AHEAD_MAX:
                self.flow.pause_reading()

    def _begin(self, exchange: Exchange) -> None:
        self._answering = exchange
        tasks = self.tasks
        task = exchange.task = self.loop.create_task(exchange.run(self.app, tasks))
        tasks.add(task)

    def on_body(self, body: bytes) -> None:
        exchange: Exchange = self.cycle
        if not exchange.response_complete:
            exchange.add(body)

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade():  # its body is still to come
            return
        self._in_headers = True
        self._request_unfinished = False
        self._deadline_at = None
        exchange: Exchange = self.cycle
        if not exchange.response_complete:
            exchange.more_body = False
            exchange.tell()

    def ends_with(self, exchange: Exchange) -> bool:
        """Say whether the answer to this request is the last one, although its client would go on."""
        shared = self.shared
        return (self._retiring or shared.load.is_leaving or shared.is_crowded()) and exchange is self.cycle

    def common_headers(self) -> bytes:
        return self.shared.encode_defaults(self.server_state.default_headers)

    def on_response_complete(self) -> None:
        self.server_state.total_requests += 1
        if self.cycle.response_complete and self.cycle.more_body:
            self._end()
        if self._lingering or self.transport.is_closing():
            return
        if self.pipeline:
            self._begin(self.pipeline.pop())
        elif self._refusal is not None:
            self._refuse_now(self._refusal)
        elif not self._request_unfinished:
            deadlines = self.shared.deadlines
            self._expect(deadlines.last_call_s if self._retiring else deadlines.idle_s, idle=True)
        if self._request_unfinished and self._refusal is None:  # its time begins with its turn
            deadlines = self.shared.deadlines
            self._expect(deadlines.headers_s if self._in_headers else deadlines.body_s)
        self.read_on()

    def read_on(self) -> None:
        """Go on reading, unless enough requests wait already.

        Some are read ahead because only who reads hears that the client has gone.
        """
        if len(self.pipeline) < AHEAD_MAX:
            self.flow.resume_reading()

    # Deadlines and endings -----------------------------------------------------------------------------------------

    def _expect(self, seconds: float, *, idle: bool = False) -> None:
        """Let the part of the request that is on its way, or the pause before the next, take this long.

        One timer serves all deadlines: it looks at the present one when it fires, and is set anew only to fire earlier.
        """
        self._idle = idle
        deadline_at = self._deadline_at = self.loop.time() + seconds
        timer = self._deadline_timer
        if timer is not None:
            if timer.when() <= deadline_at:
                return
            timer.cancel()
        self._deadline_timer = self.loop.call_at(deadline_at, self._look)

    def _look(self) -> None:
        self._deadline_timer = None
        if self._deadline_at is None or self.transport.is_closing():
            return
        left = self._deadline_at - self.loop.time()
        if left > 0:
            self._deadline_timer = self.loop.call_later(left, self._look)
        elif self._lingering:
            self._close()
        elif self._idle and not self._retiring:
            self.shutdown()
        elif self._idle:
            self._end()
        elif self._is_behind():
            self._expect(self.shared.deadlines.headers_s)
        else:
            self._refuse(RequestTimeout())

    def _is_behind(self) -> bool:
        """Say whether what is being read comes behind a request that has not been answered yet."""
        exchange = self._answering
        if exchange is None or exchange.response_complete:
            return False
        return exchange is not self.cycle or not exchange.more_body

    def _refuse(self, error: FlowFabricError) -> None:
        """Answer what is being read in place of the application, in its turn, and end the connection."""
        if self.transport.is_closing() or self._lingering:
            return
        if not self._is_behind():
            self._refuse_now(error)
            return
        self._refusal = error
        self._deadline_at = None
        if self.pipeline and self.cycle.more_body:
            self.pipeline.popleft()

    def _refuse_now(self, error: FlowFabricError) -> None:
        exchange: Exchange | None = self.cycle
        if exchange is None or exchange.response_complete or not exchange.response_started:
            answer = of_error(error)
            headers = encode_headers(tuple(pair for pair in answer.headers if pair[0] != b"connection"))
            self.transport.write(
                b"%s%scontent-length: %d\r\nconnection: close\r\n\r\n%s"
                % (STATUS_LINE[answer.status], headers, len(answer.body), answer.body)
            )
        if exchange is not None and not exchange.response_complete:
            exchange.disconnected = True
            exchange.waiting_for_100_continue = False
            exchange.tell()
        self._end()

    def _end(self) -> None:
        """Send nothing more, and end the connection when its client does, or has had time to read its answer.

        Closing a socket with unread input resets it, and the reset may overtake the answer.
        """
        if self._lingering or self.transport.is_closing():
            return
        if self.shared.lingering >= LINGERING_MAX:
            self._close()
            return
        self._lingering = True
        self._body_bytes = 0
        self.shared.lingering += 1
        deadlines = self.shared.deadlines
        self._expect(deadlines.linger_s if self._request_unfinished else deadlines.last_call_s)
        self.flow.resume_reading()
        with suppress(OSError, RuntimeError):  # the client may be gone already
            self.transport.write_eof()

    def _close(self) -> None:
        self.transport.close()
        if self.transport.get_write_buffer_size() > 0:
            self._watch_reader()

    def _make_room(self) -> None:
        """Have connections end that nobody has used for a while, and count them no more."""
        now = self.loop.time()
        if not self.shared.may_look_for_spare(now):
            return
        for other in cast("set[_DeadlineProtocol]", self.connections):
            if other.idle_for_s(now) >= SPARE_AFTER_S:
                other.shutdown()
                other.uncount()

    def idle_for_s(self, now: float) -> float:
        """Return how long nothing has been asked."""
        if not self._idle or self._retiring or self._deadline_at is None:
            return 0.0
        return now - (self._deadline_at - self.shared.deadlines.idle_s)

    def uncount(self) -> None:
        """Take no place any more."""
        if self._counted:
            self.shared.load.connections -= 1
            self._counted = False

    def _watch_reader(self) -> None:
        if self._stall_timer is None:
            self._unread = self.transport.get_write_buffer_size()
            self._stall_timer = self.loop.call_later(
                self.shared.deadlines.write_stall_s, self._look_at_reader
            )

    def _look_at_reader(self) -> None:
        """Drop a client that has read next to nothing of its answer since the last look."""
        self._stall_timer = None
        left = self.transport.get_write_buffer_size()
        if left == 0:
            return
        if self._unread - left < PROGRESS_BYTES_MIN:
            self.transport.abort()
        else:
            self._watch_reader()
