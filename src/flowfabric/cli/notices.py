"""`flowfabric notice`: list the server's webhook notices, and send a test."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.contract.errors import Unavailable
from flowfabric.contract.notice import ADDRESS_VARIABLE, NoticeInfo, NoticeList, NoticeTest
from flowfabric.deadlines import within

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

PATIENCE_S: Final = 25.0
PAUSE_S: Final = 0.25


async def list_(session: Session) -> None:
    """List the latest notices, and whether they arrived."""
    found = await (await session.client()).stores.notice.list(NoticeList())
    session.show_table(
        found,
        ("SINCE", "STATE", "NOTICE", "PROBLEM"),
        [
            (output.instant(one.created_at_ms), one.state, one.notice.message, one.problem)
            for one in found.notices
        ],
        empty="none yet" if found.address else f"none: {ADDRESS_VARIABLE} is not set for the server",
    )


async def test(session: Session) -> None:
    """Send a test to the address that the server is set to, and wait for the answer."""
    client = await session.client()
    sent = await client.stores.notice.test(NoticeTest())
    try:
        async with within(PATIENCE_S):
            one = await _outcome(client, sent.notice_id)
    except TimeoutError as error:
        raise Unavailable("no server has sent it yet: does one with FF_NOTICE_URL run?") from error
    if session.as_json:
        output.document(one)
    if one.state != "delivered":
        raise Unavailable(f"it did not arrive, and is tried again: {one.problem}")
    if not session.as_json:
        output.line(f"{one.notice_id} has arrived")


async def _outcome(client: Client, notice_id: str) -> NoticeInfo:
    """Wait until a notice was sent once, whatever came of it."""
    while True:
        for one in (await client.stores.notice.list(NoticeList())).notices:
            if one.notice_id == notice_id and (one.state != "waiting" or one.problem):
                return one
        await asyncio.sleep(PAUSE_S)
