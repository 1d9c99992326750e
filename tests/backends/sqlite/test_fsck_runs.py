"""Checking what a run keeps, its steps, waitpoints and signals, against damage behind the store's back."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest

from flowfabric.backends.clock import ManualClock
from tests.backends.kept_run import keep_a_run
from tests.backends.sqlite.store import opened
from tests.conformance.world import World

Documents = dict[tuple[str, str], Any]
"""Decoded, by kind and key; a waitpoint by the key that handlers know it by."""
Damage = Callable[[Documents], object]


def change(path: Path, damage: Damage) -> None:
    """Change the documents of a closed store's only run."""
    with closing(sqlite3.connect(path)) as connection, connection:
        stored = {
            (kind, key): msgspec.msgpack.decode(data)
            for kind, key, data in connection.execute("SELECT kind, key, data FROM document")
        }
        names = {key: record["key"] for (kind, key), record in stored.items() if kind == "waitpoint"}
        documents = {(kind, names.get(key, key)): record for (kind, key), record in stored.items()}
        damage(documents)
        ids = {name: key for key, name in names.items()}
        connection.execute("DELETE FROM document")
        connection.executemany(
            "INSERT INTO document (seq, kind, key, data) VALUES (1, ?, ?, ?)",
            [
                (
                    kind,
                    ids.get(key, key) if kind in ("waitpoint", "about") else key,
                    msgspec.msgpack.encode(record),
                )
                for (kind, key), record in documents.items()
            ],
        )
    connection.close()


def _signal(number: int) -> Callable[[Documents], tuple[str, str]]:
    return lambda documents: sorted(key for key in documents if key[0] == "signal")[number - 1]


def _forget_the_last(documents: Documents) -> None:
    documents["waitpoint", "review"]["signals"].pop()
    del documents[_signal(2)(documents)]


def _invent(documents: Documents) -> None:
    answer = documents["step", "review"]
    answer[6] = answer[6].replace(b"approved", b"rejected")


DAMAGE: Final[dict[str, Damage]] = {
    "S9 of documents": lambda documents: documents.update({("waitpoint", "review"): 5}),
    "S12 without payload": lambda documents: documents.pop(_signal(1)(documents)),
    "S12 without signal": lambda documents: documents["waitpoint", "review"]["signals"].pop(),
    "S12 trimmed": _forget_the_last,
    "S12 invented": _invent,
    "S12 about nothing": lambda documents: documents.pop(("about", "review")),
    "S13 for ever": lambda documents: documents.pop(("suspension", "")),
    "S13 in vain": lambda documents: documents["suspension", ""]["condition"].update(waitpoint="review"),
    "S13 too long": lambda documents: documents["suspension", ""].update(timeout_at_ms=None),
    "S25 uncounted": lambda documents: documents.pop(("journal", "")),
    "S25 lost": lambda documents: documents.pop(("step", "load")),
    "S25 twice": lambda documents: documents["step", "load"].__setitem__(0, 2),
    "S25 of no attempt": lambda documents: documents["step", "load"].__setitem__(2, 1),
}


@pytest.fixture(autouse=True)
def secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)


async def _check(path: Path, damage: Damage) -> list[str]:
    clock = ManualClock()
    async with opened(path, clock=clock) as store:
        await keep_a_run(World(store, clock))
    change(path, damage)
    async with opened(path, clock=clock) as store:
        return [finding.invariant for finding in (await store.maintenance.fsck(repair=True)).findings]


async def test_a_sound_run_has_no_findings(tmp_path: Path) -> None:
    """Signals that were consumed, those still buffered and finished steps are in order as operations leave them."""
    assert await _check(tmp_path / "store.db", lambda _: None) == []


@pytest.mark.parametrize("kind", DAMAGE)
async def test_damage_to_a_run_is_found(tmp_path: Path, kind: str) -> None:
    """A signal, a wait or a step that does not add up is found under its invariant, and under no other."""
    found = await _check(tmp_path / "store.db", DAMAGE[kind])
    assert {invariant.split()[0] for invariant in found} == {kind.split(maxsplit=1)[0]}
