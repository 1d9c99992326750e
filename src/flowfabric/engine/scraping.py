"""`/metrics` of a process that runs no server, at a loopback address.

A thread of its own answers, so that there is an answer also while something blocks the event loop. An address that is
taken is tried again: whoever has it may be an earlier process that still drains.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator
from concurrent.futures import TimeoutError as NoAnswer
from contextlib import asynccontextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socket import AF_INET, AF_INET6
from socketserver import ThreadingTCPServer
from typing import Any, Final

from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import Namespace
from flowfabric.deadlines import join
from flowfabric.engine.survey import PATIENCE_S, Survey
from flowfabric.hosts import is_loopback, is_ours
from flowfabric.telemetry import log, metrics

_LOG: Final = log.get_logger("flowfabric.engine")

AGAIN_S: Final = 2.0
"""Between tries to have an address that is taken."""
LOOK_EVERY_S: Final = 0.5
"""How often the thread looks whether it should end."""
CLIENT_S: Final = 10.0
"""How long a client may take to say what it wants."""


@asynccontextmanager
async def serving_metrics(
    address: tuple[str, int] | None, stores: Stores, namespace: str
) -> AsyncGenerator[None]:
    """Serve this process's metrics, and what its store holds, until the block ends; without an address do nothing.

    Raises: Misuse for an address that others can reach.
    """
    if address is None:
        yield
        return
    if not is_loopback(address[0]):
        raise Misuse(
            f"metrics are served without a token, on loopback only: {address[0]} is not, 127.0.0.1 is"
        )
    survey = Survey(stores)
    survey.note(Namespace(namespace))
    scraping = _Scraping(address, survey, asyncio.get_running_loop())
    scraping.thread.start()
    try:
        yield
    finally:
        scraping.stopping.set()
        await join(scraping.thread)


class _Scraping:
    """The thread that answers."""

    def __init__(self, address: tuple[str, int], survey: Survey, loop: asyncio.AbstractEventLoop) -> None:
        self._address = address
        self._survey = survey
        self._loop = loop
        self.stopping: Final = threading.Event()
        self.thread: Final = threading.Thread(target=self._serve, name="flowfabric-metrics", daemon=True)

    def scrape(self) -> bytes:
        """Return the metrics; with what is known of the store, while the event loop is blocked."""
        reading = asyncio.run_coroutine_threadsafe(self._survey.scrape(), self._loop)
        try:
            return reading.result(2 * PATIENCE_S)
        except NoAnswer:
            reading.cancel()
            return self._survey.render()

    def _serve(self) -> None:
        is_known = False
        while not self.stopping.is_set():
            try:
                server = _Server(self._address, self)
            except OSError as error:
                if not is_known:
                    _LOG.warning(
                        "metrics_not_served", address=_format_address(self._address), error=str(error)
                    )
                is_known = True
                self.stopping.wait(AGAIN_S)
                continue
            with server:
                _LOG.info("metrics_served", url=f"http://{_format_address(server.server_address)}/metrics")
                while not self.stopping.is_set():
                    server.handle_request()


class _Server(ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    timeout = LOOK_EVERY_S

    def __init__(self, address: tuple[str, int], scraping: _Scraping) -> None:
        self.address_family = AF_INET6 if ":" in address[0] else AF_INET
        self.scraping: Final = scraping
        self.host: Final = address[0]
        super().__init__(address, _Request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Say nothing of clients that went away."""


class _Request(BaseHTTPRequestHandler):
    timeout = CLIENT_S

    def do_GET(self) -> None:
        """Answer a scrape."""
        assert isinstance(self.server, _Server)
        host = self.headers.get("host", "").lower().encode("latin-1", "replace")
        if host and not is_ours(host, self.server.host.lower()):
            self.send_error(HTTPStatus.UNAUTHORIZED, "call this address as 127.0.0.1 or localhost")
            return
        if self.path.partition("?")[0] != "/metrics":
            self.send_error(HTTPStatus.NOT_FOUND, "there is nothing but /metrics")
            return
        body = self.server.scraping.scrape()
        self.send_response(HTTPStatus.OK)
        self.send_header("content-type", metrics.CONTENT_TYPE)
        self.send_header("content-length", str(len(body)))
        self.send_header("cache-control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 -- as http.server calls it
        """Log nothing: scrapes come every few seconds."""


def _format_address(address: Any) -> str:
    host, port = address[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
