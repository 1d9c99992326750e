"""`flowfabric token new`."""

import pytest

from flowfabric.server.setting_values import read_token_file
from tests.cli.running import answer, flowfabric, with_small_files


@pytest.mark.parametrize("flag", ["--namespace", "--task", "--until"])
def test_an_empty_bound_is_refused(flag, tmp_path):
    done = flowfabric("token", "new", "anna", flag, "", "--file", "tokens", cwd=tmp_path)
    assert done.returncode == 2 and f"{flag} is empty" in done.stderr
    assert not done.stdout and not (tmp_path / "tokens").exists()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_file_keeps_its_encoding(encoding, tmp_path):
    file, former = tmp_path / "tokens", "ben:read:" + "b" * 20
    for text in (former, f"{former}\r\n", f"\ufeff{former}", f"\ufeff{former}\n"):
        file.write_bytes(text.encode(encoding))
        file.chmod(0o600)
        entry = answer("token", "new", "anna", "--file", file)["entry"]
        assert read_token_file("the file", file) == (former, entry)


def test_a_failed_write_leaves_no_half_line(tmp_path):
    """A server refuses the whole file for it."""
    file = tmp_path / "tokens"
    entry = answer("token", "new", "anna", "--file", file)["entry"]
    done = with_small_files(len(entry) + 30, "token", "new", "ben", "--file", "tokens", cwd=tmp_path)
    assert (done.returncode, done.stdout, "cannot write tokens" in done.stderr) == (2, "", True)
    assert file.read_text() == f"{entry}\n"
