"""Files of keys, as people and other programs save them."""

from __future__ import annotations

import contextlib
import time
from base64 import b64encode
from pathlib import Path

import pytest

from flowfabric.contract.errors import Misuse
from flowfabric.payloads.keys import KeyMissing, Keys, new_key, read_keys

SECRET, OTHER = (b64encode(bytes(range(first, first + 32))).decode() for first in (0, 100))
ONE, TWO = f"one {SECRET}", f"two {OTHER}"


def saved(path: Path, data: bytes) -> Path:
    """Write a file that its owner alone can read."""
    path.write_bytes(data)
    path.chmod(0o600)
    return path


@pytest.mark.parametrize(
    "data",
    [
        f"{ONE}\n{TWO}\n".encode(),
        f"{ONE}\r\n{TWO}".encode(),
        f"\ufeff{ONE}\n{TWO}\n".encode(),
        f"{ONE}\r\n{TWO}\r\n".encode("utf-16"),
        f"  # since May\n\n\t{ONE} \n {TWO.replace(' ', '   ')}\t\n".encode(),
        f"{ONE.replace(' ', chr(9))}\n#{ONE}\n{TWO.replace(' ', chr(0xA0))}".encode(),
    ],
)
def test_a_file_is_read_as_it_was_saved(tmp_path: Path, data: bytes) -> None:
    keys = Keys(saved(tmp_path / "keys", data))
    assert keys.of(None).name == "one"
    assert keys.find("two").derive("x", 8) == Keys(saved(tmp_path / "two", TWO.encode())).of(None).derive(
        "x", 8
    )


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "without any key"),
        ("# none\n", "without any key"),
        (SECRET, "line 1 is no name and key"),
        (f"{ONE}\n{ONE}", "line 2 has the name 'one' again"),
        (f"one {SECRET[:-5]}", "line 1 has a key that is not base64: it may have been cut off"),
        (f"one {SECRET[:40]}", "line 1 has a key of 30 bytes instead of 32"),
        (f"o/ne {SECRET}", "line 1 is no name and key"),
        (f"one '{SECRET}'", "not base64"),
        (f"one {SECRET} old", "line 1 is no name and key"),
    ],
)
def test_a_file_with_a_mistake_names_it_and_quotes_no_key(tmp_path: Path, text: str, says: str) -> None:
    with pytest.raises(Misuse, match="FLOWFABRIC_PAYLOAD_KEYS") as caught:
        Keys(saved(tmp_path / "keys", text.encode()))
    assert says in caught.value.message and SECRET[:20] not in str(caught.value)


def test_a_new_file_counts_at_once_and_a_broken_one_not(tmp_path: Path) -> None:
    path = saved(tmp_path / "keys", ONE.encode())
    with contextlib.chdir(tmp_path):  # a task may change the working directory later
        keys = Keys(Path(path.name))
    keys.note("a run", "one")
    saved(path, f"{TWO}\n{ONE}".encode())
    assert (keys.of(None).name, keys.of("a run").name) == ("two", "one"), "a run under way keeps its key"
    saved(path, b"half of a k")
    assert keys.of(None).name == "two"
    path.unlink()
    assert keys.of(None).name == "two"
    saved(tmp_path / "next", TWO.encode())
    (tmp_path / "next").replace(path)
    assert keys.of("a run").name == "two"
    with pytest.raises(KeyMissing, match="'one', which this program does not have"):
        keys.find("one")


def test_a_file_counts_once_its_permissions_are_right(tmp_path: Path) -> None:
    path = saved(tmp_path / "keys", ONE.encode())
    keys = Keys(path)
    path.write_text(TWO)
    path.chmod(0o644)
    assert keys.of(None).name == "one"
    time.sleep(0.02)  # sleeps: file systems count time in ticks
    path.chmod(0o600)
    assert keys.of(None).name == "two"


def test_keys_that_others_may_read_are_refused(tmp_path: Path) -> None:
    path = saved(tmp_path / "keys", ONE.encode())
    path.chmod(0o644)
    with pytest.raises(Misuse, match="everybody"):
        Keys(path)


def test_a_new_key_is_one(tmp_path: Path) -> None:
    lines = [new_key(name) for name in ("2027-01", "b_c.d")]
    assert list(read_keys(saved(tmp_path / "keys", "\n".join(lines).encode()))) == ["2027-01", "b_c.d"]
    assert new_key("a") != new_key("a")
    for name in ("", "a b", "a" * 33, "é"):
        with pytest.raises(Misuse, match="letters, digits"):
            new_key(name)
