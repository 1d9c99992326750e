"""Encrypted values open in the browser of somebody with the key, and what is written there is encrypted as well."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from urllib.parse import unquote_plus

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from playwright.async_api import Page, expect

import flowfabric
from flowfabric import App, Context
from flowfabric.contract.execution import ExecutionReadContext
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import Payload
from flowfabric.payloads.codec import PayloadCodec
from flowfabric.payloads.keys import Keys, new_key
from flowfabric.payloads.sealing import Field
from flowfabric.server.run import listening
from flowfabric.server.settings import ServerSettings
from flowfabric.worker import Worker
from tests.dashboard.checks import check
from tests.dashboard.site import Site, confirm
from tests.worker.rig import opened

pytestmark = pytest.mark.asyncio(loop_scope="package")

SECRET = "Erna Muster, 4 Rue du Lac"
VECTORS = [
    (  # RFC 5297, A.1
        "fffefdfcfbfaf9f8f7f6f5f4f3f2f1f0f0f1f2f3f4f5f6f7f8f9fafbfcfdfeff",
        ["101112131415161718191a1b1c1d1e1f2021222324252627"],
        "112233445566778899aabbccddee",
        "85632d07c6e8f37f950acd320a2ecc9340c02b9690c4dc04daef7f6afe5c",
    ),
    (  # RFC 5297, A.2
        "7f7e7d7c7b7a79787776757473727170404142434445464748494a4b4c4d4e4f",
        [
            "00112233445566778899aabbccddeeffdeaddadadeaddadaffeeddccbbaa99887766554433221100",
            "102030405060708090a0",
            "09f911029d74e35bd84156c5635688c0",
        ],
        "7468697320697320736f6d6520706c61696e7465787420746f20656e6372797074207573696e67205349562d414553",
        "7bdb6e3b432667eb06f4d14bff2fbd0fcb900f2fddbe404326601965c889bf17dba77ceb094fa663b7a3f748ba8af829"
        "ea64ad544a272e9c485b62a3fd5c0d",
    ),
]
CIPHER = """async ([secret, associated, data]) => {
  const bytes = (hex) => Uint8Array.from(hex.match(/../g) ?? [], (pair) => parseInt(pair, 16));
  const hex = (bytes) => bytes && [...bytes].map((byte) => byte.toString(16).padStart(2, "0")).join("");
  const { aesSiv } = await import("./dashboard/siv.js");
  const cipher = await aesSiv(bytes(secret));
  const beside = associated.map(bytes);
  const sealed = await cipher.encrypt(bytes(data), ...beside);
  const changed = sealed.slice();
  changed[0] ^= 1;
  return [sealed, await cipher.decrypt(sealed, ...beside), await cipher.decrypt(changed, ...beside)].map(hex);
}"""

AGAIN = """async ([keys, input]) => {
  const { closed, learn, opened } = await import("./dashboard/sealed.js");
  learn(keys);
  const { input: value } = await opened(input);
  return [value, await closed(value, ["input", "letter", "", "again"])];
}"""

app = App("letters")


@app.task
async def letter(ctx: Context, name: str, copies: int = 1) -> str:
    await ctx.step("address", lambda: {"to": name})
    await ctx.progress(50, f"writes to {name}")
    return f"Dear {name}" * copies


@app.task(retries=0)
async def returned(name: str) -> None:
    raise ValueError(f"{name} has moved")


async def test_the_cipher_is_that_of_the_standard(page: Page, site: Site) -> None:
    """With its own vectors, and with another implementation for every length around a block."""
    await page.goto(site.at("runs"))
    for secret, associated, data, sealed in VECTORS:
        assert await page.evaluate(CIPHER, [secret, associated, data]) == [sealed, data, None]
    secret = bytes(range(64))
    for size in (0, 1, 15, 16, 17, 31, 32, 33, 1_000):
        data = bytes(size)
        expected = AESSIV(secret).encrypt(data, None) if data else None
        found = await page.evaluate(CIPHER, [secret.hex(), [], data.hex()])
        assert found[1:] == [data.hex(), None]
        assert expected is None or found[0] == expected.hex()


async def test_only_arguments_that_were_readable_stay_so(page: Page, site: Site, tmp_path: Path) -> None:
    """Servers put results of others beside an encrypted input, and anybody who writes to a store can add to it."""
    keys = tmp_path / "keys"
    keys.write_text(new_key("one"))
    keys.chmod(0o600)
    codec = PayloadCodec(keys=Keys(keys), readable=["tenant"])
    run = ExecutionId("{fp:7}:0b9e1c52-6a7d-4f0e-9f35-1d2c3b4a5968")
    arguments = {"tenant": "t1", "name": SECRET, "text": None}
    written = await codec.encode(
        Payload(json.dumps(arguments).encode()), Field("input", "letter"), None, ["/text"]
    )
    result = await codec.encode(Payload(json.dumps(f"Dear {SECRET}").encode()), Field("result", of=run))
    stored = json.loads(written.data)
    assert stored.keys() == {"$flowfabric", "tenant", "text"}
    stored |= {"text": json.loads(result.data), "name": "any"}

    answer = {"kind": "letter", "input": stored, "tags": {"flow.input": "merged"}, "results_of": [run]}
    await page.goto(site.at("runs"))
    value, again = await page.evaluate(AGAIN, [keys.read_text(), answer])
    assert value == {"tenant": "t1", "name": SECRET, "text": f"Dear {SECRET}"}
    assert again.pop("$flowfabric").keys() == {"sealed"}
    assert again == {"tenant": "t1"}


OPENED = """async ([keys, answer, run]) => {
  const { learn, opened } = await import("./dashboard/sealed.js");
  learn(keys);
  return opened(answer, run);
}"""


async def test_values_open_only_where_they_belong(page: Page, site: Site, tmp_path: Path) -> None:
    """Anybody who writes to a store can put an encrypted value into another place."""
    keys = tmp_path / "keys"
    keys.write_text(new_key("one"))
    keys.chmod(0o600)
    codec = PayloadCodec(keys=Keys(keys))
    run, other = (ExecutionId(f"{{fp:7}}:0b9e1c52-6a7d-4f0e-9f35-1d2c3b4a596{end}") for end in (8, 9))

    def places(kind: str, name: str, of: str, value: Any) -> dict[str, Any]:
        """Return an answer that has a value in this place."""
        return {
            "input": {"kind": name, "input": value, "tags": {}},
            "result": {"execution_id": of, "attempt_index": 0, "result": value},
            "step": {"steps": [{"name": name, "payload": value}]},
            "signal": {"signals": [{"waitpoint": name, "payload": value}]},
            "frame": {"frame_type": "output", "payload": value},
            "merged": {
                "kind": name,
                "input": {"a": [value]},
                "tags": {"flow.input": "merged"},
                "results_of": [of],
            },
            "flow": {"execution_id": other, "attempt_index": None, "result": [value], "results_of": [of]},
        }[kind]

    fields = {
        "input": Field("input", "a"),
        "result": Field("result", "", run),
        "step": Field("step", "a", run),
        "signal": Field("signal", "a", run),
        "frame": Field("frame", "", run),
    }
    await page.goto(site.at("runs"))
    for own, field in fields.items():
        value = json.loads((await codec.encode(Payload(json.dumps(SECRET).encode()), field)).data)
        fits = {own, "merged", "flow"} if own == "result" else {own}
        for place in (*fields, "merged", "flow"):
            found = await page.evaluate(OPENED, [keys.read_text(), places(place, "a", run, value), run])
            assert (SECRET in str(found)) == (place in fits), (own, place)
        for place in fits:
            answer = places(place, "b", other, value)
            assert SECRET not in str(await page.evaluate(OPENED, [keys.read_text(), answer, other])), place
        inside = places("result", "", run, {"kind": "a", "name": "a", "input": value, "payload": value})
        assert SECRET not in str(await page.evaluate(OPENED, [keys.read_text(), inside, run])), "users' own"


async def test_a_key_opens_values_in_this_tab(
    page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = tmp_path / "keys"
    keys.write_text(f"# of this year\r\n{new_key('one')}\r\n")
    keys.chmod(0o600)
    monkeypatch.setenv("FLOWFABRIC_PAYLOAD_KEYS", str(keys))
    settings = ServerSettings.load({}, listen="127.0.0.1:0")
    async with (
        opened() as (_, backend),
        Worker(backend, app),
        listening(backend, settings) as (server, _),
        flowfabric.connect(server.url) as ff,
    ):
        site = Site(server.url, ff)
        run = await site.ended("letter", name=SECRET)
        failed = await site.ended("returned", name=SECRET)
        sent: list[str] = []
        page.on("request", lambda request: sent.append(request.url + (request.post_data or "")))

        await page.goto(site.at("runs", run))
        result = page.get_by_role("region", name="Result")
        await expect(result).to_contain_text("Encrypted with the key one")
        assert SECRET not in await page.content()
        await result.get_by_role("button", name="Open with a key").click()
        await check(page, "keys")
        await page.get_by_role("dialog").get_by_label("Keys").fill(keys.read_text())
        await confirm(page, "Open")
        await expect(result).to_contain_text(f"Dear {SECRET}")
        await expect(page.get_by_role("region", name="Input")).to_contain_text(SECRET)

        await page.goto(site.at("runs", failed))
        await expect(page.get_by_role("region", name="Failure")).to_contain_text(f"{SECRET} has moved")

        await page.goto(site.at("runs", run))
        await expect(result).to_contain_text(f"Dear {SECRET}")  # else the link is that of the page before
        await page.get_by_role("link", name="Edit and run again").click()
        await page.get_by_label("copies").fill("2")
        await page.get_by_role("button", name="Start", exact=True).click()
        await expect(result).to_contain_text(f"Dear {SECRET}Dear {SECRET}")
        secret = keys.read_text().split()[-1]
        assert not [text for text in sent if "Erna Muster" in unquote_plus(text) or secret in text]

        (again, *_) = [info.execution_id async for info in ff.list(task="letter")]
        stored: Any = await backend.execution.read_context(ExecutionReadContext(execution_id=again))
        assert b"Erna Muster" not in stored.input.data
        assert await ff.run(again).input() == {"name": SECRET, "copies": 2}
