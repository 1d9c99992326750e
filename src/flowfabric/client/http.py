"""The contract over REST: stores whose every method is derived from the manifest.

`HttpStores` is what an embedded backend is to its callers, minus timers and maintenance: one coroutine per operation,
taking the operation's command and returning its reply or raising its refusal. It re-sends by itself what is safe to
re-send, with the same ids, until its deadline; everything else it reports at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import msgspec

from flowfabric.backends.per_loop import check_loop
from flowfabric.backends.renewing import renew_all
from flowfabric.client import older, resend
from flowfabric.client.endpoint import parse_endpoint
from flowfabric.client.following import follow_by_polling
from flowfabric.client.joining import Joiner
from flowfabric.client.sse import EventParser, error_of, page_of
from flowfabric.client.transport import REPLY_BYTES_MAX, Answer, Request, Transport, Trouble
from flowfabric.contract import ids, limits, wire
from flowfabric.contract.attempt import AttemptStore
from flowfabric.contract.audit import AuditStore
from flowfabric.contract.backend import Capabilities
from flowfabric.contract.budget import BudgetStore
from flowfabric.contract.change import ChangeStore
from flowfabric.contract.edge import EdgeStore
from flowfabric.contract.errors import (
    FlowFabricError,
    Misuse,
    OutcomeUnknown,
    PayloadTooLarge,
    RouteNotFound,
    Unauthorized,
    Unavailable,
    default_message,
)
from flowfabric.contract.execution import ExecutionsCreated, ExecutionStore
from flowfabric.contract.flow import FlowCreate, FlowStore
from flowfabric.contract.ids import ClaimId, ExecutionId
from flowfabric.contract.lane import LaneStore
from flowfabric.contract.lease import Lease, LeaseClaim, LeaseRelease, LeaseRenew, LeasesClaimed, LeaseStore
from flowfabric.contract.manifest import Repeatable, Scope
from flowfabric.contract.notice import NoticeStore
from flowfabric.contract.operations import OPERATIONS, Operation
from flowfabric.contract.quota import QuotaStore
from flowfabric.contract.schedule import ScheduleStore
from flowfabric.contract.signal import SignalStore
from flowfabric.contract.step import StepStore
from flowfabric.contract.stream import FramePage, StreamAppend, StreamStore, StreamTail
from flowfabric.contract.suspension import SuspensionStore
from flowfabric.contract.transient import FOREIGN_STATUS, suppress_refusal
from flowfabric.contract.worker import WorkerStore
from flowfabric.deadlines import hedge, within
from flowfabric.version import VERSION

TIMEOUT_S: Final = 30.0
"""How long a call may take in all, re-sending included; long waits come on top."""
ATTEMPT_TIMEOUT_S: Final = 15.0
"""How long one sending of a repeatable call waits for its reply."""
RENEWAL_HEDGE_S: Final = 2.5
"""An unanswered renewal gets a copy after so long: a load balancer may have sent it to a machine that is gone."""
RENEWAL_HEDGE_MIN_S: Final = 0.5
MEMBER_S: Final = 0.01
"""So much longer for each member of a workflow that is created."""
CLAIMS_KNOWN_MAX: Final = 1_000
CLOCK_ASKED_EVERY_S: Final = 60.0
"""How long what the server said of its store's time is good for."""
SILENCE_MAX_S: Final = 60.0
"""A followed stream that sends nothing at all, not even a comment, for so long is opened anew."""

_TAIL: Final = OPERATIONS["stream.tail"]

Store = TypeVar("Store")
Decoded = TypeVar("Decoded")
Call = Callable[[Operation, Any], Awaitable[Any]]


class _Access(msgspec.Struct, frozen=True):
    """As much of what a server says about a token as is looked at."""

    allows: frozenset[Scope]


def _method(operation: Operation) -> Callable[..., Awaitable[Any]]:
    async def method(self: Any, command: Any) -> Any:
        if not isinstance(command, operation.command):
            raise Misuse(
                f"{operation.name} takes an {operation.command.__name__}, not {type(command).__name__}"
            )
        return await self._call(operation, command)

    method.__name__ = operation.verb
    method.__qualname__ = f"Http.{operation.name}"
    method.__doc__ = f"{operation.summary}\n\n{operation.description}".rstrip()
    return method


