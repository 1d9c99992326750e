"""The HTTP client against a real server, and against things that are none."""

from __future__ import annotations

import asyncio
import inspect
import json
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.client import older
from flowfabric.client.facade import Client
from flowfabric.client.http import HttpStores
from flowfabric.contract.backend import ACCEPTED
from flowfabric.contract.errors import (
    ExecutionNotFound,
    FlowFabricError,
    InvalidBody,
    InvalidInput,
    Misuse,
    OutcomeUnknown,
    PayloadTooLarge,
    Refused,
    Unauthorized,
    Unavailable,
)
from flowfabric.contract.execution import (
    ExecutionById,
    ExecutionCreate,
    ExecutionCreated,
    ExecutionCreateMany,
    ExecutionDescribe,
    ExecutionFail,
    ExecutionReadContext,
)
from flowfabric.contract.ids import ExecutionId, Kind, Lane
from flowfabric.contract.lane import LaneList, LaneSetState
from flowfabric.contract.operations import OPERATIONS, STORES
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import LaneState
from flowfabric.contract.step import StepDone, StepsStore
from flowfabric.contract.stream import StreamTail
from flowfabric.rules import fencing
from flowfabric.server import app as application
from flowfabric.server.run import listening
from flowfabric.server.settings import ServerSettings
from tests.backends.working import claim
from tests.client.conftest import Served
from tests.commands import UNKNOWN, command


@pytest.mark.parametrize("concept", STORES)
def test_every_store_is_there(concept: str) -> None:
    """The client has the store of each concept, with a coroutine for each operation and nothing else."""
    store = getattr(HttpStores("http://127.0.0.1:1"), concept)
    verbs = {operation.verb for operation in OPERATIONS.values() if operation.concept == concept}
    assert {name for name in dir(store) if not name.startswith("_")} == verbs
    for verb in verbs:
        method = getattr(store, verb)
        assert inspect.iscoroutinefunction(method)
        assert method.__doc__ and method.__doc__.startswith(OPERATIONS[f"{concept}.{verb}"].summary)


@pytest.mark.parametrize("name", OPERATIONS)
async def test_every_operation_is_answered(name: str, served: Served) -> None:
    """Each operation reaches its route: the answer is its reply or a refusal it declares."""
    operation = OPERATIONS[name]
    stores = HttpStores(served.url)
    method = getattr(getattr(stores, operation.concept), operation.verb)
    try:
        reply = await method(command(name))
    except FlowFabricError as error:
        assert isinstance(error, operation.refuses), error
    else:
        assert isinstance(reply, operation.replies)
    finally:
        await stores.close()


async def test_a_command_of_another_operation_is_refused(served: Served) -> None:
    """Giving an operation the wrong command is the caller's bug and named as such."""
    stores = HttpStores(served.url)
    with pytest.raises(Misuse, match="ExecutionDescribe"):
        await stores.execution.describe(ExecutionById(execution_id=UNKNOWN))  # pyright: ignore[reportArgumentType]
    await stores.close()


async def test_malformed_commands_do_not_travel(served: Served) -> None:
    """A malformed id is refused by the client exactly as by a store, without a request."""
    stores = HttpStores("http://127.0.0.1:1")
    with pytest.raises(InvalidInput):
        await stores.execution.describe(ExecutionDescribe(execution_id=ExecutionId("../../x")))
    large = Payload(b'"' + b"x" * (1024 * 1024 - 2) + b'"')
    reached = HttpStores(served.url)
    with pytest.raises(PayloadTooLarge):
        await reached.execution.create(ExecutionCreate(kind=Kind("k"), input=large))
    await reached.close()


@pytest.mark.parametrize(
    "payload",
    [
        Payload(b'{"b": 1,  "a": [1.0, 1e2, "\\u00fc"]}'),
        Payload(b"null"),
        Payload(bytes(range(256)), "application/octet-stream"),
        Payload(b"", "text/plain; charset=utf-8"),
        Payload(b'"' + b"x" * 700_000 + b'"'),
    ],
)
async def test_payloads_come_back_identical(served: Served, payload: Payload) -> None:
    """The bytes and the content type of an input are those that were sent."""
    stores = HttpStores(served.url)
    created = await stores.execution.create(ExecutionCreate(kind=Kind("k"), input=payload))
    read = await stores.execution.read_context(ExecutionReadContext(execution_id=created.execution_id))
    assert read.input == payload
    await stores.close()


