"""Asking an OpenID Connect provider who somebody is.

It is imported where single sign-on is set, because its libraries are an extra.

Authlib does discovery, the code flow with PKCE and the checks of the answer, and reads the provider's keys again when a
new one signs. What must stay true: nobody is known by an address of mail that the provider has not verified.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from time import monotonic
from typing import Any, Final, cast
from urllib.parse import quote_plus

import httpx2
import msgspec
from authlib.common.errors import AuthlibBaseError
from authlib.integrations.base_client import BaseApp
from authlib.integrations.base_client.async_app import AsyncOAuth2Mixin
from authlib.integrations.base_client.async_openid import AsyncOpenIDMixin
from authlib.integrations.httpx_client import AsyncOAuth2Client, OAuth2ClientAuth
from joserfc.errors import JoseError

from flowfabric.contract import ids, limits
from flowfabric.contract.errors import InvalidInput, Unauthorized, Unavailable
from flowfabric.server.sso_setting import SingleSignOn
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.server")
KNOWN_S: Final = 600.0
"""How long the provider's description counts."""
TIMEOUT_S: Final = 10.0
QUIET_S: Final = 2.0
"""How long it is left alone after it has failed."""
SCOPES: Final = ("openid", "profile", "email", "groups")
"""Of these the provider is asked for those it has: many refuse others."""
_BASIC: Final = "client_secret_basic"
_POST: Final = "client_secret_post"
_SHARED_KEY: Final = ("none", "HS")
"""Algorithms that prove nothing about the provider."""
Claims = Mapping[str, Any]


class Login(msgspec.Struct, frozen=True, array_like=True):
    """A login that has begun. The browser keeps it until the provider sends the person back."""

    state: str
    nonce: str
    code_verifier: str
    page: str
    """Where the person wants to go."""


class Person(msgspec.Struct, frozen=True):
    """A person as the provider describes them."""

    name: str
    groups: tuple[str, ...]
    is_in_too_many: bool
    """Whether the provider leaves their groups out, because they are too many for a token."""
    id_token: str
    """The provider's signed token; some providers accept no other proof at a logout."""

    def __repr__(self) -> str:
        return f"Person(name={self.name!r}, groups={self.groups!r}, id_token=<hidden>)"


class _Client(AsyncOAuth2Mixin, AsyncOpenIDMixin, BaseApp):
    client_cls = AsyncOAuth2Client


class Provider:
    """One provider, of which this server is a client."""

    def __init__(
        self, setting: SingleSignOn, redirect_uri: str, clock: Callable[[], float] = monotonic
    ) -> None:
        self._setting: Final = setting
        self._redirect_uri: Final = redirect_uri
        self._clock: Final = clock
        self._client: Any = None
        self._ways: list[OAuth2ClientAuth] = []
        """How to prove that this is the client; what worked comes first."""
        self._read_at = -KNOWN_S
        self._reading: Final = asyncio.Lock()
        self._problem: tuple[float, Exception] | None = None

    async def begin(self, page: str) -> tuple[str, Login]:
        """Return the address at which somebody logs in.

        Raises: `Unavailable`, `Unauthorized` when the provider is not the one of the settings.
        """
        try:
            client = await self._current_client()
            begun = await client.create_authorization_url(self._redirect_uri)
        except _FAILURES as error:
            raise _login_error(error) from error
        return begun["url"], Login(begun["state"], begun["nonce"], begun["code_verifier"], page)

    async def finish(self, login: Login, code: str) -> Person:
        """Return who logged in, by the code that the provider sent with them.

        Raises: `Unauthorized` for an answer that proves nothing, `Unavailable`.
        """
        try:
            client = await self._current_client()
            token = await self._exchange(client, login, code)
            if "id_token" not in token:
                raise Unauthorized("the login service did not say who you are")
            expected = {
                "iss": {"essential": True, "value": client.server_metadata["issuer"]},
                "aud": {"essential": True, "value": self._setting.client_id},
            }
            claims: Claims = await client.parse_id_token(token, login.nonce, claims_options=expected)
            wanted = (self._setting.name_claim, self._setting.groups_claim)
            if "userinfo_endpoint" in client.server_metadata and None in [
                _claim(claims, name) for name in wanted
            ]:
                more: Claims = await client.userinfo(token=token)
                if more.get("sub") == claims["sub"]:
                    claims = {**more, **{name: said for name, said in claims.items() if said is not None}}
        except _FAILURES as error:
            raise _login_error(error) from error
        return self._person(claims, token["id_token"])

    async def _exchange(self, client: Any, login: Login, code: str) -> Any:
        """Return what the provider gives for a code; if it does not recognize this client, present it in another way.

        RFC 6749 wants a secret encoded in the header. Some providers do not decode it, others read the body alone.
        """
        ways = tuple(self._ways)  # other logins change them meanwhile
        for way in ways:
            try:
                token = await client.fetch_access_token(
                    self._redirect_uri, code=code, code_verifier=login.code_verifier, auth=way
                )
            except AuthlibBaseError as error:
                if error.error != "invalid_client" or way is ways[-1]:
                    raise
            else:
                self._ways.sort(key=lambda each: each is not way)
                return token
        raise AssertionError("there is a way")

    async def logout_address(self, id_token: str = "") -> str | None:
        """Return where people log out of the provider itself, if it says so; `id_token` is from their login."""
        try:
            client = await self._current_client()
        except _FAILURES:
            return None
        if "end_session_endpoint" not in client.server_metadata:
            return None
        found = await client.create_logout_url(client_id=self._setting.client_id, id_token_hint=id_token)
        return cast("str", found["url"])

    async def _current_client(self) -> Any:
        """Return the client, once the provider has said how to use it. Many who wait ask but once."""
        async with self._reading:
            if self._problem is not None and self._clock() - self._problem[0] < QUIET_S:
                raise self._problem[1]
            if self._clock() - self._read_at >= KNOWN_S:
                try:
                    self._client = await self._discover()
                except Exception as error:
                    self._problem = self._clock(), error
                    raise
                self._read_at = self._clock()
            return self._client

    async def _discover(self) -> Any:
        setting = self._setting
        address = f"{setting.issuer.rstrip('/')}/.well-known/openid-configuration"
        # Else each request reads the trusted certificates anew, and stops the event loop for that long.
        trusted = await asyncio.to_thread(httpx2.create_ssl_context)
        client: Any = _Client(
            None,  # pyright: ignore[reportArgumentType] -- a framework would only store tokens
            client_id=setting.client_id,
            client_secret=setting.client_secret,
            server_metadata_url=address,
            client_kwargs={"code_challenge_method": "S256", "timeout": TIMEOUT_S, "verify": trusted},
        )
        known = await client.load_server_metadata()
        issuer = str(known.get("issuer"))
        if issuer.rstrip("/") != setting.issuer.rstrip("/"):
            raise ValueError(f"{address} is of {ids.clip(issuer)}, not of FF_SSO_ISSUER")
        offered = known.get("scopes_supported") or SCOPES[:-1]
        client.client_kwargs["scope"] = " ".join(
            scope for scope in SCOPES if scope in offered or scope == "openid"
        )
        self._ways = _ways(setting, known.get("token_endpoint_auth_methods_supported") or [_BASIC])
        algorithms = known.get("id_token_signing_alg_values_supported") or ["RS256"]
        known["id_token_signing_alg_values_supported"] = [
            name for name in algorithms if not name.startswith(_SHARED_KEY)
        ]
        return client

    def _person(self, claims: Claims, id_token: str) -> Person:
        name = _claim(claims, self._setting.name_claim)
        if not isinstance(name, str) or not name.strip():
            name = claims["sub"]
        try:
            ids.check_text(name, "name", limits.NAME_LENGTH_MAX)
        except InvalidInput as error:
            raise Unauthorized(
                f"the login service gives you a name that cannot be used: {error.message}"
            ) from error
        groups = _claim(claims, self._setting.groups_claim)
        listed = cast("list[Any]", groups) if isinstance(groups, list) else [groups]
        is_in_too_many = groups is None and _is_left_out(claims, self._setting.groups_claim)
        if is_in_too_many:
            _LOG.warning(
                "groups_left_out",
                reason="somebody is in more groups than the login service puts into a token",
                next="have it name only the groups that are assigned to this application, or roles "
                "(FF_SSO_GROUPS_CLAIM=roles)",
            )
        return Person(
            name, tuple(group for group in listed if isinstance(group, str)), is_in_too_many, id_token
        )


