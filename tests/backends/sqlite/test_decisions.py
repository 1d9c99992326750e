"""Decisions that share a transaction."""

from __future__ import annotations

import asyncio
from pathlib import Path

from flowfabric.backends import connect
from flowfabric.backends.deciding import Decider
from flowfabric.backends.sqlite.backend import SqliteBackend
from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.ids import Kind
from flowfabric.rules.view import View


async def test_a_decision_is_made_again_when_another_one_breaks(tmp_path: Path) -> None:
    """It sees then what it had asked to see."""
    backend = await connect(f"sqlite:///{tmp_path / 'store.db'}")
    assert isinstance(backend, SqliteBackend)
    created = await backend.execution.create(ExecutionCreate(kind=Kind("k")))
    key = (DocumentKind.ABOUT, "x")

    def write(view: View) -> None:
        view.the(created.execution_id).store(key, b"kept")

    def read(view: View) -> bytes | None:
        return view.document(view.the(created.execution_id), key)

    def broken(view: View) -> None:
        raise ZeroDivisionError(view)

    try:
        together = Decider(backend.ledger, backend).together
        await together([created.execution_id], write)
        calls = (together([created.execution_id], rule) for rule in (read, broken, read))
        first, error, last = await asyncio.gather(*calls, return_exceptions=True)
        assert (first, last) == (b"kept", b"kept") and isinstance(error, ZeroDivisionError)
    finally:
        await backend.close()
