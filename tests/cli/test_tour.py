"""Commands for operators that have no file of their own: each does its work and shows it."""

import shlex

from flowfabric.payloads.keys import read_keys
from tests.cli.running import dev, flowfabric
from tests.server.test_notices import SECRET, receiver

TOUR = [
    ("quota create gpu --max-running 4 --rate 60/m", "gpu: created"),
    ("quota create gpu --max-running 5", "stays as it is"),
    ("quota describe gpu", "0 of 4"),
    ("budget create llm --hard tokens=5 --reset-every 1d", "llm: created"),
    ("budget change llm --reset @monthly --timezone Europe/Oslo", "@monthly in Europe/Oslo"),
    ("""schedule set refuse @yearly -z Europe/Oslo -i '{"why": "a"}' --overlap queue""", "refuse: created"),
    ("schedule set refuse @monthly", "back at their defaults: --timezone, --input, --overlap\n"),
    ("schedule trigger refuse", "next: flowfabric tail"),
    ("workflow list", "no workflows"),
    ("notice test", "arrived"),
    ("notice list", "delivered"),
    ("audit --operation budget --since 2026-01-31", "budget.change"),
    ("audit --limit 1 --json", "there may be more"),
    ("token new ada --until 30d", "until=20"),
]


def test_one_command_after_the_other(tmp_path):
    with (
        receiver() as (address, notices),
        dev(tmp_path, variables={"FF_NOTICE_URL": address, "FF_NOTICE_SECRET": SECRET}),
    ):
        for line, expected in TOUR:
            done = flowfabric(*shlex.split(line), cwd=tmp_path)
            assert done.returncode == 0 and expected in done.stdout + done.stderr, (line, done)
    assert [body["type"] for _, body in notices] == ["test"]


def test_a_new_key_can_be_read(tmp_path):
    (file := tmp_path / "keys").touch(0o600)
    file.write_text(flowfabric("admin", "payload-key", "one").stdout)
    assert [*read_keys(file)] == ["one"]
