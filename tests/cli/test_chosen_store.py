"""The store that maintenance works on."""

from __future__ import annotations

import pytest

from flowfabric.cli.target import choose_store
from flowfabric.client import running_dev
from flowfabric.contract.errors import Misuse


def test_a_local_store_does_not_stand_for_a_remote_server(monkeypatch) -> None:
    dev = running_dev.RunningDev(pid=1, url="http://127.0.0.1:9090", store="sqlite:///dev.db", app="app.py")
    monkeypatch.setattr(running_dev, "find_running_dev", lambda _: dev)
    monkeypatch.setenv("FLOWFABRIC_URL", "http://localhost:9090")
    assert choose_store(None) == dev.store
    monkeypatch.setenv("FLOWFABRIC_URL", "https://work.example.org")
    with pytest.raises(Misuse, match="none is named"):
        choose_store(None)
