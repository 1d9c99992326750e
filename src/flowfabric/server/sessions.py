"""Sessions of people who logged in: all that is known of one is in a cookie that the server signs.

So they survive restarts and work behind several servers, which share the client's secret. What must stay true: a cookie
made for one purpose opens nothing else, and only our own pages can change anything with one.
"""

from __future__ import annotations

import binascii
import hashlib
import hmac
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator
from time import time
from typing import Final, TypeVar
from urllib.parse import urlsplit

import msgspec

from flowfabric.contract.errors import Forbidden
from flowfabric.server.requests import Headers
from flowfabric.server.sso_setting import SingleSignOn
from flowfabric.server.tokens import Group

COOKIE_BYTES_MAX: Final = 4_096
"""Browsers drop a cookie whose name and value are longer."""
_TEXT: Final = re.compile(r"[A-Za-z0-9._-]+")
"""The characters of a signed token."""
T = TypeVar("T")


class Session(msgspec.Struct, frozen=True, array_like=True):
    """The session of a person who logged in."""

    name: str
    """As the provider verified it."""
    group: str
    """The entry of the settings that counts for them."""
    expires_at_ms: int


class Cookie(msgspec.Struct, frozen=True):
    """A cookie of one purpose, signed unless it holds text that somebody else has signed."""

    name: str
    key: bytes
    attributes: str

    def set(self, value: msgspec.Struct, seconds: int) -> tuple[bytes, bytes]:
        """Return the header that gives it to a browser."""
        body = urlsafe_b64encode(msgspec.json.encode(value)).rstrip(b"=")
        return self._header(f"{body.decode()}.{self._sign(body)}", seconds)

    def set_text(self, text: str, seconds: int) -> tuple[bytes, bytes]:
        """Return the header that gives text to a browser as it is; what a browser would drop is not sent."""
        is_kept = _TEXT.fullmatch(text) is not None and len(self.name) + len(text) < COOKIE_BYTES_MAX
        return self._header(text, seconds) if is_kept else self.clear()

    def read_text(self, headers: Headers) -> str:
        """Return the text that a request brings along, which anybody may have written; empty when there is none."""
        return next(
            (value.decode() for value in self._values(headers) if _TEXT.fullmatch(value.decode("latin-1"))),
            "",
        )

    def clear(self) -> tuple[bytes, bytes]:
        """Return the header that takes it away."""
        return self._header("", 0)

    def read(self, headers: Headers, kind: type[T]) -> T | None:
        """Return what the cookie of a request holds; None when there is none, or it is not ours."""
        for value in self._values(headers):
            body, _, signature = value.rpartition(b".")
            if not hmac.compare_digest(signature, self._sign(body).encode("ascii")):
                continue
            try:
                return msgspec.json.decode(urlsafe_b64decode(body + b"=" * (-len(body) % 4)), type=kind)
            except (msgspec.MsgspecError, binascii.Error):  # of another version
                continue
        return None

    def _values(self, headers: Headers) -> Iterator[bytes]:
        for part in headers.get(b"cookie").split(b";"):
            name, _, value = part.strip().partition(b"=")
            if name.decode("latin-1") == self.name:
                yield value

    def _sign(self, body: bytes) -> str:
        return hmac.new(self.key, body, hashlib.sha256).hexdigest()

    def _header(self, value: str, seconds: int) -> tuple[bytes, bytes]:
        return b"set-cookie", f"{self.name}={value}; Max-Age={seconds}; {self.attributes}".encode("ascii")


class Sessions:
    """Makes sessions, and says who sends a request by one."""

    def __init__(self, setting: SingleSignOn, public_url: str, clock: Callable[[], float] = time) -> None:
        parts = urlsplit(public_url)
        self._origin: Final = f"{parts.scheme}://{parts.netloc}".lower().encode("ascii")
        self._path: Final = parts.path.rstrip("/") + "/"
        self._is_secure: Final = parts.scheme == "https"
        self._setting: Final = setting
        self._groups: Final = {group.name: group for group in setting.groups}
        self._clock: Final = clock
        # Other sites cannot make a browser send it, not even by a link: our page needs none, and asks with it.
        self._cookie: Final = self.cookie("session", "Strict")

    def cookie(self, purpose: str, same_site: str, page: str = "") -> Cookie:
        """Return the cookie of a purpose, sent to all our pages or to one.

        No other site below the same domain can set one over https that all pages get.
        """
        path = self._path + page
        prefix = ("__Host-" if path == "/" else "__Secure-") if self._is_secure else ""
        attributes = f"Path={path}; HttpOnly; SameSite={same_site}" + ("; Secure" if self._is_secure else "")
        key = hmac.digest(self._setting.client_secret.encode(), f"flowfabric {purpose} 1".encode(), "sha256")
        return Cookie(f"{prefix}flowfabric-{purpose}", key, attributes)

    def begin(self, name: str, group: Group) -> tuple[bytes, bytes]:
        """Return the header that begins a session."""
        seconds = self._setting.session_s
        return self._cookie.set(Session(name, group.name, round((self._clock() + seconds) * 1_000)), seconds)

    def end(self) -> tuple[bytes, bytes]:
        """Return the header that ends a session."""
        return self._cookie.clear()

    def find(self, headers: Headers, method: str) -> tuple[Session, Group] | None:
        """Return who sends a request, and what counts for them; None when nobody is logged in.

        Raises: `Forbidden` for a change that another page sends.
        """
        session = self._cookie.read(headers, Session)
        if session is None or session.expires_at_ms <= self._clock() * 1_000:
            return None
        group = self._groups.get(session.group)
        if group is None:  # the settings have changed
            return None
        if method not in ("GET", "HEAD"):
            self.check_page(headers)
        return session, group

    def check_page(self, headers: Headers) -> None:
        """Refuse what the browser does not say to come from one of our pages.

        Over plain http to another machine it tells the origin alone.
        """
        site = headers.get(b"sec-fetch-site")
        if site != b"same-origin" if site else headers.get(b"origin").lower() != self._origin:
            raise Forbidden("with a session, only this server's own pages may change anything")
