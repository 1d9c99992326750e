"""A test that hangs costs its timeout, and the other tests still run."""

import os
import subprocess
import sys
from pathlib import Path

HANGING = """
import threading
import pytest

@pytest.fixture
def stuck_teardown():
    yield
    threading.Event().wait()

def test_fails_and_hangs(stuck_teardown):
    assert False

def test_swallows_the_timeout():
    while True:
        try:
            threading.Event().wait()
        except BaseException:
            pass

@pytest.mark.timeout(60)
def test_passes():
    pass
"""


def test_hanging_tests_are_named_and_the_others_run(tmp_path):
    (tmp_path / "test_hanging.py").write_text(HANGING)
    plugins = ["-p", "tests.watchdog", "-p", "xdist.plugin", "-p", "pytest_timeout"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *plugins, "-n", "1", "--dist", "worksteal", "--timeout", "1"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert ran.returncode == 1
    assert "failed in call: test_hanging.py::test_fails_and_hangs" in ran.stderr
    assert "in stuck_teardown" in ran.stderr
    assert "crashed while running 'test_hanging.py::test_swallows_the_timeout'" in ran.stdout
    assert "1 passed" in ran.stdout
