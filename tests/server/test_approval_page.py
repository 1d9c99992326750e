"""The page of approval links, as mail scanners, browsers and people use it."""

from __future__ import annotations

import logging
from html import unescape
from typing import Any
from urllib.parse import urlencode, urljoin

import pytest

from flowfabric.contract.lease import Lease
from flowfabric.contract.payloads import Payload
from flowfabric.contract.signal import SignalInfo, SignalList
from flowfabric.contract.suspension import WaitpointCreate
from tests.server.conftest import TOKEN, Start
from tests.server.talking import Reply, Site

ODD = "<b id=odd>\"quotes\" & 'ticks'</b></textarea><script>alert(1)</script> مرحبا 🧵"

SHORT = Payload(b'"x"')


@pytest.fixture(autouse=True)
def secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)


async def asked(
    site: Site, about: Payload = SHORT, *, person: str = "anna", **more: Any
) -> tuple[Lease, str]:
    """Have a run ask somebody; return its lease and the path of the link."""
    await site.create()
    lease = await site.claim()
    command = WaitpointCreate(
        execution_id=lease.execution_id,
        fence=lease.fence,
        key="review",
        about=about,
        people=(person,),
        **more,
    )
    made = await site.backend.suspension.create_waitpoint(command)
    assert made.token not in made.links[0].url
    return lease, made.links[0].url


async def press(site: Site, link: str, decision: str | None, **fields: str) -> Reply:
    """Send the page's form as browsers do that are told to say nothing of where they come from."""
    form = {"code": link.partition("=")[2], **fields, **({"decision": decision} if decision else {})}
    headers = {"content-type": "application/x-www-form-urlencoded", "origin": "null"}
    return await site.send("POST", "/approve", data=urlencode(form).encode(), headers=headers)


async def decided(site: Site, lease: Lease) -> tuple[SignalInfo, ...]:
    return (await site.backend.signal.list(SignalList(execution_id=lease.execution_id))).signals


async def test_opening_decides_nothing(start: Start) -> None:
    """Scanners may open a link as often as they like; the person then decides, once, without an API token."""
    site = await start({"FF_API_TOKEN": TOKEN})
    site.headers = {}
    lease, link = await asked(site)
    for method in ("GET", "HEAD", "GET"):
        assert (await site.send(method, link)).status == 200
    assert not await decided(site, lease)
    for decision in ("approved", "approved", "rejected"):
        reply = await press(site, link, decision, note="fine\r\nby me")
        assert (reply.status, urljoin("/approve", reply.headers["location"])) == (303, link)
    (signal,) = await decided(site, lease)
    assert (signal.name, signal.source, signal.payload.data) == ("approved", "anna", b'"fine\\nby me"')
    after = await site.get(link)
    assert (after.status, b"You approved this" in after.body, b"<form" in after.body) == (200, True, False)


async def test_headers(site: Site) -> None:
    """The browser runs nothing, sends the form here alone, keeps no copy, and tells no other site the address."""
    _, link = await asked(site)
    for reply in (await site.get(link), await site.get("/approve"), await press(site, link, "approved")):
        assert (reply.headers["referrer-policy"], reply.headers["cache-control"]) == (
            "no-referrer",
            "no-store",
        )
    page = await site.get(link)
    policy = page.headers["content-security-policy"].split("; ")
    assert {"default-src 'none'", "form-action 'self'", "frame-ancestors 'none'"} <= set(policy)
    assert "unsafe" not in " ".join(policy)
    assert b"script" not in page.body and b"://" not in page.body


@pytest.mark.parametrize(
    ("about", "shown"),
    [
        (b'{"sum":5,"text":"a\\nb"}', ['<dt dir="auto">sum</dt><dd dir="auto">5</dd>', "a\nb</dd>"]),
        (b'{"sum":5,"sum":6}', ['"sum": 5', '"sum": 6']),
        (b'{"n":12345678901234567890123}', ["12345678901234567890123</dd>"]),
        (b'"pay \\u202e001"', ['pay <span class="unseen">U+202E</span>001']),
        (b'"\\ud800"', ["\\ud800"]),
        (b"[1]", ["[\n  1\n]"]),
        (b"{}", ["{}"]),
        (b"[" * 9_000 + b"]" * 9_000, ["[[["]),
        (b'{"a":%s}' % (b"[" * 500 + b"]" * 500), ["[[["]),
        (b'{"half', ['{"half']),
    ],
)
async def test_exactly_what_is_approved(site: Site, about: bytes, shown: list[str]) -> None:
    """Every value is shown whole and in the order in which it stands, and beside it the text that was signed."""
    _, link = await asked(site, Payload(about))
    page = unescape((await site.get(link)).body.decode())
    assert len(page) < 20_000 + 3 * len(about)
    for text in (*shown, '<button class="main"'):
        assert text in page
    assert unescape(page.partition("The exact text")[2].partition('dir="auto">')[2]).startswith(
        about.decode()
    )


async def test_odd_texts(site: Site) -> None:
    """Markup in a text or a name stays text; what is no text cannot be decided about."""
    _, link = await asked(site, Payload(ODD.encode(), "text/plain"), person=ODD)
    page = (await site.get(link)).body.decode()
    assert "<script" not in page and "<b id" not in page and ODD in unescape(page)
    assert (await press(site, link, "approved")).status == 303
    page = (await site.get(link)).body.decode()
    assert "<script" not in page and ODD in unescape(page)
    _, link = await asked(site, Payload(b"\xff\x00", "image/png"))
    page = (await site.get(link)).body.decode()
    assert "cannot be decided" in page and "<form" not in page


async def test_wrong_forms(site: Site) -> None:
    """What no button sends is answered with a page that says what is wrong, and decides nothing."""
    lease, link = await asked(site)
    code = link.partition("=")[2]
    replies = [
        await press(site, link, None),
        await press(site, link, "maybe"),
        await press(site, link, "approved", note="x" * 5_000),
        await press(site, link, "approved", **{f"f{n}": "" for n in range(20)}),
        await press(site, "/approve?code=link1.x", "approved"),
        await site.post("/approve", {"code": code, "decision": "approved"}),
        await site.get("/approve?code=%FF"),
        await site.get("/approve"),
    ]
    assert [reply.status for reply in replies] == [400, 400, 400, 400, 403, 415, 400, 403]
    for reply in replies:
        assert reply.headers["content-type"] == "text/html; charset=utf-8"
        assert code not in reply.body.decode()
    assert not await decided(site, lease)


async def test_codes_are_not_logged(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    """Neither logs nor metrics name the code of a link, also when the store is gone or the server fails."""
    caplog.set_level(logging.DEBUG)
    _, link = await asked(site)
    await site.get(link)
    metrics = (await site.get("/metrics")).body.decode()
    await site.backend.close()
    assert (await site.get(link)).status == 503
    assert (await press(site, link, "approved")).status == 503
    site.application._stores = None  # type: ignore[assignment]
    assert (await site.get(link)).status == 500
    assert caplog.records
    code = link.partition("=")[2]
    assert 'path="/approve"' in metrics or "/approve" in metrics
    assert code[:20] not in metrics + caplog.text
