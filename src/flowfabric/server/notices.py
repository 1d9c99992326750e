"""Sending notices by webhook: look now and then whether work needs somebody, and send what is to be sent.

Every server that has an address looks. Whatever they find is created under a key in the store, so that it is there
once, and claimed like any work, so that one of them sends it; when that one dies, another does, with the same id.
A receiver that asks for time gets it, and one that is gone for good (410) gets nothing more but tests.
"""

from __future__ import annotations

import asyncio
import http.client
import secrets
import ssl
from datetime import UTC, datetime
from http import HTTPStatus
from time import time
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import msgspec

from flowfabric.backends.composed.notice import id_of, look, read
from flowfabric.client.proxy import find_proxy
from flowfabric.client.resend import retry_after_s
from flowfabric.client.webhooks import sign_webhook
from flowfabric.contract import limits
from flowfabric.contract.backend import Backend
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ExecutionComplete, ExecutionDelay, ExecutionFail
from flowfabric.contract.ids import WorkerId, WorkerInstance
from flowfabric.contract.lease import Lease, LeaseClaim
from flowfabric.contract.notice import NoticeList
from flowfabric.contract.relations import NOTICE_LANE
from flowfabric.contract.states import FailureClass
from flowfabric.contract.transient import suppress_refusal
from flowfabric.deadlines import within
from flowfabric.server.settings import ServerSettings
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.server")
LOOK_S: Final = 60.0
"""So often it is looked whether anything needs somebody."""
AT_ONCE: Final = 4
_INERT: Final = str.maketrans("<>@[]", "\u2039\u203a\uff20()")
"""Chat services show `text`, and would make links and mentions of a quoted failure."""
ANSWER_S: Final = 10.0
"""How long the receiver may take."""
TTL_MS: Final = 60_000
PAUSE_MIN_S: Final = 5.0
"""How long a receiver that asks for time gets at least."""
PAUSE_MAX_S: Final = 86_400.0
"""How long it gets at most, and how old a notice may become by it."""
GONE: Final = "the receiver wants no more notices: it answered 410"


class Answer(NamedTuple):
    """A receiver's response."""

    status: int
    retry_after_s: float | None


