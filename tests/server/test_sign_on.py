"""Logging in with an account at an OpenID Connect provider, by plain HTTP; tests/dashboard has it in a browser."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from collections.abc import AsyncGenerator
from pathlib import Path
from time import time
from typing import Any
from urllib.parse import parse_qs, quote, urlsplit

import pytest
from structlog.testing import capture_logs

from flowfabric.contract.errors import Misuse
from flowfabric.contract.signal import SignalList
from flowfabric.contract.suspension import WaitpointCreate
from flowfabric.server.provider import Person
from flowfabric.server.requests import Headers
from flowfabric.server.sessions import Sessions
from flowfabric.server.settings import ServerSettings
from tests.server.conftest import Start
from tests.server.provider import CLIENT, SECRET, Provider, provider
from tests.server.talking import Reply, Site

PUBLIC = "http://127.0.0.1:9/ff"
"""What browsers call the server: behind a proxy it is another address than its own."""
ANNA = {"email": "Anna@example.org", "email_verified": True, "groups": ["staff", "operators"]}
TOKEN = "t" * 20


def variables(issuer: str, **more: str) -> dict[str, str]:
    groups = "operators:read+operate+audit,staff:read,tenants:read+submit namespace=acme"
    return {
        "FF_PUBLIC_URL": PUBLIC,
        "FF_SSO_ISSUER": issuer,
        "FF_SSO_CLIENT_ID": CLIENT,
        "FF_SSO_CLIENT_SECRET": SECRET,
        "FF_SSO_GROUPS": groups,
        **more,
    }


@pytest.fixture
async def identity() -> AsyncGenerator[Provider]:
    """The provider, at which Anna logs in."""
    async with provider() as one:
        one.claims = dict(ANNA)
        yield one


@pytest.fixture
async def site(start: Start, identity: Provider) -> Site:
    """A server that lets in people by their groups, and programs by a token."""
    site = await start(variables(identity.url), tokens=TOKEN)
    site.headers = {}
    return site


class Browser:
    """Somebody's browser, which keeps cookies and says where its requests come from."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.cookies: dict[str, str] = {}
        self.attributes: dict[str, str] = {}

    async def send(self, method: str, path: str, body: Any = None, **headers: str) -> Reply:
        """Send a request of our own page."""
        sent = {"cookie": "; ".join(f"{name}={value}" for name, value in self.cookies.items())}
        sent |= {"sec-fetch-site": "same-origin"} | {
            name.replace("_", "-"): headers[name] for name in headers
        }
        address = self.site.url + path
        async with self.site.session.request(
            method, address, json=body, headers=sent, allow_redirects=False
        ) as answer:
            for cookie in answer.headers.getall("set-cookie", []):
                pair, _, self.attributes[pair.partition("=")[0]] = cookie.partition("; ")
                name, _, value = pair.partition("=")
                self.cookies[name] = value
                if not value:
                    del self.cookies[name]
            lower = {name.lower(): value for name, value in answer.headers.items()}
            return Reply(answer.status, lower, await answer.read())

    async def log_in(self, page: str = "") -> Reply:
        """Go through the login; return the last answer."""
        begun = await self.send("GET", f"/sso/login?page={quote(page)}")
        assert begun.status == 303, begun.body
        async with self.site.session.get(begun.headers["location"]) as asked:
            return await self.send("GET", f"/sso/callback?{asked.headers['x-code']}")


@pytest.fixture
def anna(site: Site) -> Browser:
    """Anna's browser."""
    return Browser(site)


async def test_people_do_what_their_first_group_may(anna: Browser) -> None:
    """They are known by what the provider verified, and return to the page where they were."""
    refused = await anna.send("GET", "/v1/lanes")
    assert (refused.code, refused.details) == ("unauthorized", {"login": "sso/login"})
    done = await anna.log_in("#/runs?state=failed")
    assert (done.status, done.headers["location"]) == (303, f"{PUBLIC}/#/runs?state=failed")
    access = (await anna.send("GET", "/v1/access")).json
    assert (access["name"], access["allows"]) == ("anna@example.org", ["audit", "operate", "read"])
    assert access["session_expires_at_ms"] > 0
    assert (await anna.send("PUT", "/v1/lanes/mail/state", {"state": "paused"})).status == 200
    assert (await anna.send("POST", "/v1/executions", {"kind": "k"})).code == "forbidden"
    told = (await anna.send("GET", "/v1/audit")).json["entries"]
    assert [(one["actor"], one["operation"]) for one in told] == [
        ("anna@example.org", "execution.create"),
        ("anna@example.org", "lane.set_state"),
        ("anna@example.org", "login"),
    ]


