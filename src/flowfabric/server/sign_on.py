"""Logging in at the dashboard with an account of elsewhere: the addresses below `/sso`.

`login` sends people to the provider, which sends them back to `callback` with a code; `logout` ends a session. What
must stay true: nobody is led to an address that is neither ours nor the provider's, and a login ends in the browser in
which it began.
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable
from html import escape
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from flowfabric.contract import ids
from flowfabric.contract.errors import FlowFabricError, Forbidden, Misuse, Unauthorized, Unavailable
from flowfabric.server import counting
from flowfabric.server.answers import JSON, Answer
from flowfabric.server.plain_page import HEADERS, inline, page, safe
from flowfabric.server.requests import Headers, Scope, query_of
from flowfabric.server.sessions import Sessions
from flowfabric.server.sso_setting import SingleSignOn

if TYPE_CHECKING:
    from flowfabric.server.provider import Person

LOGIN_S: Final = 900
"""For how long somebody may look for their password."""
PAGE_LENGTH_MAX: Final = 1_000
GROUPS_SHOWN: Final = 20
AGAIN: Final = '<p><a href="login">Log in again</a></p>'

Note = Callable[[str, FlowFabricError | None], Awaitable[None]]
"""Notes who logged in, or what kept them from it."""


class SignOn:
    """Answers what people ask below `/sso`."""

    def __init__(self, setting: SingleSignOn, public_url: str) -> None:
        try:
            from flowfabric.server import provider  # noqa: PLC0415 -- its libraries are an extra
        except ImportError as error:
            raise Misuse(
                "single sign-on needs libraries that are not installed", next="pip install 'flowfabric[sso]'"
            ) from error
        home = f"{public_url.rstrip('/')}/"
        self.sessions: Final = Sessions(setting, home)
        self._setting: Final = setting
        self._home: Final = home
        self._provider: Final = provider.Provider(setting, f"{home}sso/callback")
        self._login_kind: Final = provider.Login
        self._login: Final = self.sessions.cookie("login", "Lax")
        self._id_token: Final = self.sessions.cookie("told", "Strict", "sso/logout")
        """The provider's ID token; it may require it at the logout."""

    async def answer(self, scope: Scope, headers: Headers, note: Note) -> Answer:
        """Answer one of the addresses."""
        try:
            query = dict(query_of(scope))
            match scope["path"]:
                case "/sso/login":
                    return await self._begin(query.get("page", ""))
                case "/sso/callback":
                    return await self._finish(headers, query, note)
                case _ if scope["method"] == "POST":
                    self.sessions.check_page(headers)
                    return Answer(200, b"{}", (JSON, *HEADERS, self.sessions.end()))
                case _:
                    return await self._logout_page(headers)
        except FlowFabricError as error:
            counting.count_refusal(error)
            return _problem(error)

    async def _begin(self, wanted: str) -> Answer:
        """Send somebody to the provider. The dashboard says after a # what it shows, and is led back there."""
        is_page = wanted.startswith("#/") and wanted.isascii() and wanted.isprintable() and " " not in wanted
        address, login = await self._provider.begin(
            wanted if is_page and len(wanted) <= PAGE_LENGTH_MAX else "#/now"
        )
        return _redirect(address, self._login.set(login, LOGIN_S))

    async def _finish(self, headers: Headers, query: dict[str, str], note: Note) -> Answer:
        login = self._login.read(headers, self._login_kind)
        if login is None or not hmac.compare_digest(login.state.encode(), query.get("state", "").encode()):
            raise Unauthorized("this login took too long, or began in another browser or tab")
        try:
            if "code" not in query:
                said = query.get("error_description") or query.get("error", "nothing")
                raise Unauthorized(f"the login service said: {ids.clip(said, 300)}")
            person = await self._provider.finish(login, query["code"])
        except FlowFabricError as error:
            await note("", error)
            raise
        group = self._setting.group_of(person.groups)
        if group is None:
            await note(person.name, Forbidden())
            return _stranger(person, self._login.clear())
        await note(person.name, None)
        return _redirect(
            self._home + login.page,
            self.sessions.begin(person.name, group),
            self._id_token.set_text(person.id_token, self._setting.session_s),
            self._login.clear(),
        )

    async def _logout_page(self, headers: Headers) -> Answer:
        """Say that somebody is logged out, and where they may still be logged in."""
        if self.sessions.find(headers, "GET") is not None:
            return _redirect(self._home)
        told = self._id_token.read_text(headers)
        address = await self._provider.logout_address(told)
        host = inline(urlsplit(self._setting.issuer).hostname or "")
        there = f"<p>You may still be logged in at {host}. " if address else ""
        there += f'<a href="{escape(address)}">Log out there, too</a></p>' if address else ""
        # For as long as somebody may look at this page.
        return page("You are logged out", there + AGAIN, 200, (self._id_token.set_text(told, LOGIN_S),))


def _redirect(address: str, *cookies: tuple[bytes, bytes]) -> Answer:
    return Answer(303, b"", ((b"location", address.encode("ascii")), *HEADERS, *cookies))


def _stranger(person: Person, *cookies: tuple[bytes, bytes]) -> Answer:
    """Tell somebody who is in none of the groups what helps."""
    shown = ", ".join(map(inline, person.groups[:GROUPS_SHOWN]))
    shown += " and others" if len(person.groups) > GROUPS_SHOWN else ""
    groups = f"Your groups are {shown}." if shown else "The login service names no groups of yours."
    if person.is_in_too_many:
        groups = (
            "You are in so many groups that the login service names none: it should name only those that are "
            "assigned to this application."
        )
    text = f"""<p>You are logged in as {inline(person.name)}, but nobody in your groups may use this server yet.</p>
<p>Ask the people who operate it to give one of your groups access. {groups}</p>"""
    return page("You have no access yet", text + AGAIN, Forbidden.http_status, cookies)


def _problem(error: FlowFabricError) -> Answer:
    title, text = "You are not logged in", error.message
    if isinstance(error, Unavailable):
        title, text = "The login service does not answer", "Try again in a moment. Tokens work as before."
    sentence = f"{text[:1].upper()}{text[1:].removesuffix('.')}."
    return page(title, f"<p>{safe(sentence)}</p>{AGAIN}", error.http_status)