class Notices:
    """Looks and sends, for a server with an address for notices."""

    def __init__(self, stores: Backend, settings: ServerSettings) -> None:
        self._stores = stores
        self._settings = settings
        self._instance = WorkerInstance(f"notices-{secrets.token_hex(4)}")
        self._quiet_until = 0.0
        """When the receiver takes notices again, by the event loop's clock."""
        self._gone_at_ms: int | None = None

    async def run(self) -> None:
        """Look and send until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await self.look()
            until = loop.time() + LOOK_S
            while (left_s := until - loop.time()) > 0:
                if (quiet_s := self._quiet_until - loop.time()) > 0:
                    await asyncio.sleep(min(quiet_s, left_s))
                else:
                    await self.send(wait_ms=min(limits.WAIT_MAX_MS, int(left_s * 1_000)))

    async def look(self) -> None:
        """Have everybody told of what needs somebody now."""
        stuck_ms, people_ms = self._settings.notice_stuck_s * 1_000, self._settings.notice_people_s * 1_000
        for notice_id, notice in await look(self._stores, stuck_ms, people_ms):
            _LOG.warning("notice", notice=notice_id, type=notice.type, message=notice.message)

    async def send(self, wait_ms: int = 0) -> None:
        """Send what is to be sent, waiting for it if there is nothing."""
        claim = LeaseClaim(
            worker_id=WorkerId("notices"),
            worker_instance=self._instance,
            lanes=(NOTICE_LANE,),
            max_tasks=AT_ONCE,
            lease_ttl_ms=TTL_MS,
            wait_ms=wait_ms,
        )
        await asyncio.gather(*map(self._send, (await self._stores.lease.claim(claim)).leases))

    async def _send(self, lease: Lease) -> None:
        notice = read(lease.input)
        base = self._settings.public_url
        told = {
            "type": notice.type,
            "timestamp": datetime.now(UTC).isoformat(timespec="seconds"),
            "text": notice.message.translate(_INERT),
            "data": {**msgspec.to_builtins(notice), "url": f"{base}/{notice.page}" if base else None},
        }
        answer: Answer | str = GONE
        if notice.type == "test" or not await self._is_gone():
            answer = await self._post(id_of(lease.execution_id), msgspec.json.encode(told))
        with suppress_refusal():  # it took too long, and is sent once more under the same id
            await self._conclude(lease, answer)

    async def _is_gone(self) -> bool:
        """Say whether no later notice has arrived since a 410: any server may be the one that sends a test."""
        if (at_ms := self._gone_at_ms) is not None:
            latest = (await self._stores.notice.list(NoticeList())).notices
            if any(each.state == "delivered" and each.created_at_ms >= at_ms for each in latest):
                self._gone_at_ms = None
        return self._gone_at_ms is not None

    async def _conclude(self, lease: Lease, answer: Answer | str) -> None:
        """Note what became of a notice, and what the receiver wants from now on."""
        who: dict[str, Any] = {"execution_id": lease.execution_id, "fence": lease.fence}
        status, pause_s = answer if isinstance(answer, Answer) else (0, None)
        if 200 <= status < 300:
            self._gone_at_ms = None
            await self._stores.execution.complete(ExecutionComplete(**who))
            return
        if status == HTTPStatus.GONE:
            answer, self._gone_at_ms = GONE, await self._stores.now_ms()
        problem = answer if isinstance(answer, str) else f"the receiver answered {status}"
        _LOG.warning("notice_not_delivered", notice=id_of(lease.execution_id), problem=problem)
        if pause_s is not None and self._gone_at_ms is None:
            pause_s = min(max(pause_s, PAUSE_MIN_S), PAUSE_MAX_S)
            self._quiet_until = asyncio.get_running_loop().time() + pause_s
            until_ms = await self._stores.now_ms() + int(pause_s * 1_000)
            if until_ms <= lease.created_at_ms + PAUSE_MAX_S * 1_000:
                await self._stores.execution.delay(ExecutionDelay(**who, delay_until_ms=until_ms))
                return
        failure = FailureClass.TRANSIENT if self._gone_at_ms is None else FailureClass.PERMANENT
        await self._stores.execution.fail(
            ExecutionFail(**who, failure_class=failure, category="not_delivered", message=problem)
        )

    async def _post(self, notice_id: str, body: bytes) -> Answer | str:
        """Send a webhook; return the answer, or why there is none."""
        settings = self._settings
        headers = sign_webhook(body, notice_id, settings.notice_secret, time())
        try:
            async with within(2 * ANSWER_S):
                return await asyncio.to_thread(post, settings.notice_url, body, headers)
        except TimeoutError:
            return "the receiver took too long"
        except (OSError, http.client.HTTPException, Misuse) as error:
            return f"the receiver cannot be reached: {error or type(error).__name__}"


def post(address: str, body: bytes, headers: dict[str, str]) -> Answer:
    """Send a request to this address and no other, whatever the answer says."""
    where = urlsplit(address)
    proxy, host = find_proxy(address), where.netloc.rpartition("@")[2]
    path = (where.path or "/") + (f"?{where.query}" if where.query else "")
    first = proxy.address if proxy else host
    if where.scheme == "https":
        connection = http.client.HTTPSConnection(
            first, timeout=ANSWER_S, context=ssl.create_default_context()
        )
        if proxy:
            connection.set_tunnel(host, headers=proxy.login)
    else:
        connection = http.client.HTTPConnection(first, timeout=ANSWER_S)
        if proxy:
            path, headers = f"http://{host}{path}", headers | proxy.login
    try:
        connection.request("POST", path, body, {"Content-Type": "application/json", **headers})
        answer = connection.getresponse()
        return Answer(answer.status, retry_after_s(answer.getheader("Retry-After")))
    finally:
        connection.close()
