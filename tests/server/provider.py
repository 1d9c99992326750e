"""A small OpenID Connect provider on 127.0.0.1: it checks clients and PKCE, and signs with keys that change."""

from __future__ import annotations

import base64
import hashlib
import itertools
import secrets
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote_plus, urlencode

from aiohttp import BasicAuth, web
from joserfc import jwt
from joserfc.jwk import RSAKey

CLIENT = "flowfabric"
SECRET = "secret-of-the-client"
_NUMBERS = itertools.count(1)


def _key() -> RSAKey:
    return RSAKey.generate_key(2048, {"kid": f"key-{next(_NUMBERS)}", "use": "sig"})


@dataclass
class Provider:
    """What it says of whoever logs in, and what tests do to it."""

    url: str = ""
    claims: dict[str, Any] = field(default_factory=dict)
    """In the id token."""
    more: dict[str, Any] = field(default_factory=dict)
    """Told by the userinfo endpoint alone."""
    key: RSAKey = field(default_factory=_key)
    logins: dict[str, dict[str, str]] = field(default_factory=dict)
    calls: list[str] = field(default_factory=list)
    takes: str = "basic"
    """How clients must present themselves: `basic`, `encoded` as RFC 6749 has it, or `post`."""
    secret: str = ""
    """Empty: the usual one."""

    def rotate(self) -> None:
        """Sign with another key from now on."""
        self.key = _key()

    async def described(self, _: web.Request) -> web.Response:
        """Say how to use it."""
        self.calls.append("described")
        return web.json_response(
            {
                "issuer": self.url,
                "authorization_endpoint": f"{self.url}/authorize",
                "token_endpoint": f"{self.url}/token",
                "userinfo_endpoint": f"{self.url}/userinfo",
                "end_session_endpoint": f"{self.url}/end",
                "jwks_uri": f"{self.url}/keys",
                "scopes_supported": ["openid", "email", "groups"],
                "token_endpoint_auth_methods_supported": ["client_secret_post", "client_secret_basic"],
                "id_token_signing_alg_values_supported": ["RS256", "HS256", "none"],
            }
        )

    async def keys(self, _: web.Request) -> web.Response:
        """Publish the key."""
        return web.json_response({"keys": [self.key.as_dict(private=False)]})

    async def authorize(self, request: web.Request) -> web.Response:
        """Ask somebody to log in."""
        asked = dict(request.query)
        assert (asked["client_id"], asked["response_type"]) == (CLIENT, "code")
        assert (asked["scope"], asked["code_challenge_method"]) == ("openid email groups", "S256")
        code = secrets.token_urlsafe()
        self.logins[code] = asked
        query = urlencode({"code": code, "state": asked["state"]})
        page = f'<title>Provider</title><a href="{asked["redirect_uri"]}?{query}">Continue</a>'
        return web.Response(text=page, content_type="text/html", headers={"x-code": query})

    async def token(self, request: web.Request) -> web.Response:
        """Exchange a code, once, for what is known of the person."""
        form = await request.post()
        if self._client(request, form) != (CLIENT, self.secret or SECRET):
            return web.json_response({"error": "invalid_client"}, status=401)
        login = self.logins.pop(str(form["code"]), None)
        digest = hashlib.sha256(str(form["code_verifier"]).encode()).digest()
        challenge = base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
        if (
            login is None
            or challenge != login["code_challenge"]
            or form["redirect_uri"] != login["redirect_uri"]
        ):
            return web.json_response({"error": "invalid_grant"}, status=400)
        now = int(time.time())
        claims = {
            "iss": self.url,
            "sub": "u1",
            "aud": CLIENT,
            "iat": now,
            "exp": now + 60,
            "nonce": login["nonce"],
        }
        signed = jwt.encode({"alg": "RS256", "kid": self.key.kid}, claims | self.claims, self.key)
        return web.json_response({"access_token": "opaque", "token_type": "Bearer", "id_token": signed})

    def _client(self, request: web.Request, form: Mapping[str, Any]) -> tuple[str, str] | None:
        """Return the name and secret of a client that presents itself as it should."""
        if self.takes == "post":
            return (form["client_id"], form["client_secret"]) if "client_secret" in form else None
        if "authorization" not in request.headers:
            return None
        client = BasicAuth.decode(request.headers["authorization"])
        if self.takes == "encoded":
            return unquote_plus(client.login), unquote_plus(client.password)
        return client.login, client.password

    async def userinfo(self, request: web.Request) -> web.Response:
        """Tell what is not in the token."""
        assert request.headers["authorization"] == "Bearer opaque"
        return web.json_response({"sub": "u1"} | self.more)

    async def end(self, _: web.Request) -> web.Response:
        """End the person's session here."""
        return web.Response(text="<title>Ended</title>", content_type="text/html")


@asynccontextmanager
async def provider() -> AsyncGenerator[Provider]:
    """Run a provider until the block ends."""
    one = Provider()
    application = web.Application()
    application.add_routes(
        [
            web.get("/.well-known/openid-configuration", one.described),
            web.get("/keys", one.keys),
            web.get("/authorize", one.authorize),
            web.post("/token", one.token),
            web.get("/userinfo", one.userinfo),
            web.get("/end", one.end),
        ]
    )
    runner = web.AppRunner(application)
    await runner.setup()
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        host, port = runner.addresses[0][:2]
        one.url = f"http://{host}:{port}"
        yield one
    finally:
        await runner.cleanup()
