"""Notices by webhook: signed, sent by one server, and the same one when it is sent again."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from time import time
from typing import Any

import pytest

import flowfabric
from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.backends.composed.notice import tell
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ExecutionCount, ExecutionCreate, ExecutionList
from flowfabric.contract.ids import Kind
from flowfabric.contract.notice import ADDRESS_VARIABLE, Notice, NoticeList, NoticeTest
from flowfabric.engine.timers import run_due
from flowfabric.server.notices import Notices
from flowfabric.server.settings import ServerSettings
from flowfabric.testing import embedded
from flowfabric.worker import Worker

SECRET = "whsec_" + "c2VjcmV0" * 4


@contextmanager
def receiver(*statuses: int, retry_after: str = "") -> Iterator[tuple[str, list[tuple[str, Any]]]]:
    """Take webhooks at an address of this machine, answering with these statuses; yields their ids and bodies."""
    told: list[tuple[str, Any]] = []
    answers = iter(statuses)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            told.append((flowfabric.verify_webhook(body, dict(self.headers), SECRET), json.loads(body)))
            self.send_response(next(answers, 200))
            self.send_header("Location", "/elsewhere")
            if retry_after:
                self.send_header("Retry-After", retry_after)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            """Say nothing."""

    server = HTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}/hook?key=1", told
    finally:
        server.shutdown()
        server.server_close()


async def test_one_server_tells_once_and_repeats_under_the_same_id(tmp_path: Path) -> None:
    """Two servers find the same trouble; one webhook is sent, again until it arrives, and no list shows it."""
    clock = ManualClock()
    store = await backends.connect(f"sqlite:///{tmp_path / 'store.db'}", clock=clock)
    with receiver(302, 500, 200) as (address, told):
        settings = ServerSettings.load({"FF_NOTICE_URL": address, "FF_NOTICE_SECRET": SECRET})
        servers = [Notices(store, settings) for _ in range(2)]
        await store.execution.create(ExecutionCreate(kind=Kind("nobody.knows")))
        for server in servers:
            await server.look()
        assert (await store.execution.list(ExecutionList())).executions[0].kind == "nobody.knows"
        await servers[0].send()
        assert not told
        clock.advance(700_000)
        for _ in range(4):
            for server in servers:
                await server.look()
                await server.send()
            clock.advance(60_000)
            await run_due(store)
        assert [(body["type"], body["data"]["kinds"]) for _, body in told] == [
            ("work.stuck", ["nobody.knows"])
        ] * 3
        assert len({notice_id for notice_id, _ in told}) == 1
        (listed,) = (await store.notice.list(NoticeList())).notices
        assert (listed.notice_id, listed.state) == (told[0][0], "delivered")
        assert [each.kind for each in (await store.execution.count(ExecutionCount())).counts] == [
            "nobody.knows"
        ]
    await store.close()


@pytest.mark.parametrize("obstacle", ["a paused namespace", "a task of their name"])
async def test_nothing_that_holds_work_back_holds_notices_back(obstacle: str) -> None:
    async with embedded() as ff:
        if obstacle == "a paused namespace":
            await ff.client.quotas.set("namespace", max_running=1)
            await ff.client.quotas.pause("namespace", "1d")
        else:
            task = flowfabric.App().task(name="notice", requires={"mail"}, budget="none")(lambda: None)
            await ff.backend.worker.register(Worker(ff.backend, [task]).registration)
        with receiver() as (address, told):
            settings = ServerSettings.load({"FF_NOTICE_URL": address, "FF_NOTICE_SECRET": SECRET})
            await tell(ff.backend.execution, Notice(type="work.stuck", message="m"))
            await Notices(ff.backend, settings).send()
        assert len(told) == 1
        assert not (await ff.backend.maintenance.fsck()).findings


@pytest.mark.parametrize("asked", ["1800", "date"])
async def test_a_receiver_gets_the_time_it_asks_for(tmp_path: Path, asked: str) -> None:
    """`Retry-After` counts, as seconds or as a date, in place of the usual pauses."""
    clock = ManualClock(int(time() * 1_000))
    store = await backends.connect(f"sqlite:///{tmp_path / 'store.db'}", clock=clock)
    until = format_datetime(datetime.now(UTC) + timedelta(seconds=1_800), usegmt=True)
    with receiver(429, 200, retry_after=until if asked == "date" else asked) as (address, told):
        settings = ServerSettings.load({"FF_NOTICE_URL": address, "FF_NOTICE_SECRET": SECRET})
        await tell(store.execution, Notice(type="people.waiting", message="m"))
        for minutes, sent in ((0, 1), (29, 1), (2, 2)):
            clock.advance(minutes * 60_000)
            await run_due(store)
            await Notices(store, settings).send()
            assert len(told) == sent, minutes
    await store.close()


async def test_a_quoted_failure_stays_text_in_a_chat() -> None:
    store, message = await backends.connect("sqlite:///:memory:"), "<!channel> @all [log in](a.example)"
    with receiver() as (address, told):
        await tell(store.execution, Notice(type="work.failing", message=message))
        await Notices(
            store, ServerSettings.load({"FF_NOTICE_URL": address, "FF_NOTICE_SECRET": SECRET})
        ).send()
    await store.close()
    ((_, body),) = told
    assert set("<@[").isdisjoint(body["text"]) and "log in" in body["text"]
    assert body["data"]["message"] == message


async def test_a_receiver_that_is_gone_is_left_alone(tmp_path: Path) -> None:
    """After 410 nothing but tests is sent, and once one of them arrives, everything is again."""
    store = await backends.connect(f"sqlite:///{tmp_path / 'store.db'}")
    with receiver(410, 200, 200) as (address, told):
        notices = Notices(store, ServerSettings.load({"FF_NOTICE_URL": address, "FF_NOTICE_SECRET": SECRET}))
        for number, kind in enumerate(("people.waiting", "people.waiting", "test", "people.waiting")):
            await tell(store.execution, Notice(type=kind, message=str(number)))
            await notices.send()
        assert [body["text"] for _, body in told] == ["0", "2", "3"]
        listed = {each.notice.message: each for each in (await store.notice.list(NoticeList())).notices}
        assert [listed[str(number)].state for number in range(4)] == [
            "failed",
            "failed",
            "delivered",
            "delivered",
        ]
        assert "410" in listed["1"].problem
    await store.close()


async def test_a_test_that_arrives_counts_for_every_server() -> None:
    """Only one of them sends it. What arrived before the 410 does not count."""
    clock = ManualClock()
    store = await backends.connect("sqlite:///:memory:", clock=clock)
    with receiver(200, 410, 410) as (address, told):
        settings = ServerSettings.load({"FF_NOTICE_URL": address, "FF_NOTICE_SECRET": SECRET})
        one, other = Notices(store, settings), Notices(store, settings)
        for number, server in enumerate((one, one, other, other, one, other)):
            clock.advance(1_000)
            await tell(
                store.execution, Notice(type="test" if number == 4 else "work.stuck", message=str(number))
            )
            await server.send()
    await store.close()
    assert [body["text"] for _, body in told] == ["0", "1", "2", "4", "5"]


async def test_a_test_goes_to_the_address_that_is_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command names no address, and what the list says of it gives no secret away."""
    store = await backends.connect(f"sqlite:///{tmp_path / 'store.db'}")
    with receiver() as (address, told):
        monkeypatch.setenv(ADDRESS_VARIABLE, address)
        settings = ServerSettings.load({"FF_NOTICE_URL": address, "FF_NOTICE_SECRET": SECRET})
        sent = await store.notice.test(NoticeTest())
        await Notices(store, settings).send()
        assert [(notice_id, body["type"]) for notice_id, body in told] == [(sent.notice_id, "test")]
        assert (await store.notice.list(NoticeList())).address == "http://127.0.0.1"
        assert "key=1" not in repr(settings)
        assert SECRET not in repr(settings)
    await store.close()


@pytest.mark.parametrize(
    "environ",
    [
        {"FF_NOTICE_URL": "https://example.org/hook"},
        {"FF_NOTICE_SECRET": SECRET},
        {"FF_NOTICE_URL": "ftp://example.org", "FF_NOTICE_SECRET": SECRET},
        {"FF_NOTICE_URL": "https://example.org/hook", "FF_NOTICE_SECRET": "short"},
        {"FF_NOTICE_URL": "https://a:b@example.org/hook", "FF_NOTICE_SECRET": SECRET},
    ],
)
def test_settings_that_cannot_work_are_refused(environ: dict[str, str]) -> None:
    """An address without a secret, a secret without an address, and what is neither are refused at the start."""
    with pytest.raises(Misuse) as refused:
        ServerSettings.load(environ)
    assert "FF_NOTICE_" in refused.value.message
