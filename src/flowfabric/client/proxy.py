"""The outbound proxy for calls to a server and for notices.

`HTTPS_PROXY` does not count: it is often set for the calls of tasks, and would then get tokens and every claim.
"""

from __future__ import annotations

import os
from base64 import b64encode
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes, urlsplit

from flowfabric.contract.errors import Misuse
from flowfabric.hosts import is_loopback

PROXY_VARIABLE: Final = "FLOWFABRIC_PROXY"


class Proxy(NamedTuple):
    """An HTTP proxy."""

    address: str
    """Host and port."""
    login: dict[str, str]
    """Headers for the proxy alone."""


def find_proxy(url: str) -> Proxy | None:
    """Return the proxy on the way to a URL. This machine is reached directly. Raises: `Misuse`."""
    text = os.environ.get(PROXY_VARIABLE, "").strip()
    if not text or is_loopback(urlsplit(url).hostname or ""):
        return None
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        user, _, address = parts.netloc.rpartition("@")
        if parts.scheme == "http" and parts.hostname and parts.port and text.rstrip("/").endswith(address):
            secret = b64encode(unquote_to_bytes(user if ":" in user else f"{user}:")).decode()
            return Proxy(address, {"Proxy-Authorization": f"Basic {secret}"} if user else {})
    except ValueError:  # its text may quote the password
        pass
    raise Misuse(f"{PROXY_VARIABLE} is http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, percent-encoded")
