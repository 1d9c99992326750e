"""A folder of large values that several system users share."""

from __future__ import annotations

import os

import pytest

from flowfabric.payloads.folder import Folder


@pytest.mark.parametrize("mode", [0o755, 0o775, 0o2775, 0o777, 0o1777], ids=oct)
async def test_the_folder_of_a_run_has_the_writers_of_its_place(tmp_path, mode: int) -> None:
    async def pieces():
        yield b"a"

    if os.geteuid() == 0:
        os.chown(tmp_path, 1_234, 5_678)
    tmp_path.chmod(mode)
    former = os.umask(0o022)
    try:
        await Folder(tmp_path).write("run/value", pieces(), 1)
    finally:
        os.umask(former)
    place, run = tmp_path.stat(), (tmp_path / "run").stat()
    assert (run.st_uid, run.st_gid, run.st_mode & 0o1777) == (place.st_uid, place.st_gid, mode & 0o1777)