async def test_logins_read_the_trusted_certificates_once(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A system's list takes tens of milliseconds, which the event loop must not spend for each request."""
    threads = []
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "trusted.pem"))
    monkeypatch.setattr(
        ssl.SSLContext, "load_verify_locations", lambda *_, **__: threads.append(threading.current_thread())
    )
    for _ in range(2):
        assert (await Browser(site).log_in()).status == 303
    assert [each is threading.current_thread() for each in threads] == [False]


async def test_a_single_person_is_let_in(start: Start, identity: Provider) -> None:
    """By an address, where the provider has no groups, however it is written."""
    site = await start(
        variables(identity.url, FF_SSO_GROUPS="ANNA@example.org:read", FF_SSO_GROUPS_CLAIM="email")
    )
    assert (await Browser(site).log_in()).status == 303
    identity.claims["email_verified"] = False
    assert (await Browser(site).log_in()).status == 403


async def test_people_approve_in_their_own_name(
    start: Start, identity: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever the request says, and nobody has to take their word for it."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    site = await start(variables(identity.url, FF_SSO_GROUPS="operators:read+approve"))
    anna = Browser(site)
    await anna.log_in()
    await site.create()
    lease = await site.claim()
    asked = WaitpointCreate(execution_id=lease.execution_id, fence=lease.fence, key="review")
    waitpoint = await site.backend.suspension.create_waitpoint(asked)
    path = f"/v1/executions/{quote(lease.execution_id)}/waitpoints/{waitpoint.waitpoint_id}/decide"
    await anna.send("POST", path, {"name": "approved", "actor": "ben"})
    (signal,) = (await site.backend.signal.list(SignalList(execution_id=lease.execution_id))).signals
    assert (signal.source, signal.via) == ("anna@example.org", "")


async def test_the_cookie_is_for_our_pages_alone(anna: Browser) -> None:
    """No script reads it, no other site sends it, and changes come from our own pages."""
    await anna.log_in()
    assert list(anna.cookies) == ["flowfabric-session", "flowfabric-told"]
    assert "Path=/ff/sso/logout;" in anna.attributes["flowfabric-told"]
    attributes = anna.attributes["flowfabric-session"]
    assert attributes == "Max-Age=36000; Path=/ff/; HttpOnly; SameSite=Strict"
    change = "PUT", "/v1/lanes/mail/state", {"state": "paused"}
    for headers, status in (
        ({"sec_fetch_site": "same-site"}, 403),
        ({"sec_fetch_site": "cross-site"}, 403),
        ({"sec_fetch_site": "none"}, 403),
        ({"sec_fetch_site": ""}, 403),
        ({"sec_fetch_site": "", "origin": "http://127.0.0.1:8"}, 403),
        ({"sec_fetch_site": "", "origin": "http://127.0.0.1:9"}, 200),
    ):
        assert (await anna.send(*change, **headers)).status == status, headers
    assert (await anna.send("POST", "/v1/batch", [], sec_fetch_site="same-site")).code == "forbidden"
    assert (await anna.send("POST", "/sso/logout", sec_fetch_site="cross-site")).status == 403


@pytest.mark.parametrize(
    ("public", "cookie"),
    [
        ("https://ff.example.org", "__Host-flowfabric-session=; Max-Age=0; Path=/; "),
        ("https://example.org/ff", "__Secure-flowfabric-session=; Max-Age=0; Path=/ff/; "),
    ],
)
def test_over_https_no_neighbour_sets_it(public: str, cookie: str) -> None:
    """Browsers hold to what these names promise."""
    setting = ServerSettings.load(variables("https://login.example.org")).single_sign_on
    assert setting is not None
    _, header = Sessions(setting, public).end()
    assert header.decode() == f"{cookie}HttpOnly; SameSite=Strict; Secure"


async def test_a_session_outlives_its_server(start: Start, identity: Provider, anna: Browser) -> None:
    """Another one with the same secret takes it; one with another secret does not, nor a changed cookie."""
    await anna.log_in()
    secrets = {"same": SECRET, "other": SECRET + "2"}
    for name, secret in secrets.items():
        anna.site = await start(variables(identity.url, FF_SSO_CLIENT_SECRET=secret))
        assert (await anna.send("GET", "/v1/access")).status == (200 if name == "same" else 401)
    anna.site = await start(variables(identity.url))
    name = "flowfabric-session"
    value = anna.cookies[name]
    for wrong in ("", ".", value[:-1], value[1:], value.partition(".")[0], f"{value}é", "x" * 4_000):
        anna.cookies[name] = wrong.encode().decode("latin-1")
        assert (await anna.send("GET", "/v1/access")).status == 401, wrong


async def test_logging_out(anna: Browser) -> None:
    """It ends the session here, and the page says where there may be another."""
    await anna.log_in()
    assert (await anna.send("GET", "/sso/logout")).status == 303
    assert (await anna.send("POST", "/sso/logout")).json == {}
    assert (await anna.send("GET", "/v1/access")).status == 401
    left = await anna.send("GET", "/sso/logout")
    assert b"You are logged out" in left.body and b"/end?id_token_hint=ey" in left.body
    assert b"client_id=flowfabric" in left.body
    again = await anna.send("GET", "/sso/logout")
    assert b"id_token_hint=ey" in again.body


async def test_logging_out_with_a_long_token(identity: Provider, anna: Browser) -> None:
    """Browsers keep no cookie that long: the provider asks the person, or refuses."""
    identity.claims["groups"] = ["operators", *(f"group-{number:04}" for number in range(300))]
    assert (await anna.log_in()).status == 303
    assert list(anna.cookies) == ["flowfabric-session"]
    await anna.send("POST", "/sso/logout")
    assert b"/end?client_id=flowfabric" in (await anna.send("GET", "/sso/logout")).body


@pytest.mark.parametrize("takes", ["basic", "encoded", "post"])
async def test_secrets_with_any_character(start: Start, identity: Provider, takes: str) -> None:
    """They reach every provider: those that decode the header, those that do not, and those that read the form."""
    identity.takes, identity.secret = takes, "c2Vj+of%2Bthe/client:&=="
    site = await start(variables(identity.url, FF_SSO_CLIENT_SECRET=identity.secret))
    for _ in range(2):
        assert (await Browser(site).log_in()).status == 303
    identity.secret += "x"
    assert b"refuses this server" in (await Browser(site).log_in()).body


async def test_a_login_that_another_overtakes(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other one learns how the provider wants the secret, while this one's first try is under way."""
    asked, overtaken, token = asyncio.Event(), asyncio.Event(), Provider.token

    async def slow_at_first(self: Provider, request: Any) -> Any:
        if not asked.is_set():
            asked.set()
            await overtaken.wait()
        return await token(self, request)

    monkeypatch.setattr(Provider, "token", slow_at_first)
    async with provider() as identity:
        identity.claims, identity.takes = ANNA, "post"
        site = await start(variables(identity.url))
        first = asyncio.create_task(Browser(site).log_in())
        await asked.wait()
        second = await Browser(site).log_in()
        overtaken.set()
        assert [(await first).status, second.status] == [303, 303]


@pytest.mark.parametrize(
    "said", [{"_claim_names": {"groups": "src1"}, "_claim_sources": {"src1": {}}}, {"hasgroups": "true"}]
)
async def test_more_groups_than_a_token_holds(
    identity: Provider, anna: Browser, said: dict[str, Any]
) -> None:
    """Microsoft Entra ID then names none: the person and the log are told why nothing matches."""
    del identity.claims["groups"]
    identity.claims |= said
    with capture_logs() as logged:
        told = await anna.log_in()
    assert told.status == 403 and b"so many groups" in told.body
    assert [line["next"] for line in logged if line["event"] == "groups_left_out"]


async def test_a_session_ends(anna: Browser) -> None:
    """After the hours that are set, whatever the browser still sends."""
    await anna.log_in()
    setting = ServerSettings.load(variables("https://login.example.org")).single_sign_on
    assert setting is not None
    for hours, is_over in ((9.9, False), (10.1, True)):
        later = Sessions(setting, PUBLIC, lambda hours=hours: time() + hours * 3_600)
        scope = {
            "headers": [(b"cookie", f"flowfabric-session={anna.cookies['flowfabric-session']}".encode())]
        }
        assert (later.find(Headers({**scope, "http_version": "1.1"}), "GET") is None) is is_over


async def test_somebody_in_no_group_gets_nothing(identity: Provider, anna: Browser) -> None:
    """They are told what helps, with the names of their groups, which stay text."""
    identity.claims["groups"] = ["<b>guests</b>"]
    told = await anna.log_in()
    assert told.status == 403
    assert b"You have no access yet" in told.body and b"&lt;b&gt;guests" in told.body
    assert not anna.cookies
    site = anna.site
    site.headers = {"authorization": f"Bearer {TOKEN}"}
    (entry,) = (await site.get("/v1/audit")).json["entries"]
    assert (entry["actor"], entry["operation"], entry["outcome"]) == (
        "anna@example.org",
        "login",
        "forbidden",
    )


@pytest.mark.parametrize(
    ("claims", "more", "name"),
    [
        ({"email_verified": False}, {}, "u1"),
        ({"email": None, "groups": None}, ANNA, "anna@example.org"),
        ({"email": None, "groups": None}, ANNA | {"sub": "u2"}, None),
        ({"email": "a" * 200}, {}, None),
    ],
)
async def test_who_somebody_is(
    identity: Provider, anna: Browser, claims: dict[str, Any], more: dict[str, Any], name: str | None
) -> None:
    """An address counts once it is verified; what the token lacks is asked for, of the same person."""
    identity.claims.update(claims)
    identity.more = more
    assert (await anna.log_in()).status == (303 if name else 401 if claims.get("email") else 403)
    access = await anna.send("GET", "/v1/access")
    assert access.json.get("name") == name


@pytest.mark.parametrize(
    "wrong", [{"nonce": "another"}, {"aud": "another"}, {"iss": "https://login.example.org"}, {"exp": 1}]
)
async def test_what_proves_nothing_is_refused(
    identity: Provider, anna: Browser, wrong: dict[str, Any]
) -> None:
    """Each part of the provider's answer is checked."""
    identity.claims.update(wrong)
    told = await anna.log_in()
    assert told.status == 401 and b"cannot be trusted" in told.body
    assert not [name for name in anna.cookies if "session" in name]


async def test_a_login_ends_where_it_began(site: Site, anna: Browser) -> None:
    """Nobody is logged in by a link that another sends them, nor twice by one code."""
    begun = await anna.send("GET", "/sso/login")
    async with site.session.get(begun.headers["location"]) as asked:
        query = asked.headers["x-code"]
    stranger = Browser(site)
    assert (await stranger.send("GET", f"/sso/callback?{query}")).status == 401
    other = query.partition("&state")[0] + "&state=x"
    assert (await anna.send("GET", f"/sso/callback?{other}")).status == 401
    kept = dict(anna.cookies)
    assert (await anna.send("GET", f"/sso/callback?{query}")).status == 303
    anna.cookies = kept
    assert (await anna.send("GET", f"/sso/callback?{query}")).status == 401


async def test_people_are_led_to_our_pages_alone(anna: Browser) -> None:
    """Whatever a link says."""
    for page in ("//evil.example", "https://evil.example", "/x", "#/a b", "#/\r\nx: y", "#/" + "a" * 2_000):
        assert (await anna.log_in(page)).headers["location"] == f"{PUBLIC}/#/now", page


async def test_a_provider_that_says_no(anna: Browser) -> None:
    """Its words are shown to whom it said them."""
    refusal = "/sso/callback?error=access_denied&error_description=Not+today&state="
    assert b"Not today" not in (await anna.send("GET", f"{refusal}x")).body
    begun = await anna.send("GET", "/sso/login")
    (state,) = parse_qs(urlsplit(begun.headers["location"]).query)["state"]
    assert b"Not today" in (await anna.send("GET", refusal + state)).body


async def test_a_new_key_is_read(identity: Provider, anna: Browser) -> None:
    """The provider's description is not read again for it."""
    await anna.log_in()
    identity.rotate()
    assert (await anna.log_in()).status == 303
    assert identity.calls == ["described"]


async def test_a_provider_that_is_away(start: Start) -> None:
    """The server starts, and tokens work."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # nobody listens there
        site = await start(variables(f"http://127.0.0.1:{silent.getsockname()[1]}"), tokens=TOKEN)
        assert (await site.get("/v1/lanes")).status == 200
        told = await site.get("/sso/login")
    assert told.status == 503 and b"Tokens work as before" in told.body


async def test_without_single_sign_on(start: Start) -> None:
    """There is no such address."""
    assert (await (await start()).get("/sso/login")).code == "route_not_found"


@pytest.mark.parametrize(
    ("name", "value", "says"),
    [
        ("FF_SSO_CLIENT_ID", None, "FF_SSO_CLIENT_ID is not set"),
        ("FF_SSO_GROUPS", None, "FF_SSO_GROUPS is not set"),
        ("FF_PUBLIC_URL", None, "FF_PUBLIC_URL is not set"),
        ("FF_SSO_ISSUER", "login.example.org", "no address"),
        ("FF_SSO_ISSUER", "http://login.example.org", "https://"),
        ("FF_SSO_CLIENT_SECRET", "short", "at least 16"),
        ("FF_SSO_GROUPS", "operators", "no scopes"),
        ("FF_SSO_GROUPS", "a:reed", "did you mean read"),
        ("FF_SSO_GROUPS", "a:read until=2027-01-01", "namespace="),
        ("FF_SSO_GROUPS", "a:read,a:operate", "twice"),
        ("FF_SSO_HOURS", "0", "from 1 to"),
        ("FF_CORS_ORIGINS", "*", "FF_CORS_ORIGINS"),
    ],
)
def test_wrong_settings_are_refused(name: str, value: str | None, says: str) -> None:
    """At the start, by name, without the secret."""
    given = variables("https://login.example.org") | ({name: value} if value is not None else {})
    if value is None:
        del given[name]
    with pytest.raises(Misuse, match=says) as caught:
        ServerSettings.load(given)
    assert SECRET not in str(caught.value)


def test_settings_as_people_write_them(tmp_path: Path) -> None:
    """Groups with spaces, colons and commas, one a line; the secret in a file; the address with or without its end."""
    path = tmp_path / "secret"
    path.touch(mode=0o600)
    path.write_text(f"\ufeff{SECRET}\r\n")
    given = variables("https://login.example.org/.well-known/openid-configuration")
    del given["FF_SSO_CLIENT_SECRET"]
    given["FF_SSO_CLIENT_SECRET_FILE"] = str(path)
    given["FF_SSO_GROUPS"] = "cn=ops,ou=x:Read+Operate\n urn:a:The team:read namespace=acme \n\n*:read\n"
    setting = ServerSettings.load(given).single_sign_on
    assert setting is not None
    assert (setting.issuer, setting.client_secret) == ("https://login.example.org", SECRET)
    assert [group.name for group in setting.groups] == ["cn=ops,ou=x", "urn:a:The team", "*"]
    assert setting.groups[1].bounds.namespaces == ("acme",)
    assert SECRET not in repr(ServerSettings.load(given))
    assert SECRET not in repr(Person(name="anna", groups=(), is_in_too_many=False, id_token=SECRET))


async def test_groups_in_a_nested_claim(start: Start, identity: Provider) -> None:
    site = await start(variables(identity.url, FF_SSO_GROUPS_CLAIM="realm_access.roles"))
    for claim, status in (({"roles": ["staff"]}, 303), ({"roles": ["guests"]}, 403), ("staff", 403)):
        identity.claims["realm_access"] = claim
        assert (await Browser(site).log_in()).status == status


async def test_a_provider_that_names_another_issuer_gets_no_login(start: Start, identity: Provider) -> None:
    settings = variables(identity.url)
    identity.url += "/other"
    assert (await Browser(await start(settings)).send("GET", "/sso/login")).status == 401