async def test_capabilities_are_the_stores(served: Served) -> None:
    """The server answers with the capabilities of the store behind it."""
    stores = HttpStores(served.url)
    capabilities = await stores.capabilities()
    assert (capabilities.family, capabilities.partitions) == (
        (await served.backend.capabilities()).family,
        (await served.backend.capabilities()).partitions,
    )
    await stores.ping()
    await stores.close()


async def test_the_clock_is_the_stores() -> None:
    """What a client says of "in a second" is a second on the store's clock, whatever that of its server shows."""
    start_ms = 1_760_000_000_000
    backend = await backends.connect("sqlite:///:memory:", clock=ManualClock(start_ms=start_ms))
    async with listening(backend, ServerSettings.load({}, listen="127.0.0.1:0")) as (server, _):
        stores = HttpStores(server.url)
        assert 0 <= await stores.now_ms() - start_ms < 3_000
        await stores.close()
    await backend.close()


async def test_a_clock_that_jumps_is_noticed(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """When this machine's clock was set since the last answer, the server is asked for its store's again."""
    stores = HttpStores(served.url)
    await stores.ping()
    right = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: right() + 3_600_000_000_000)
    assert abs(await stores.now_ms() - await served.backend.now_ms()) < 3_000
    await stores.close()


async def test_one_client_serves_many_calls(served: Served) -> None:
    """Hundreds of calls at once share the client's connections and are all answered."""
    stores = HttpStores(served.url)
    client = Client(stores)
    runs = await asyncio.gather(*(client.submit("count", n=n) for n in range(300)))
    assert len({run.id for run in runs}) == 300
    await stores.close()


async def test_a_client_stays_on_its_loop(served: Served) -> None:
    """Using one client from two event loops is refused with what to do instead."""
    stores = HttpStores(served.url)
    await stores.ping()

    def elsewhere() -> None:
        with pytest.raises(Misuse, match="one client per loop"):
            asyncio.run(stores.ping())

    await asyncio.to_thread(elsewhere)
    await stores.close()


