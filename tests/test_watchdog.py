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

LEAVING_A_THREAD = """
import threading

def left_behind():
    threading.Event().wait()

def test_passes():
    threading.Thread(target=left_behind).start()
"""


def run(folder, source, *arguments):
    (folder / "test_hanging.py").write_text(source)
    plugins = ["-p", "tests.watchdog", "-p", "xdist.plugin", "-p", "pytest_timeout"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *plugins, *arguments],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def test_hanging_tests_are_named_and_the_others_run(tmp_path):
    ran = run(tmp_path, HANGING, "-n", "1", "--dist", "worksteal", "--timeout", "1")
    assert ran.returncode == 1
    assert "failed in call: test_hanging.py::test_fails_and_hangs" in ran.stderr
    assert "in stuck_teardown" in ran.stderr
    assert "crashed while running 'test_hanging.py::test_swallows_the_timeout'" in ran.stdout
    assert "1 passed" in ran.stdout


def test_a_thread_that_holds_up_the_exit_is_named(tmp_path):
    ran = run(tmp_path, LEAVING_A_THREAD, "--timeout", "2")
    assert ran.returncode == 1
    assert "1 passed" in ran.stdout
    assert "in left_behind" in ran.stderr
