"""The store that maintenance and workers work on."""

from __future__ import annotations

import pytest

from flowfabric.cli.target import choose_store
from flowfabric.client import running_dev
from flowfabric.contract.errors import Misuse
from tests.cli.running import APP, flowfabric


def test_a_local_store_does_not_stand_for_a_remote_server(monkeypatch) -> None:
    dev = running_dev.RunningDev(pid=1, url="http://127.0.0.1:9090", store="sqlite:///dev.db", app="app.py")
    monkeypatch.setattr(running_dev, "find_running_dev", lambda _: dev)
    monkeypatch.setenv("FLOWFABRIC_URL", "http://localhost:9090")
    assert choose_store(None) == dev.store
    monkeypatch.setenv("FLOWFABRIC_URL", "https://work.example.org")
    with pytest.raises(Misuse, match="none is named"):
        choose_store(None)


def test_a_worker_warns_of_a_url_that_its_app_sets(tmp_path) -> None:
    late = "postgresql://anna:secret@db.invalid/work"
    (tmp_path / "app.py").write_text(f"import os\nos.environ['FLOWFABRIC_URL'] = {late!r}\n{APP}")
    no_store = "sqlite:///app.py"  # ends the worker
    logged = flowfabric("worker", "app.py", cwd=tmp_path, variables={"FLOWFABRIC_URL": no_store}).stderr
    assert "url_set_too_late" in logged and "db.invalid" in logged and "secret" not in logged
    assert "url_set_too_late" not in flowfabric("worker", "app.py", "--store", no_store, cwd=tmp_path).stderr
