"""Moving to another store: as often as one likes while the old one is used, and a last time when nothing uses it."""

from __future__ import annotations

from pathlib import Path

import pytest

from flowfabric import backends
from flowfabric.cli.admin import _copy_alone
from flowfabric.contract.errors import Misuse
from tests.cli.running import flowfabric


def test_moving_to_another_store(tmp_path: Path) -> None:
    """The first copy takes everything, the next one what is new; the old store stays as it is."""
    old, new = f"sqlite:///{tmp_path}/old.db", f"sqlite:///{tmp_path}/new.db"
    assert flowfabric("admin", "copy", old, new).returncode == 2
    for _ in range(3):
        assert flowfabric("submit", "greet", "--store", old).returncode == 0
    done = flowfabric("admin", "copy", old, new)
    assert (done.returncode, done.stdout) == (0, "3 runs, 3 of them written\n")
    assert "the copy is whole" in done.stderr and new in done.stderr
    assert flowfabric("submit", "greet", "--store", old).returncode == 0
    assert flowfabric("admin", "copy", old, new).stdout == "4 runs, 1 of them written\n"
    lists = [flowfabric("list", "--store", store, "--json").stdout for store in (old, new)]
    assert lists[0] == lists[1] and lists[0].count("execution_id") == 4
    assert flowfabric("submit", "greet", "--store", new).returncode == 0
    refused = flowfabric("admin", "copy", old, new)
    assert refused.returncode == 2 and "work of its own" in refused.stderr


def test_a_second_copy_to_a_store_is_refused(tmp_path: Path, monkeypatch) -> None:
    """Also under another name of the file. A copy to another store goes on beside it."""
    old, copy, beside = f"sqlite:///{tmp_path}/old.db", backends.copy, []
    assert flowfabric("submit", "greet", "--store", old).returncode == 0

    async def copy_after_others(*urls, **options):
        for name in ("new.db", "other.db"):
            beside.append(
                flowfabric("admin", "copy", old, f"sqlite:///{name}", cwd=tmp_path, own_process=True)
            )
        return await copy(*urls, **options)

    monkeypatch.setattr(backends, "copy", copy_after_others)
    assert (
        flowfabric("admin", "copy", old, f"sqlite:///{tmp_path}/new.db").stdout
        == "1 runs, 1 of them written\n"
    )
    assert [each.returncode for each in beside] == [2, 0]
    assert "another copy to sqlite:///new.db is under way" in beside[0].stderr


def test_copies_to_two_schemas_go_on_at_once(tmp_path: Path) -> None:
    url = f"postgresql://me:secret@db/{tmp_path.name}?schema="
    with _copy_alone(url + "a"), _copy_alone(url + "b"), pytest.raises(Misuse, match=r"under way"):
        _copy_alone(url.replace("secret", "new") + "a").__enter__()