async def test_proxies_of_the_environment_are_ignored(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A proxy in the environment does not get the client's requests unless it was asked for."""
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.delenv("NO_PROXY", raising=False)
    monkeypatch.delenv("no_proxy", raising=False)
    stores = HttpStores(served.url)
    await stores.ping()
    await stores.close()
    asked = HttpStores(served.url, trust_environment=True)
    with pytest.raises(Unavailable):
        await asked.ping()
    await asked.close()


async def test_a_password_beside_a_token_is_named(
    guarded: Served, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A file of passwords that has one for the server is named as what is in the way of the token."""
    netrc = tmp_path / "netrc"
    netrc.write_text("default login me password secret\n")
    monkeypatch.setenv("NETRC", str(netrc))
    stores = HttpStores(guarded.url, token=guarded.token, trust_environment=True)
    with pytest.raises(Misuse, match="netrc"):
        await stores.lane.list(LaneList())
    monkeypatch.setenv("NETRC", str(tmp_path / "none"))
    await stores.lane.list(LaneList())
    await stores.close()


# Tokens -----------------------------------------------------------------------------------------------------------


async def test_a_token_is_asked_for(guarded: Served) -> None:
    """Without a token, and with a wrong one, the error says which and how to give it; the token is not in it."""
    bare, wrong = HttpStores(guarded.url), HttpStores(guarded.url, token="not-this-one")
    right = HttpStores(guarded.url, token=guarded.token)
    with pytest.raises(Unauthorized, match="FLOWFABRIC_TOKEN"):
        await bare.lane.list(LaneList())
    with pytest.raises(Unauthorized, match="does not accept") as caught:
        await wrong.lane.list(LaneList())
    assert "not-this-one" not in str(caught.value)
    await right.lane.list(LaneList())
    for stores in (bare, wrong, right):
        await stores.close()


async def test_who_is_kept_out_for_another_reason_is_told_it(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server without a token that is called by a strange name says so: no token would help."""
    monkeypatch.setenv("http_proxy", served.url)
    monkeypatch.delenv("no_proxy", raising=False)
    stores = HttpStores("http://flowfabric.example.org", trust_environment=True)
    with pytest.raises(Unauthorized, match="call it as"):
        await stores.lane.list(LaneList())
    await stores.close()


@pytest.mark.parametrize("token", ["", "a\nb", "ä"])
def test_odd_tokens_are_refused(token: str) -> None:
    """A token that could not be sent as a header is refused before anything is sent.

    Acceptance: odd-tokens-are-refused
    """
    with pytest.raises(Misuse, match="printable ASCII"):
        HttpStores("http://127.0.0.1:1", token=token)


SOMEBODYS = ExecutionId("{fp:1}:00000000-0000-4000-8000-000000000000")


# Things that are no FlowFabric server -----------------------------------------------------------------------------


@asynccontextmanager
async def answering(*answers: bytes) -> AsyncGenerator[str]:
    """Run a server that gives these answers, whatever it is asked, one a connection; the last again and again."""
    left = list(answers)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(left.pop(0) if len(left) > 1 else left[0])
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


def answer(status: str, body: bytes, *headers: str, kind: str = "application/json") -> bytes:
    """Write an HTTP answer."""
    lines = [
        f"HTTP/1.1 {status}",
        f"content-type: {kind}",
        f"content-length: {len(body)}",
        "connection: close",
    ]
    return "\r\n".join([*lines, *headers, "", ""]).encode() + body


@pytest.mark.parametrize(
    ("reply", "kind", "text"),
    [
        (answer("302 Found", b"", "location: http://127.0.0.1:1/"), Misuse, "redirects"),
        (answer("404 Not Found", b"<h1>nginx</h1>", kind="text/html"), Misuse, "status 404"),
        (answer("502 Bad Gateway", b"<h1>bad</h1>", kind="text/html"), OutcomeUnknown, "status 502"),
        (answer("503 Busy", b"<h1>busy</h1>", kind="text/html"), OutcomeUnknown, "status 503"),
        (answer("200 OK", b"<h1>welcome</h1>", kind="text/html"), Misuse, "cannot be understood"),
        (answer("200 OK", b'{"lane": 7}'), Misuse, "cannot be understood"),
        (answer("200 OK", b" " * 2_000), Misuse, "larger than 1000 bytes"),
        (b"220 smtp.example.org ready\r\n", Unavailable, "not answered"),
    ],
)
async def test_odd_answers_are_named(reply: bytes, kind: type[FlowFabricError], text: str) -> None:
    """An answer that no FlowFabric server gives is an error that says what came instead."""
    async with answering(reply) as url:
        stores = HttpStores(url, timeout_s=0.5, reply_bytes_max=1_000)
        try:
            with pytest.raises(kind, match=text):
                await stores.lane.set_state(LaneSetState(lane=Lane("l"), state=LaneState.PAUSED))
        finally:
            await stores.close()


async def test_learning_how_to_ask_takes_no_time_of_its_own() -> None:
    """The first create asks for the capabilities before, within the one deadline that it has."""
    loop = asyncio.get_running_loop()
    busy = b'{"error":{"code":"unavailable","message":"later","retryable":true,"details":{"retry_after_ms":1400}}}'
    able = b'{"family":"sqlite","version":"3","flowfabric":"1","durability":"fsync","several_nodes":false,"push":false,'
    able += b'"partitions":{}}'
    answers = (
        answer("503 Service Unavailable", busy),
        answer("200 OK", able),
        answer("503 Service Unavailable", busy),
    )
    async with answering(*answers) as url:
        stores = HttpStores(url, timeout_s=2)
        begun = loop.time()
        with pytest.raises(Unavailable, match="later"):
            await stores.execution.create(ExecutionCreate(kind=Kind("k")))
        assert loop.time() - begun < 2
        await stores.close()


async def test_silence_does_not_hide_what_was_said() -> None:
    """A server that said why it cannot answer, and then says nothing, is quoted."""
    body = b'{"error":{"code":"unavailable","message":"the store is away","retryable":true,"details":{}}}'
    async with answering(answer("503 Service Unavailable", body), b"") as url:
        stores = HttpStores(url, timeout_s=0.5)
        with pytest.raises(Unavailable, match="the store is away"):
            await stores.lane.list(LaneList())
        await stores.close()


async def test_a_busy_server_does_not_end_following() -> None:
    """A stream that ends because the server is busy is opened again; any other refusal is the follower's."""
    event = b'event: error\ndata: {"code":"%b","message":"why"}\n\n'
    answers = [
        answer("200 OK", text, kind="text/event-stream")
        for text in (
            event % b"resource_exhausted",
            b"event: trimmed\ndata: {}\n\n",
            event % b"execution_not_found",
        )
    ]
    async with answering(*answers) as url:
        stores = HttpStores(url)
        pages = stores.follow(StreamTail(execution_id=SOMEBODYS, wait_ms=1))
        assert (await anext(pages)).trimmed
        with pytest.raises(ExecutionNotFound, match="why"):
            await anext(pages)
        await stores.close()


async def test_troubles_of_a_quiet_stream_do_not_add_up() -> None:
    """A stream that was opened again had its trouble, however long it then says nothing."""
    away = b'{"error":{"code":"unavailable","message":"later","retryable":true,"details":{"retry_after_ms":350}}}'
    trouble = answer("503 Service Unavailable", away)
    quiet = answer("200 OK", b": waiting\n\n", kind="text/event-stream")
    over = answer("200 OK", b"event: closed\ndata: {}\n\n", kind="text/event-stream")
    async with answering(trouble, quiet, trouble, over) as url:
        stores = HttpStores(url, timeout_s=0.5)
        assert [page async for page in stores.follow(StreamTail(execution_id=SOMEBODYS, wait_ms=1))] == []
        await stores.close()


async def test_unknown_fields_and_codes_are_taken() -> None:
    """Replies of newer servers may have more fields, and refuse with codes this client does not know."""
    body = b'{"lane":"l","state":"paused","previous":"active","since":{"newer":true}}'
    async with answering(answer("200 OK", body)) as url:
        stores = HttpStores(url)
        reply = await stores.lane.set_state(LaneSetState(lane=Lane("l"), state=LaneState.PAUSED))
        assert reply.previous is LaneState.ACTIVE
        await stores.close()
    body = b'{"error":{"code":"moon_phase","message":"not tonight","retryable":false,"details":{}}}'
    async with answering(answer("409 Conflict", body)) as url:
        stores = HttpStores(url)
        with pytest.raises(FlowFabricError, match="not tonight"):
            await stores.lane.list(LaneList())
        await stores.close()


async def test_an_earlier_server_gets_no_fields_that_it_refuses(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What a server can do without is left out until it says that it takes it."""
    monkeypatch.setattr(older, "LEARN_AGAIN_S", 0.0)
    stores = HttpStores(served.url)
    for accepted in ((), ACCEPTED):
        monkeypatch.setattr(application, "ACCEPTED", accepted)
        await stores.execution.create(ExecutionCreate(kind=Kind("k")))
        lease = (await claim(stores))[0]
        failed = ExecutionFail(execution_id=lease.execution_id, fence=lease.fence, traceback="in unit 1")
        await stores.execution.fail(failed)
        found = await stores.execution.describe(ExecutionDescribe(execution_id=lease.execution_id))
        assert found.failure is not None
        assert found.failure.traceback == ("in unit 1" if accepted else "")
        each = ExecutionCreate(kind=Kind("k"), lane=Lane("turns"), fairness_key="a")
        created = await stores.execution.create_many(ExecutionCreateMany(executions=(each,)))
        assert isinstance(created.results[0], ExecutionCreated)
        about = ExecutionDescribe(execution_id=created.results[0].execution_id)
        found = await stores.execution.describe(about)
        assert found.fairness_key == ("a" if accepted else None)
    await stores.close()


async def test_earlier_and_later_servers_share_an_address(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A refused field is left out at once. The write then lacks its number, and does not count as lost."""
    monkeypatch.setattr(older, "LEARN_AGAIN_S", 0.0)
    stores, guard = HttpStores(served.url), fencing.guard

    def as_earlier(loaded, fence):
        refusal = InvalidBody("unknown field fence.write", field="fence.write")
        return fencing.refuse(refusal) if fence.write else guard(loaded, fence)

    await stores.execution.create(ExecutionCreate(kind=Kind("k")))
    lease = (await claim(stores))[0]
    for number, (server, after) in enumerate([(guard, ""), (as_earlier, "1-1"), (guard, "1-2")], 1):
        monkeypatch.setattr(fencing, "guard", server)
        fence, steps = replace(lease.fence, write=number, after=after), (StepDone(name=str(number)),)
        stored = await stores.step.store(
            StepsStore(execution_id=lease.execution_id, fence=fence, steps=steps)
        )
        assert stored.steps == number
    await stores.close()


@pytest.mark.parametrize(
    ("status", "code", "message", "said"),
    [
        ("404 Not Found", "route_not_found", "No such route.", "of an earlier version, or this is not"),
        ("400 Bad Request", "invalid_input", "unknown field moon", "moon: .* is of an earlier version"),
    ],
)
async def test_what_an_earlier_server_does_not_know_is_told(
    status: str, code: str, message: str, said: str
) -> None:
    """A server that refuses what this version knows is of an earlier one, and the error says so."""
    error = {"code": code, "message": message, "retryable": False, "details": {}}
    async with answering(answer(status, json.dumps({"error": error}).encode())) as url:
        stores = HttpStores(url)
        with pytest.raises(Refused, match=said) as refused:
            await stores.lane.list(LaneList())
        assert refused.value.code == code
        await stores.close()