_FAILURES: Final = (
    httpx2.HTTPError,
    httpx2.InvalidURL,
    AuthlibBaseError,
    JoseError,
    ValueError,
    KeyError,
    TypeError,
)
"""The exceptions of a missing, malformed or wrong answer."""


def _login_error(error: Exception) -> Unauthorized | Unavailable:
    """Log why a login failed, for whoever looks after the server; the person is told what helps."""
    _LOG.warning("login_failed", error=type(error).__name__, reason=ids.clip(str(error), 500))
    if isinstance(error, httpx2.HTTPError):
        return Unavailable("the login service does not answer")
    if isinstance(error, AuthlibBaseError) and not isinstance(error.__cause__, JoseError):
        return Unauthorized("the login service refuses this server; its log says why")
    return Unauthorized("the login service said something that cannot be trusted")


def _ways(setting: SingleSignOn, offered: list[str]) -> list[OAuth2ClientAuth]:
    """Return how the client may present itself, most likely first."""
    plain = setting.client_id, setting.client_secret
    encoded = quote_plus(plain[0]), quote_plus(plain[1])
    ways = [OAuth2ClientAuth(*encoded, _BASIC)] if _BASIC in offered else []
    if _POST in offered or not ways:
        ways.append(OAuth2ClientAuth(*plain, _POST))
    if _BASIC in offered and encoded != plain:
        ways.append(OAuth2ClientAuth(*plain, _BASIC))
    for way in ways:
        way.encode_client_credentials = False  # else Authlib encodes them again, from 1.10 on
    return ways


def _is_left_out(claims: Claims, name: str) -> bool:
    """Say whether a claim is kept elsewhere: Microsoft Entra ID does so with more than 200 groups."""
    elsewhere = claims.get("_claim_names")
    names = cast("dict[str, Any]", elsewhere) if isinstance(elsewhere, dict) else {}
    return name in names or (name == "groups" and str(claims.get("hasgroups")).lower() == "true")


def _claim(claims: Claims, name: str) -> Any:
    """Return a claim, by its name or by the way to it, such as `realm_access.roles`."""
    if name == "email" and str(claims.get("email_verified")).lower() != "true":
        return None
    found: Any = claims.get(name)
    if name == "email" and isinstance(found, str):
        return found.lower()  # nobody is two people by writing it otherwise
    if found is None and "." in name:
        found = claims
        for part in name.split("."):
            found = cast("Claims", found).get(part) if isinstance(found, dict) else None
    return found
