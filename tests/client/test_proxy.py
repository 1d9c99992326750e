"""`FLOWFABRIC_PROXY` takes calls and notices to a host that only the proxy knows."""

from __future__ import annotations

import asyncio
import ssl
from base64 import b64encode
from contextlib import closing

import pytest

import flowfabric
from flowfabric.client.http import HttpStores
from flowfabric.contract.errors import Misuse, Unavailable
from flowfabric.contract.lane import LaneSetState
from flowfabric.server.notices import post
from tests.backends.postgres.tls import NAME, certify

LOGIN = f"Proxy-Authorization: Basic {b64encode(b'anna:p@ss').decode()}"


class Proxy:
    """Wants a login, and then answers for the host."""

    def __init__(self, folder) -> None:
        self.heads: list[str] = []
        self.address = ""
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(folder / "server.pem", folder / "server.key")

    async def serve(self, reader, writer) -> None:
        with closing(writer):
            self.heads.append(head := (await reader.readuntil(b"\r\n\r\n")).decode())
            if LOGIN in head and head.startswith("CONNECT"):
                writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
                await writer.start_tls(self._tls)
                self.heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
            writer.write(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % (200 if LOGIN in head else 407))
            await reader.read()


@pytest.fixture
async def proxy(tmp_path, monkeypatch):
    certify(tmp_path)
    found = Proxy(tmp_path)
    async with await asyncio.start_server(found.serve, "127.0.0.1", 0) as server:
        found.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        monkeypatch.setattr("aiohttp.connector._SSL_CONTEXT_VERIFIED", ssl.create_default_context())
        monkeypatch.setenv("FLOWFABRIC_PROXY", f" HTTP://anna:p%40ss@{found.address}/ ")
        yield found


async def call(url: str) -> None:
    async with flowfabric.connect(url, token="secret") as client:
        await client.stores.ping()


async def notify(url: str) -> None:
    answer = await asyncio.to_thread(post, f"{url}/readyz", b"", {"webhook-signature": "secret"})
    assert answer.status == 200


@pytest.mark.parametrize("send", [call, notify])
async def test_a_plain_request(proxy, send) -> None:
    await send(f"http://{NAME}:81")
    assert [head.split()[1] for head in proxy.heads] == [f"http://{NAME}:81/readyz"]


@pytest.mark.parametrize("send", [call, notify])
async def test_a_tunnel_keeps_the_two_secrets_apart(proxy, send) -> None:
    await send(f"https://{NAME}")
    outer, inner = proxy.heads
    assert outer.startswith(f"CONNECT {NAME}:443 ") and "secret" not in outer
    assert inner.split()[1] == "/readyz" and "secret" in inner and "Proxy" not in inner


async def test_a_refused_tunnel_has_changed_nothing(proxy, monkeypatch) -> None:
    monkeypatch.setenv("FLOWFABRIC_PROXY", f"anna:wrong@{proxy.address}")
    async with flowfabric.connect(f"https://{NAME}") as client:
        with pytest.raises(Unavailable, match="status 407") as caught:
            await client.stores.lane.set_state(LaneSetState(lane="night", state="paused"))
    assert type(caught.value) is Unavailable and "wrong" not in str(caught.value)


async def test_a_missing_login_is_named(proxy, monkeypatch) -> None:
    monkeypatch.setenv("FLOWFABRIC_PROXY", proxy.address)
    with pytest.raises(Misuse, match="wants another login"):
        await call(f"http://{NAME}")


async def test_this_machine_is_reached_directly(proxy, served) -> None:
    await call(served.url)
    assert not proxy.heads


@pytest.mark.parametrize(
    "text", ["socks5://a:1", "proxy", "http://u:hidden/@a:1", "u:1/hidden@a:2", "http://[", ":80"]
)
def test_a_wrong_address_is_not_quoted(text, monkeypatch) -> None:
    monkeypatch.setenv("FLOWFABRIC_PROXY", text)
    with pytest.raises(Misuse, match="FLOWFABRIC_PROXY is") as caught:
        HttpStores(f"https://{NAME}")
    assert "hidden" not in str(caught.value) and caught.value.__context__ is None
