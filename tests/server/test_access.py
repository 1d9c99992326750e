"""Who may ask: tokens, and browsers of other origins."""

from __future__ import annotations

import msgspec
import pytest

from flowfabric.contract.operations import OPERATIONS, Operation
from flowfabric.server.access import Caller
from tests.server.conftest import TOKEN, Start
from tests.server.talking import Site, ask

OPEN = ["/livez", "/healthz", "/readyz", "/docs", "/openapi.json", "/"]
CLOSED = ["/v1/executions", "/v1/lanes", "/v1/capabilities", "/v1/openapi.json", "/metrics"]


@pytest.mark.parametrize("path", OPEN)
async def test_open_without_token(guarded: Site, path: str) -> None:
    """Health, readiness and the pages without data need no token."""
    guarded.headers = {}
    assert (await guarded.get(path)).status < 400


@pytest.mark.parametrize("path", CLOSED)
async def test_closed_without_token(guarded: Site, path: str) -> None:
    """Everything with data, metrics included, needs the token.

    Acceptance: data-and-metrics-need-the-token
    """
    assert (await guarded.get(path)).status == 200
    guarded.headers = {}
    reply = await guarded.get(path)
    assert (reply.status, reply.code) == (401, "unauthorized")
    assert reply.headers["www-authenticate"] == "Bearer"


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"Bearer",
        b"Bearer ",
        b"Basic " + TOKEN.encode(),
        TOKEN.encode(),
        b"Bearer " + TOKEN[:-1].encode(),
        b"Bearer " + TOKEN.encode() + b"x",
        b"Bearer " + TOKEN.upper().encode(),
        b"Bearer " + TOKEN.encode() + b"," + TOKEN.encode(),
        b"Bearer \xff\xfe\xfd",
        "Bearer ttt\u0442".encode(),
        b"Bearer " + b"x" * 8_000,
    ],
)
async def test_bad_tokens(guarded: Site, value: bytes) -> None:
    """A missing, wrong, foreign or huge token is 401, whatever bytes it has."""
    reply = await ask(guarded, b"GET /v1/lanes HTTP/1.1\r\nhost: a\r\nauthorization: " + value + b"\r\n\r\n")
    assert (reply.status, reply.code) == (401, "unauthorized")


async def test_refused_before_the_body(guarded: Site) -> None:
    """A request without a token is refused before its body arrives, and the answer quotes nothing of it."""
    head = b"POST /v1/executions HTTP/1.1\r\nhost: a\r\nauthorization: Bearer wrong\r\ncontent-length: 100000\r\n\r\n"
    reply = await ask(guarded, head)
    assert reply.status == 401
    assert b"wrong" not in reply.body


async def test_several_tokens(start: Start) -> None:
    """While a token is rotated the old and the new one are both good."""
    old, new = "old-" + "o" * 40, "new-" + "n" * 40
    site = await start({"FF_API_TOKEN": f"{old}, {new}"})
    for token, status in ((old, 200), (new, 200), ("other" + "x" * 40, 401)):
        assert (await site.get("/v1/lanes", {"authorization": f"Bearer {token}"})).status == status


async def test_scheme_in_any_case(guarded: Site) -> None:
    """The scheme may be written in any case."""
    assert (await guarded.get("/v1/lanes", {"authorization": f"bearer {TOKEN}"})).status == 200


# Other origins ----------------------------------------------------------------------------------------------------


async def test_no_origins(site: Site) -> None:
    """Without configured origins no answer allows any."""
    origin = {"origin": "https://a.example", "access-control-request-method": "POST"}
    for reply in (
        await site.get("/v1/lanes", origin),
        await site.send("OPTIONS", "/v1/lanes", headers=origin),
    ):
        assert not [name for name in reply.headers if name.startswith("access-control")]


async def test_listed_origin(start: Start) -> None:
    """A listed origin is allowed, errors and events included; others are not, and caches are told."""
    site = await start({"FF_CORS_ORIGINS": "https://a.example,https://b.example", "FF_API_TOKEN": TOKEN})
    listed, other = {"origin": "https://b.example"}, {"origin": "https://c.example"}
    for path in ("/v1/lanes", "/nope"):
        reply = await site.get(path, listed)
        assert reply.headers["access-control-allow-origin"] == "https://b.example"
        assert "x-request-id" in reply.headers["access-control-expose-headers"]
        assert "origin" in reply.headers["vary"].lower()
    reply = await site.get("/v1/lanes", other)
    assert "access-control-allow-origin" not in reply.headers
    assert "origin" in reply.headers["vary"].lower()


async def test_preflight(start: Start) -> None:
    """A preflight needs no token, and names methods and headers.

    Acceptance: cors-preflight-names-methods-and-headers
    """
    site = await start({"FF_CORS_ORIGINS": "https://a.example", "FF_API_TOKEN": TOKEN})
    site.headers = {}
    asked = {"origin": "https://a.example", "access-control-request-method": "POST"}
    reply = await site.send("OPTIONS", "/v1/executions", headers=asked)
    assert reply.status == 204
    assert reply.headers["access-control-allow-origin"] == "https://a.example"
    assert "POST" in reply.headers["access-control-allow-methods"]
    allowed = set(reply.headers["access-control-allow-headers"].split(", "))
    assert allowed >= {"authorization", "content-type", "last-event-id", "traceparent", "tracestate"}
    other = await site.send("OPTIONS", "/v1/executions", headers={**asked, "origin": "https://evil.example"})
    assert "access-control-allow-methods" not in other.headers


