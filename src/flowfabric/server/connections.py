"""Limits that a server's connections share: their number, and the time for each part of a request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from flowfabric.server.exchange import encode_headers
from flowfabric.server.setting_values import KEEP_ALIVE_DEFAULT_S
from flowfabric.server.waiting import Load

SPARE_AFTER_S: Final = 15.0
"""A connection idle for so long makes room for a new one, when there are as many as there may be."""
LOOKING_FOR_SPARE_EVERY_S: Final = 1.0
RESERVE_PART: Final = 10
"""This part of the connections is not kept alive: it stays for new clients and health checks."""


class Deadlines(msgspec.Struct, frozen=True, kw_only=True):
    """How long a connection may take for each part of a request, in seconds."""

    headers_s: float = 10.0
    body_s: float = 30.0
    idle_s: float = KEEP_ALIVE_DEFAULT_S
    """Between two requests."""
    write_stall_s: float = 30.0
    """Without the client reading any of its answer."""
    linger_s: float = 1.0
    """Between an answer that ends the connection early and its end, so that the client can read it."""
    last_call_s: float = 0.1
    """For a request that may be on its way when an idle connection is to end, and again after it has been told so."""


class Connections:
    """The connections of one server, and how many there may be beside those that wait long."""

    def __init__(self, load: Load, most: int, deadlines: Deadlines | None = None) -> None:
        self.load = load
        self.most = most
        self.deadlines = deadlines if deadlines is not None else Deadlines()
        self.lingering = 0
        self.on_made: Callable[[], None] = lambda: None
        self._looked_for_spare_at: float | None = None
        self._headers: list[tuple[bytes, bytes]] | None = None
        self._written = b""

    def is_full(self) -> bool:
        """Say whether another connection would be one too many."""
        return self.load.connections - self.load.waits >= self.most

    def is_crowded(self) -> bool:
        """Say whether answers should end their connections. Clients use a pool in turns, so none of it gets idle."""
        return self.load.connections - self.load.waits > self.most - self.most // RESERVE_PART

    def may_look_for_spare(self, now: float) -> bool:
        """Say whether it is time to go through all connections again for some that can make room."""
        looked_at = self._looked_for_spare_at
        if looked_at is not None and now < looked_at + LOOKING_FOR_SPARE_EVERY_S:
            return False
        self._looked_for_spare_at = now
        return True

    def encode_defaults(self, headers: list[tuple[bytes, bytes]]) -> bytes:
        """Return the headers of every answer as they are sent; uvicorn makes a new list of them each second."""
        if headers is not self._headers:
            self._written = encode_headers(tuple(headers))
            self._headers = headers
        return self._written
