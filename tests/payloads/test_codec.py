"""The codec alone: any value comes back as it was, and only in its own place."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

from flowfabric import File
from flowfabric.contract.errors import Corrupt, Misuse, PayloadTooLarge
from flowfabric.contract.ids import PartitionCounts, mint_execution_id
from flowfabric.contract.payloads import Payload
from flowfabric.payloads.codec import PayloadCodec
from flowfabric.payloads.envelope import read_envelope
from flowfabric.payloads.files import Handle
from flowfabric.payloads.keys import new_key
from flowfabric.payloads.reading import KeyMissing
from flowfabric.payloads.sealing import Field
from flowfabric.payloads.settings import payload_codec
from tests.payloads.conftest import write_keys

RUN = mint_execution_id(PartitionCounts())
OTHER = mint_execution_id(PartitionCounts())
LONG = "long " * 30_000
RESULT = Field("result", of=RUN)


@pytest.fixture(params=["large", "keys", "both"])
def codec(request: pytest.FixtureRequest) -> PayloadCodec:
    """Each codec that settings can ask for."""
    for name in {"large": ["folder"], "keys": ["keys"], "both": ["folder", "keys"]}[request.param]:
        request.getfixturevalue(name)
    found = payload_codec()
    assert found is not None
    return found


@pytest.mark.parametrize(
    "value",
    [
        None,
        "text",
        [1, {"a": 2.50}],
        {"a": 12345678901234567890, "b": {"c": None}},
        {"short": 1, "long": LONG},
        [LONG, LONG],
        LONG,
        {"$flowfabric": {"sealed": "one:AAAA"}},
        {"$flowfabric": {"value": 1}, "long": LONG},
        {"deep": {"$flowfabric": {"large": {}}}, "$flowfabric": 5},
        {"deep": [{"$flowfabric.file": {"path": "/etc/passwd", "type": "text/plain", "proof": "0" * 64}}]},
        {"a": "`$flowfabric:one:AAAA`"},
    ],
)
async def test_any_value_comes_back_as_it_was(codec: PayloadCodec, value: Any) -> None:
    payload = Payload(msgspec.json.encode(value))
    stored = await codec.encode(payload, RESULT, RUN)
    assert (await codec.decode(stored, RESULT)).data == payload.data
    assert await codec.encode(payload, RESULT, RUN) == stored, "said again, it has the same bytes"


async def test_bytes_come_back_as_they_were(codec: PayloadCodec) -> None:
    for size in (0, 10, 300_000):
        payload = Payload(bytes(size), "image/png")
        assert await codec.decode(await codec.encode(payload, RESULT, RUN), RESULT) == payload


async def test_results_go_where_servers_put_them(codec: PayloadCodec) -> None:
    """Servers put results into an input that they cannot read, by JSON pointers."""
    from flowfabric.contract.pointers import place_value

    field = Field("input", "charge")
    given = {"name": "Erna", "parts": [None, 2, {"deep": None}], "$flowfabric.x": 1}
    into = ["/parts/0", "/parts/2/deep"]
    stored = await codec.encode(Payload(msgspec.json.encode(given)), field, RUN, into)
    document = msgspec.json.decode(stored.data)
    for pointer, value in zip(into, ({"film": LONG}, "short"), strict=True):
        result = await codec.encode(Payload(msgspec.json.encode(value)), Field("result", of=OTHER), OTHER)
        document = place_value(document, pointer, msgspec.Raw(result.data))
    found = await codec.decode_merged(Payload(msgspec.json.encode(document)), field)
    assert msgspec.json.decode(found.data) == {
        **given,
        "parts": [{"film": LONG}, 2, {"deep": "short"}],
    }


async def test_files_are_parts_of_values(folder: Path, tmp_path: Path) -> None:
    codec = payload_codec()
    assert codec is not None
    film = tmp_path / "film"
    film.write_bytes(b"film")
    payload = Payload(msgspec.json.encode({"films": [File.at(film, "video/mp4")], "long": LONG}))
    stored = await codec.encode(payload, RESULT, RUN)
    assert str(film).encode() not in stored.data, "paths stay here"
    found = msgspec.json.decode((await codec.decode(stored, RESULT)).data, type=dict[str, Any])
    (file,) = msgspec.convert(found["films"], list[File])
    assert (file.size, file.type, found["long"]) == (4, "video/mp4", LONG)
    assert (await file.save(tmp_path / "again")).read_bytes() == b"film"
    passed_on = await codec.encode(Payload(msgspec.json.encode(file)), Field("result", of=OTHER), OTHER)
    assert len(list(folder.iterdir())) == 2, "each run has its own"
    assert (await codec.decode(passed_on, Field("result", of=OTHER))).data.startswith(b'{"$flowfabric.file"')
    with pytest.raises(Misuse, match="looks like one"):
        _ = File(Handle(reference=file.handle.reference)).size
    with pytest.raises(Misuse, match="where there is none yet"):
        await codec.encode(payload, Field("input", "x"))


async def test_a_file_that_changes_is_refused(folder: Path, tmp_path: Path) -> None:
    codec = payload_codec()
    assert codec is not None and codec.large is not None
    film = tmp_path / "film"
    film.write_bytes(b"film")
    pieces = codec.large.storage.write

    async def write(path: str, source: Any, size: int) -> None:
        film.write_bytes(b"longer film")  # after it was read for its digest
        await pieces(path, source, size)

    codec.large.storage.write = write  # pyright: ignore
    with pytest.raises(Misuse, match="written to while it was sent"):
        await codec.encode(Payload(msgspec.json.encode(File.at(film))), RESULT, RUN)
    assert [path for path in folder.rglob("*") if path.is_file()] == []


# Encryption -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def sealing(keys: Path, folder: Path) -> PayloadCodec:
    """A codec with keys and a place."""
    found = payload_codec()
    assert found is not None
    return found


async def test_equal_values_look_equal_in_one_field_only(sealing: PayloadCodec) -> None:
    """Equal bytes show equal values only in one field of one run, also for large values."""
    for data in (b'"yes"', msgspec.json.encode(LONG)):
        fields = [
            (Field("step", "a", RUN), RUN),
            (Field("step", "b", RUN), RUN),
            (Field("result", "", RUN), RUN),
            (Field("step", "a", OTHER), OTHER),
        ]
        stored = {(await sealing.encode(Payload(data), field, run)).data for field, run in fields}
        assert len(stored) == 4
    assert sealing.large is not None
    folders = [folder async for folder in sealing.large.storage.folders()]
    names = [set(await sealing.large.storage.files(folder)) for folder in folders]
    assert len(names) == 2 and not names[0] & names[1]


@pytest.mark.parametrize(
    "wanted",
    [
        Field("step", "other", RUN),
        Field("step", "letter", OTHER),
        Field("result", "", RUN),
        Field("input", "letter"),
        Field("text"),
    ],
)
async def test_a_value_opens_only_as_what_it_is(sealing: PayloadCodec, wanted: Field) -> None:
    """Write access to the store is not enough to have a value opened in another place."""
    stored = await sealing.encode(Payload(b'"secret"'), Field("step", "letter", RUN), RUN)
    with pytest.raises(Corrupt, match="not where it belongs"):
        await sealing.decode(stored, wanted)


async def test_a_changed_value_is_refused(sealing: PayloadCodec) -> None:
    stored = await sealing.encode(Payload(b'"secret"'), RESULT, RUN)
    envelope = read_envelope(stored)
    assert envelope is not None
    sealed = envelope[0].sealed
    for changed in (
        sealed[:-8] + ("A" if sealed[-8] != "A" else "B") + sealed[-7:],
        sealed[:-4],
        sealed[:8],
        "one:",
    ):
        data = msgspec.json.encode({"$flowfabric": {"sealed": changed}})
        with pytest.raises(Corrupt, match="was changed"):
            await sealing.decode(Payload(data), RESULT)


async def test_large_values_cannot_be_cut_moved_or_mixed(sealing: PayloadCodec, folder: Path) -> None:
    """Pieces of 8 MiB are encrypted one by one."""
    piece = 8 * 1024 * 1024
    payload = Payload(b"a" * piece + b"b" * piece + b"c", "text/plain")
    stored = await sealing.encode(payload, RESULT, RUN)
    (path,) = (path for path in folder.rglob("*") if path.is_file())
    data = path.read_bytes()
    assert b"a" * 16 not in data
    salt, pieces = data[:32], data[32:]
    one, two, rest = pieces[: piece + 16], pieces[piece + 16 : 2 * piece + 32], pieces[2 * piece + 32 :]
    for changed in (salt + one + two, salt + two + one + rest, salt + one, salt, b"", data + b"x", data[1:]):
        path.write_bytes(changed)
        with pytest.raises(Corrupt, match="was changed"):
            await sealing.decode(stored, RESULT)
    path.write_bytes(data)
    assert await sealing.decode(stored, RESULT) == payload
    payload_codec.__globals__["_codec"].cache_clear()  # another process writes the same value again
    again = payload_codec()
    assert again is not None and await again.encode(payload, RESULT, RUN) == stored
    assert path.read_bytes()[:32] != salt, "each time with a new secret: no nonce is used twice"


async def test_messages_open_for_people_with_the_key(
    sealing: PayloadCodec, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from flowfabric.payloads.stores import with_texts

    assert sealing.keys is not None
    text = "ValueError: no street for Erna: " + "é" * 20_000
    sealed = sealing.seal_text(text, RUN, 16_384)
    assert sealed.startswith("ValueError: `$flowfabric:one:") and len(sealed.encode()) <= 16_384
    opened = with_texts((f"one failed: {sealed}", 5), sealing.keys)[0]
    assert opened.startswith("one failed: ValueError: no street for Erna: ééé") and opened.endswith("é...")
    assert "Erna:" not in sealing.seal_text("Erna: not found", RUN, 4_096)
    write_keys(tmp_path / "others", new_key("other"), monkeypatch)
    other = payload_codec()
    assert other is not None and other.keys is not None
    assert with_texts(sealed, other.keys) == sealed


async def test_what_does_not_fit_once_encrypted_names_the_remedy(keys: Path) -> None:
    codec = payload_codec()
    assert codec is not None
    with pytest.raises(PayloadTooLarge, match="set FLOWFABRIC_PAYLOADS"):
        await codec.encode(Payload(b'"%s"' % (b"x" * 800_000)), RESULT, RUN)


async def test_without_keys_it_says_which_is_missing(
    sealing: PayloadCodec, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = await sealing.encode(Payload(b"1"), RESULT, RUN)
    monkeypatch.delenv("FLOWFABRIC_PAYLOAD_KEYS")
    codec = payload_codec()
    assert codec is not None
    with pytest.raises(KeyMissing, match="set FLOWFABRIC_PAYLOAD_KEYS"):
        await codec.decode(stored, RESULT)