async def test_every_origin(start: Start) -> None:
    """With `*` every origin is allowed.

    Acceptance: cors-wildcard-allows-every-origin
    """
    site = await start({"FF_CORS_ORIGINS": "*"})
    reply = await site.get("/v1/lanes", {"origin": "https://anything.example"})
    assert reply.headers["access-control-allow-origin"] == "*"


SECRET = "s" * 20


@pytest.fixture
async def named(start: Start) -> Site:
    """A server whose tokens have names and scopes."""
    return await start(
        tokens=f"reader:read:{SECRET}r,alice:read+operate:{SECRET}o,ci:submit:{SECRET}s,{SECRET}all"
    )


async def test_scopes(named: Site) -> None:
    """A token does what its scopes allow, and nothing else; one without scopes does everything."""
    execution_id = await named.create()
    for end, status in {
        "r": (200, 403, 403), "o": (200, 403, 200), "s": (403, 201, 403), "all": (200, 201, 200),
    }.items():  # fmt: skip
        named.headers = {"authorization": f"Bearer {SECRET}{end}"}
        replies = [
            await named.get("/v1/lanes"),
            await named.post("/v1/executions", {"kind": "k"}),
            await named.post(f"/v1/executions/{execution_id}/cancel", {"source": "operator_override"}),
        ]
        assert (await named.get("/metrics")).status == status[0]
        assert tuple(reply.status for reply in replies) == status
        assert all(reply.code == "forbidden" for reply in replies if reply.status == 403)
        batch = await named.post("/v1/batch", [["execution.create", {"kind": "k"}]])
        assert batch.json[0][0] == status[1]


async def test_a_worker_signs_itself_off(start: Start) -> None:
    """A token that allows `work` takes its worker out of the registry; only `operate` ends a worker's leases."""
    site = await start(tokens=f"node:work:{SECRET}w,{SECRET}all")
    headers = site.headers = {"authorization": f"Bearer {SECRET}all"}
    await site.create()
    for end, leases in (("w", 0), ("all", 1)):
        site.headers = {"authorization": f"Bearer {SECRET}w"}
        body = {"worker_id": "node", "worker_instance": "node@1", "lanes": ["default"]}
        await site.post("/v1/workers", body)
        await site.post("/v1/workers/node/claim", {"worker_instance": "node@1", "lanes": ["default"]})
        site.headers = {"authorization": f"Bearer {SECRET}{end}"}
        reply = await site.post("/v1/workers/node@1/mark-dead", {"reason": "stopped", "ends_leases": True})
        assert reply.json == {"status": "marked", "leases_expired": leases}
        site.headers = headers
        assert (await site.get("/v1/workers")).json["workers"] == []


async def test_signals_take_no_scope(named: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """What brings a credential of its own is judged by that alone, in a batch, too."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    named.headers = {"authorization": f"Bearer {SECRET}r"}
    calls = [
        ["signal.deliver", {"waitpoint_token": "x"}],
        ["suspension.use_link", {"code": "x", "decision": "approved"}],
    ]
    batch = await named.post("/v1/batch", calls)
    assert [answer["error"]["code"] for _, answer in batch.json] == ["invalid_token", "invalid_token"]


async def test_who_did_it(named: Site) -> None:
    """What is stored about who acted is the token's name, not what the request says."""
    named.headers = {"authorization": f"Bearer {SECRET}s"}
    body = {"executions": [{"kind": "k", "creator": "eve"}]}
    (item,) = (await named.post("/v1/executions/batch", body)).json["results"]
    created = (await named.post("/v1/executions", {"kind": "k", "creator": "eve"})).json
    named.headers = {"authorization": f"Bearer {SECRET}o"}
    path = f"/v1/executions/{created['execution_id']}"
    await named.post(f"{path}/cancel", {"source": "operator_override", "actor": "eve"})
    found = (await named.get(f"{path}/describe")).json
    assert (found["creator"], found["cancelled_by"]) == ("ci", "alice")
    assert (await named.get(f"/v1/executions/{item['execution_id']}/describe")).json["creator"] == "ci"


@pytest.mark.parametrize(
    "operation", [each for each in OPERATIONS.values() if "actor" in each.command.__struct_fields__]
)
def test_no_operation_takes_the_word_of_a_request(operation: Operation) -> None:
    """Every operation that stores who acts is told by the token."""
    fields = {field.name: "x" for field in msgspec.structs.fields(operation.command) if field.required}
    command = operation.command(**fields | {"actor": "eve"})
    assert Caller("alice").with_actor(operation, command).actor == "alice"


async def test_an_entry_may_be_sent_whole(named: Site) -> None:
    """A program that has the server's own variable may send a token with its name and scopes."""
    named.headers = {"authorization": f"Bearer reader:read:{SECRET}r"}
    assert (await named.get("/v1/lanes")).status == 200