def _store(protocol: type[Store], concept: str, call: Call) -> Store:
    members: dict[str, Any] = {
        operation.verb: _method(operation)
        for operation in OPERATIONS.values()
        if operation.concept == concept
    }
    kind = type(f"Http{protocol.__name__}", (), {"__slots__": ("_call",), **members})
    store: Any = kind()
    store._call = call
    return cast("Store", store)


class HttpStores:
    """The stores of a FlowFabric server.

    Connections are opened on first use and belong to the event loop that is running then. Raises what the operations
    refuse with; `Unavailable` when no server can be reached; `OutcomeUnknown` when a call was sent, not answered, and
    could not be repeated safely or in time; `Unauthorized` when the server wants another token.
    """

    def __init__(
        self,
        url: str,
        *,
        token: str | Path | None = None,
        timeout_s: float = TIMEOUT_S,
        attempt_timeout_s: float = ATTEMPT_TIMEOUT_S,
        reply_bytes_max: int = REPLY_BYTES_MAX,
        trust_environment: bool = False,
    ) -> None:
        """Prepare to talk to a server; nothing is sent yet.

        `token` may be the path of a file that holds it, which is read again when it changes.
        `timeout_s` is the deadline of every call, in seconds, beside the time it asks the server to wait. A large
        reply may take longer while it keeps arriving.
        `attempt_timeout_s` is how long one sending of a call that may be repeated waits before the next.
        `reply_bytes_max` bounds a reply. `trust_environment` uses the proxies named in the environment.
        """
        if not (timeout_s > 0 and attempt_timeout_s > 0):
            raise Misuse("timeout_s and attempt_timeout_s are numbers of seconds above 0")
        self._reopen: Callable[[], HttpStores] = partial(
            HttpStores,
            url,
            token=token,
            timeout_s=timeout_s,
            attempt_timeout_s=attempt_timeout_s,
            reply_bytes_max=reply_bytes_max,
            trust_environment=trust_environment,
        )
        self._transport: Transport = Transport(
            parse_endpoint(url),
            token=token,
            user_agent=f"flowfabric/{VERSION}",
            reply_bytes_max=reply_bytes_max,
            trust_environment=trust_environment,
        )
        self._joiner: Joiner = Joiner(self._transport)
        self._timeout_s: float = timeout_s
        self._attempt_timeout_s: float = min(attempt_timeout_s, timeout_s)
        self._is_known: bool = False
        """A FlowFabric server has answered at the URL."""
        self._capabilities: Capabilities | None = None
        self._learned_at: float = 0.0
        self._older: Final = older.Fitter()
        self._first_answer: asyncio.Event | None = None
        self._minted: Iterator[ExecutionId] = iter(())
        """Ids for single creates, once the capabilities are known."""
        self._claims: dict[ClaimId | None, dict[str, Lease]] = {}
        """Claims that were sent and not answered, oldest first, with the leases that their callers did not get."""
        self.on_resend: Callable[[FlowFabricError, float], None] | None = None
        """Told before a call is sent again: what is in the way, and for how many seconds it has been."""
        self.execution: ExecutionStore = _store(ExecutionStore, "execution", self.call)
        self.lease: LeaseStore = _store(LeaseStore, "lease", self.call)
        self.attempt: AttemptStore = _store(AttemptStore, "attempt", self.call)
        self.stream: StreamStore = _store(StreamStore, "stream", self.call)
        self.worker: WorkerStore = _store(WorkerStore, "worker", self.call)
        self.lane: LaneStore = _store(LaneStore, "lane", self.call)
        self.change: ChangeStore = _store(ChangeStore, "change", self.call)
        self.suspension: SuspensionStore = _store(SuspensionStore, "suspension", self.call)
        self.signal: SignalStore = _store(SignalStore, "signal", self.call)
        self.step: StepStore = _store(StepStore, "step", self.call)
        self.flow: FlowStore = _store(FlowStore, "flow", self.call)
        self.edge: EdgeStore = _store(EdgeStore, "edge", self.call)
        self.audit: AuditStore = _store(AuditStore, "audit", self.call)
        self.schedule: ScheduleStore = _store(ScheduleStore, "schedule", self.call)
        self.quota: QuotaStore = _store(QuotaStore, "quota", self.call)
        self.budget: BudgetStore = _store(BudgetStore, "budget", self.call)
        self.notice: NoticeStore = _store(NoticeStore, "notice", self.call)

    @property
    def url(self) -> str:
        """The server's URL."""
        return self._transport.endpoint.base

    async def now_ms(self) -> int:
        """Return the time of the store's clock, which decides; of a server that does not tell it, the server's."""
        now = asyncio.get_running_loop().time()
        known = self._capabilities
        if known is None or now >= self._learned_at + CLOCK_ASKED_EVERY_S or not self._transport.knows_clock:
            known = await self._learn(now + self._timeout_s)
        if known.now_ms is None:
            return self._transport.now_ms()
        return known.now_ms + round((asyncio.get_running_loop().time() - self._learned_at) * 1_000)

    async def another(self) -> HttpStores:
        """Return stores with the same options for another event loop; their user closes them."""
        return self._reopen()

    async def close(self) -> None:
        """Close all connections; calls under way end with `Unavailable` or `OutcomeUnknown`."""
        await self._transport.close()

    async def check_writable(self) -> None:
        """Ask the server whether its store takes changes, or raise `Unavailable`."""
        await self.ping()

    async def ping(self) -> None:
        """Reach the server and its store, or raise `Unavailable`. It does not try again."""
        try:
            answer = await self._ask("/readyz", self._attempt_timeout_s)
        except Trouble as trouble:
            raise trouble.error from None  # it says what happened
        if answer.status != 200:
            raise self._error(answer, "GET /readyz")

    async def capabilities(self) -> Capabilities:
        """Say what the server's store physically is."""
        return await self._learn(asyncio.get_running_loop().time() + self._timeout_s)

    async def allows(self) -> frozenset[Scope]:
        """Say what this client's token allows; of a server that cannot say so, everything."""
        answer = await self._ask("/v1/access", self._attempt_timeout_s)
        if answer.status == RouteNotFound.http_status:
            return frozenset(Scope)
        if answer.status != 200:
            raise self._error(answer, "GET /v1/access")
        return self._decode(answer, lambda body: msgspec.json.decode(body, type=_Access)).allows

    async def _up_to_date(self, command: msgspec.Struct, now: float) -> Capabilities:
        """Return the capabilities, asked for again now and then while the server lacks what this command uses."""
        known = self._capabilities
        if known is not None and (
            now < self._learned_at + older.LEARN_AGAIN_S or older.wants(command) <= set(known.accepts)
        ):
            return known
        return await self._learn(now + self._timeout_s)

    async def _learn_first(self, deadline: float) -> Capabilities:
        """Let a burst of first calls share one request. If that is slow or fails, each sends its own."""
        if self._first_answer is None:
            self._first_answer = asyncio.Event()
            try:
                return await self._learn(deadline)
            finally:
                self._first_answer.set()
        with suppress(TimeoutError):
            async with within(self._attempt_timeout_s / 10):
                await self._first_answer.wait()
        return self._capabilities or await self._learn(deadline)

    async def _learn(self, deadline: float) -> Capabilities:
        async def once(remaining_s: float) -> Capabilities:
            answer = await self._ask("/v1/capabilities", min(remaining_s, self._attempt_timeout_s))
            if answer.status != 200:
                raise _as_trouble(self._error(answer, "GET /v1/capabilities"), answer)
            return self._decode(answer, lambda body: msgspec.json.decode(body, type=Capabilities))

        found: Capabilities = await self._until(deadline, once, repeatable=True)
        self._capabilities = found
        self._learned_at = asyncio.get_running_loop().time()
        self._minted = ids.mint_execution_ids(found.partitions, found.in_a_row)
        return found

    async def call(self, operation: Operation, command: msgspec.Struct) -> Any:
        """Carry out any operation of the manifest; the stores' methods are this with one operation each."""
        try:
            return await self._call(operation, command)
        except PayloadTooLarge:
            if not isinstance(command, StreamAppend) or len(command.frames) < 2:
                raise
        half = len(command.frames) // 2
        parts = command.frames[:half], command.frames[half:]
        first, last = [
            await self.call(operation, msgspec.structs.replace(command, frames=part)) for part in parts
        ]
        return msgspec.structs.replace(last, duplicates=first.duplicates + last.duplicates)

    async def _call(self, operation: Operation, command: msgspec.Struct) -> Any:
        check: Callable[[], None] | None = getattr(command, "check", None)
        if check is not None:
            check()
        loop = check_loop(self._transport.loop)
        begun = loop.time()
        if isinstance(command, FlowCreate) and command.flow_id is None:
            known = self._capabilities or await self._learn_first(begun + self._timeout_s)
            command = msgspec.structs.replace(command, flow_id=ids.mint_execution_id(known.partitions))
        if resend.lacks_id(command):
            known = self._capabilities or await self._learn_first(begun + self._timeout_s)
            command = resend.with_ids(command, known.partitions, self._minted)
        else:
            command = resend.with_ids(command)
        if older.wants(command):
            command = self._older.fit(command, await self._up_to_date(command, begun))
        wait_ms: int = getattr(command, "wait_ms", 0) if operation.long_wait else 0
        wait_until = begun + wait_ms / 1_000
        repeatable = resend.is_repeatable(operation, command)
        more_s = MEMBER_S * len(command.members) if isinstance(command, FlowCreate) else 0.0

        is_again = False

        async def once(remaining_s: float) -> Any:
            nonlocal command, is_again
            if isinstance(command, LeaseClaim):
                is_again = self._was_sent(command)
            still_ms = 0
            if wait_ms:
                still_ms = max(0, min(wait_ms, round((wait_until - loop.time()) * 1_000)))
                if still_ms < wait_ms - 100:
                    command = msgspec.structs.replace(command, wait_ms=still_ms)
            patience_s = self._attempt_timeout_s + more_s + still_ms / 1_000 if repeatable else remaining_s
            answer = await self._exchange(operation, command, min(patience_s, remaining_s), long=still_ms > 0)
            reply = self._decode(answer, partial(wire.decode_reply, operation))
            if isinstance(reply, ExecutionsCreated):
                try:
                    resend.check_items(reply)
                except OutcomeUnknown as error:
                    raise _as_trouble(error, answer) from error
            return reply

        try:
            reply = await self._until(wait_until + more_s + self._timeout_s, once, repeatable=repeatable)
        except FlowFabricError as error:
            if resend.is_uncertain(error):
                resend.tell_ids(error, command)
            raise
        if isinstance(command, LeaseClaim):
            if is_again:
                reply = await self._secure(command, reply)
            self._claims.pop(command.claim_id, None)
        return reply

    async def _secure(self, command: LeaseClaim, reply: LeasesClaimed) -> LeasesClaimed:
        """Renew the leases of a repeated claim: another server may be handing them back, but no renewed ones.

        So this client releases a lease that an earlier try has renewed and this reply lacks, as under a new limit.
        """
        earlier = self._claims.get(command.claim_id, {})
        leases = {lease.lease_id: lease for lease in reply.leases}
        try:
            for left in [each for each in earlier.values() if each.lease_id not in leases]:
                with suppress_refusal():
                    await self.lease.release(
                        msgspec.structs.replace(LeaseRelease.unheard(left), reason="draining")
                    )
            return LeasesClaimed(leases=await renew_all(reply.leases, self.lease.renew))
        except BaseException:
            earlier.update(leases.items())
            raise

    async def _exchange(
        self, operation: Operation, command: msgspec.Struct, timeout_s: float, *, long: bool
    ) -> Answer:
        """Send a command, and again without a dispensable field that an earlier server at the same address refuses."""
        while True:
            send = partial(self._joiner.exchange, operation, command, timeout_s, long=long)
            answer = await (hedge(send, _hedge_s(command)) if isinstance(command, LeaseRenew) else send())
            if 200 <= answer.status < 300:
                return answer
            # No variable holds the error: it would be a cycle with this frame.
            error = partial(
                self._error, answer, operation.name, is_change=operation.repeatable is not Repeatable.READ
            )
            fewer = older.without_refused(self._capabilities, command, error())
            if fewer is None:
                raise _as_trouble(error(), answer)
            self._capabilities, command = fewer, self._older.fit(command, fewer)

    def _was_sent(self, command: LeaseClaim) -> bool:
        """Note that a claim is sent; say whether it was before, and not answered."""
        was_sent = command.claim_id in self._claims
        self._claims.setdefault(command.claim_id, {})
        if len(self._claims) > CLAIMS_KNOWN_MAX:
            del self._claims[next(iter(self._claims))]
        return was_sent

    async def _until(
        self, deadline: float, once: Callable[[float], Awaitable[Any]], *, repeatable: bool
    ) -> Any:
        """Try until there is an answer, the deadline passes, or trying again would not be safe."""
        loop = asyncio.get_running_loop()
        unknown: FlowFabricError | None = None
        said: FlowFabricError | None = None
        trouble_since: float | None = None
        for resends in range(resend.RESENDS_MAX):
            try:
                return await resend.answer_to(once(max(0.001, deadline - loop.time())), unknown)
            except Trouble as trouble:
                error = trouble.error
                if isinstance(error, OutcomeUnknown):
                    unknown = error
                elif trouble.answered:
                    said = error
                elif trouble.sent and said is not None:
                    # Why the server could not answer before says more than its silence.
                    error = said
                pause_s = resend.backoff_s(resends, trouble.retry_after_s)
                may = not self._transport.closed and (
                    repeatable if trouble.sent else self._transport.connected
                )
                late = loop.time() + pause_s + resend.ROOM_S >= deadline
                if late or not (may and resend.is_transient(error)):
                    # Once one sending may have been carried out, no later failure can say that nothing happened.
                    raise (
                        unknown if unknown is not None and resend.is_transient(error) else error
                    ) from None  # it says what happened
                if trouble_since is None:
                    # A call that does not ask to wait is late from its beginning.
                    trouble_since = min(loop.time(), deadline - self._timeout_s)
                self._tell(error, trouble_since)
            await asyncio.sleep(pause_s)
        raise unknown or Unavailable("the call was sent as often as it may be")

    def _tell(self, error: FlowFabricError, since: float) -> None:
        if self.on_resend is not None:
            self.on_resend(error, asyncio.get_running_loop().time() - since)

    async def _ask(self, path: str, timeout_s: float) -> Answer:
        return await self._transport.exchange(Request(method="GET", path=path), timeout_s)

    def _decode(self, answer: Answer, decode: Callable[[bytes], Decoded]) -> Decoded:
        try:
            found = decode(answer.body)
        except (msgspec.DecodeError, UnicodeDecodeError, FlowFabricError) as error:
            raise Misuse(
                f"the server's reply cannot be understood ({error}): are its version and this client's the same?",
                http_status=answer.status,
            ) from error
        self._is_known = True
        return found

    def _error(self, answer: Answer, what: str, *, is_change: bool = False) -> FlowFabricError:
        status, base = answer.status, self.url
        if 300 <= status < 400:
            return Misuse(
                f"{base} redirects {what} elsewhere: give the server's own URL", url=base, http_status=status
            )
        if answer.content_type == "application/json":
            error = wire.decode_error(status, answer.body)
            is_ours = FOREIGN_STATUS not in error.details
            if is_ours and (
                not isinstance(error, Unauthorized) or error.message != default_message(Unauthorized)
            ):
                return older.explain_older(error, what, base)
        if status == Unauthorized.http_status:
            return Unauthorized(
                f"{base} does not accept the token given: check FLOWFABRIC_TOKEN or token=..."
                if self._transport.has_token
                else f"{base} wants a token: set FLOWFABRIC_TOKEN, or pass token=...",
                url=base,
            )
        if status == PayloadTooLarge.http_status:
            return PayloadTooLarge(
                f"a proxy before {base} refused a body of {answer.request_bytes} bytes: send less, or raise its limit "
                "(client_max_body_size in nginx)",
                size_bytes=answer.request_bytes,
                url=base,
            )
        if status == 407:
            return Misuse(f"the proxy before {base} wants another login", url=base, http_status=status)
        message = f"{base} answered {what} with status {status}, and not as a FlowFabric server: is it one?"
        # Also 503: some proxies say so when the server has taken a request, and then broke off or was slow.
        if status >= 500 and is_change:
            return OutcomeUnknown(message, url=base)
        # Some proxies know no such place while the server behind them is being replaced.
        if status >= 500 or status in (408, 425, 429) or (status == 404 and self._is_known):
            return Unavailable(message, url=base)
        return Misuse(message, url=base, http_status=status)

    # Following a stream -------------------------------------------------------------------------------------------

    async def follow(self, command: StreamTail) -> AsyncGenerator[FramePage]:
        """Yield the frames after a cursor as they are written, until the stream is closed.

        With `wait_ms` 0 it returns after the frames there are now. Otherwise it uses Server-Sent Events, and resumes
        after the last frame when the connection drops. Raises: what `stream.tail` refuses with; `Unavailable` when
        the server stays away longer than the timeout.
        """
        if command.wait_ms == 0:
            async with aclosing(follow_by_polling(self, command)) as pages:
                async for page in pages:
                    yield page
            return
        command.check()
        loop = asyncio.get_running_loop()
        after = command.after
        trouble_since: float | None = None
        resends = 0
        while True:
            command = msgspec.structs.replace(command, after=after, wait_ms=limits.WAIT_MAX_MS)
            try:
                async with aclosing(self._events(command)) as pages:
                    async for page, is_last in pages:
                        trouble_since = None
                        if page is not None:
                            resends = 0
                            after = page.next_cursor or after
                            if page.frames or page.trimmed:
                                yield page
                        if is_last:
                            return
                pause_s = resend.backoff_s(resends, None)
            except Trouble as trouble:
                now = loop.time()
                trouble_since = now if trouble_since is None else trouble_since
                pause_s = resend.backoff_s(resends, trouble.retry_after_s)
                may = not self._transport.closed and (trouble.sent or self._transport.connected)
                late = now + pause_s >= trouble_since + self._timeout_s
                if late or not may or not resend.is_transient(trouble.error):
                    raise trouble.error from None  # it says what happened
                self._tell(trouble.error, trouble_since)
            resends += 1
            await asyncio.sleep(pause_s)

    async def _events(self, command: StreamTail) -> AsyncGenerator[tuple[FramePage | None, bool]]:
        """Yield what one connection sends: None when it is open, then pages, and whether that was the last."""
        sent = wire.encode_command(_TAIL, command)
        headers = {"Accept": "text/event-stream"}
        if command.after is not None:
            headers["Last-Event-ID"] = command.after
        request = Request(method="GET", path=sent.path, query=sent.query, headers=headers, long=True)
        async with self._transport.open_reply(
            request, self._attempt_timeout_s + limits.WAIT_MAX_MS / 1_000
        ) as response:
            if response.status == 204:  # whose cursor this is had been told the end
                yield None, True
                return
            if response.status != 200 or response.content_type != "text/event-stream":
                answer = await self._transport.answer_of(request, response)
                if answer.status != 200:
                    raise _as_trouble(self._error(answer, f"GET {sent.path}"), answer)
                page: FramePage = self._decode(answer, partial(wire.decode_reply, _TAIL))
                yield page, not page.frames and page.closed_at_ms is not None
                return
            self._is_known = True
            yield None, False
            parser = EventParser()
            while True:
                try:
                    async with within(SILENCE_MAX_S):
                        piece = await response.content.readany()
                except TimeoutError:
                    return
                if not piece:
                    return
                for event in parser.feed(piece):
                    if event.name == "error":
                        raise _as_trouble(error_of(event), None)
                    read = page_of(event)
                    if read is not None:
                        yield read


def _hedge_s(renewal: LeaseRenew) -> float:
    """Give a short lease as many tries as a usual one."""
    share = (renewal.lease_ttl_ms or limits.LEASE_TTL_DEFAULT_MS) / limits.LEASE_TTL_DEFAULT_MS
    return min(RENEWAL_HEDGE_S, max(RENEWAL_HEDGE_MIN_S, share * RENEWAL_HEDGE_S))


def _as_trouble(error: FlowFabricError, answer: Answer | None) -> FlowFabricError | Trouble:
    """Wrap an error that waiting may cure; any other is raised as it is."""
    if resend.is_transient(error):
        wait_ms = error.details.get("retry_after_ms")
        said_s = answer.retry_after_s if answer is not None else None
        wait_s = wait_ms / 1_000 if isinstance(wait_ms, int | float) else said_s
        return Trouble(error, sent=True, answered=True, retry_after_s=wait_s)
    return error
