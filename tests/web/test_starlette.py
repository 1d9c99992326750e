"""What endpoints of web applications find, and what a page reads of a run that is tried again."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from fastapi import BackgroundTasks, FastAPI, Response, WebSocket
from starlette.testclient import TestClient

from flowfabric import App, Context, FlowFabricError, connect
from flowfabric.fastapi import FlowFabric, answer_error, lifespan, run_events
from flowfabric.testing import embedded
from flowfabric.worker import Worker

tasks = App("shop")


@tasks.task(retries=1, backoff="1ms")
async def write(ctx: Context) -> str:
    async def search() -> None:
        await ctx.stream("found:")

    async def answer() -> None:
        await ctx.stream("trees")
        if answered.append(1) or len(answered) == 1:
            raise ConnectionError("the model is away")
        await ctx.stream("are green", type="ending")

    answered: list[int] = unanswered.setdefault(ctx.execution_id, [])
    await ctx.step("search", search)
    await ctx.stream("I think")
    await ctx.using(retries=1, backoff="1ms").step("answer", answer)
    if ctx.attempt == 0:
        raise ConnectionError("the printer is away")
    await ctx.stream("!")
    return "done"


unanswered: dict[str, list[int]] = {}


@tasks.task
async def edit(ctx: Context) -> str:
    await ctx.stream("the text:")
    return await ctx.call(write)


@tasks.task(retries=1, backoff="1ms")
async def draft(ctx: Context, name: str) -> None:
    """Two of them begin their second attempts before either writes again."""
    if ctx.attempt:
        await both.wait()
    await ctx.stream(f"{name} {ctx.attempt}")
    if not ctx.attempt:
        raise ConnectionError("the model is away")


both = asyncio.Barrier(2)


@tasks.task
async def drafts(ctx: Context) -> str:
    await ctx.map(draft, ["a", "b"])
    return "done"


@tasks.task
async def research(ctx: Context) -> str:
    async def answer() -> None:
        await ctx.stream("trees")
        if answered.append(1) or len(answered) < 3:
            raise ConnectionError("the model is away")

    answered: list[int] = unanswered.setdefault(ctx.execution_id, [])
    await ctx.stream("I think")
    await ctx.using(retries=2, backoff="1ms").step("agent", ctx.step, "answer", answer)
    return "done"


def application(**options: Any) -> FastAPI:
    """Make an application whose endpoints take the client."""
    made = FastAPI(exception_handlers={FlowFabricError: answer_error}, **options)

    @made.post("/texts")
    async def begin(ff: FlowFabric, task: str = "write") -> str:
        run: Any = await ff.submit(task)
        return await run.result(timeout="30s") and run.id

    @made.post("/texts/{run_id}/again")
    async def rerun(run_id: str, ff: FlowFabric) -> str:
        await ff.run(run_id).rerun()
        return await ff.run(run_id).result(timeout="30s")

    @made.get("/texts/{run_id}")
    async def watch(run_id: str, ff: FlowFabric, called: bool = False) -> Response:
        return run_events(ff.run(run_id), called=called)

    @made.websocket("/states/{run_id}")
    async def states(socket: WebSocket, run_id: str, ff: FlowFabric) -> None:
        await socket.accept()
        await socket.send_text(await ff.run(run_id).state())
        await socket.close()

    return made


@pytest.fixture(scope="module")
def client() -> Iterator[TestClient]:
    """Serve an application, and one that is mounted in it."""
    outer = application(lifespan=lifespan(tasks, store="sqlite:///:memory:"))
    outer.mount("/v1", application())
    with TestClient(outer) as found:
        yield found


def events(client: TestClient, run_id: str, **options: bool) -> Iterator[tuple[str | None, Any]]:
    """Yield the types and data of events."""
    for event in client.get(f"/texts/{run_id}", params=options).text.strip().split("\n\n"):
        fields = dict(line.partition(": ")[::2] for line in event.splitlines())
        yield fields.get("event"), msgspec.json.decode(fields["data"])


def page(client: TestClient, run_id: str) -> list[str]:
    """Return what a page shows that begins anew when it is told so."""
    shown: list[str] = []
    for event, data in events(client, run_id):
        if event == "attempt_started":
            shown = [each["value"] for each in data]
        elif event != "end":
            shown.append(data)
    return shown


@pytest.mark.parametrize("at", ["", "/v1"])
def test_endpoints_find_the_client(client: TestClient, at: str) -> None:
    """Also those of a mounted application, and websockets, which are closed with the code of a refusal."""
    run_id = client.post(f"{at}/texts").json()
    with client.websocket_connect(f"{at}/states/{run_id}") as socket:
        assert socket.receive_text() == "completed"
    with client.websocket_connect(f"{at}/states/nonsense") as socket:
        assert socket.receive() == {"type": "websocket.close", "code": 1008, "reason": "invalid_input"}


def test_a_page_shows_the_text_once(client: TestClient) -> None:
    """A step is tried again, then the task, then the run: what finished steps wrote stays, and comes first."""
    run_id = client.post("/texts").json()
    assert page(client, run_id) == ["found:", "trees", "are green", "I think", "!"]
    assert client.post(f"/texts/{run_id}/again").json() == "done"
    assert page(client, run_id) == ["found:", "I think", "trees", "are green", "!"]


def test_a_page_shows_a_step_that_begins_again_once(client: TestClient) -> None:
    run_id = client.post("/texts", params={"task": "research"}).json()
    assert page(client, run_id) == ["I think", "trees"]


def test_a_page_of_all_that_a_run_has_called(client: TestClient) -> None:
    """Each event says who has written it, and each text begins anew by itself."""
    run_id = client.post("/texts", params={"task": "edit"}).json()
    shown: dict[str, list[str]] = {}
    for event, data in events(client, run_id, called=True):
        if event == "attempt_started":
            shown[data["task"]] = [each["value"] for each in data["value"]]
        elif event != "end":
            shown.setdefault(data["task"], []).append(data["value"])
    assert shown == {"": ["the text:"], "write": ["found:", "trees", "are green", "I think", "!"]}


def test_a_page_that_loses_its_connection_after_each_frame(client: TestClient) -> None:
    """The id of one run's frame must not pass over the new attempt of another."""
    run_id = client.post("/texts", params={"task": "drafts"}).json()
    shown, headers = {}, {}
    while text := client.get(f"/texts/{run_id}", params={"called": True}, headers=headers).text:
        for event in text.split("\n\n"):
            fields = dict(line.partition(": ")[::2] for line in event.splitlines())
            data = msgspec.json.decode(fields["data"])
            if "id" not in fields:
                shown[data["task"]] = [each["value"] for each in data["value"]]
                continue
            if fields["id"] != "end":
                shown.setdefault(data["task"], []).append(data["value"])
            headers = {"last-event-id": fields["id"]}
            break
    assert shown == {"draft[0]": ["a 1"], "draft[1]": ["b 1"]}


def test_events_keep_cookies_and_background_tasks(tmp_path) -> None:
    """An endpoint may treat them as any other response."""
    made, done = application(lifespan=lifespan(tasks, store=f"sqlite:///{tmp_path}/shop.db")), []

    @made.get("/own")
    async def own(ff: FlowFabric, background: BackgroundTasks) -> Response:
        background.add_task(done.append, "after")
        response = run_events(await ff.submit(write))
        response.set_cookie("seen", "yes")
        return response

    with TestClient(made) as client:
        response = client.get("/own")
    assert "event: end" in response.text and "content-length" not in response.headers
    assert (response.cookies["seen"], done) == ("yes", ["after"])


@pytest.mark.parametrize("called", [False, True])
async def test_a_browser_that_leaves_is_no_error(called) -> None:
    async def receive():
        for _ in range(rounds):
            await asyncio.sleep(0)
        return {"type": "http.disconnect"}

    async with connect("sqlite:///:memory:") as ff:
        run = await ff.submit(write)
        for rounds in range(0, 60, 3):  # noqa: B007 -- `receive` reads it
            sent = asyncio.Queue()
            await run_events(run, called=called)({"type": "http", "headers": []}, receive, sent.put)
        assert sent.get_nowait()["status"] == 200


@tasks.task
async def greet(ctx: Context) -> None:
    await ctx.stream("hello")


async def test_a_run_that_is_rerun_at_its_end_has_not_ended(monkeypatch) -> None:
    """After `end` a browser never comes back."""

    async def read(after: bytes | None) -> list[bytes]:
        sent, headers = asyncio.Queue(), [(b"last-event-id", after)] if after else []
        await run_events(run)({"type": "http", "headers": headers}, asyncio.Event().wait, sent.put)
        return b"".join(sent.get_nowait().get("body", b"") for _ in range(sent.qsize())).splitlines()

    async def rerun_after(command):
        page = await tail(command)
        if not page.frames and page.closed_at_ms is not None:
            monkeypatch.undo()
            await run.rerun()
        return page

    async with embedded() as ff:
        async with Worker(ff.backend, tasks):
            run = await ff.client.submit(greet)
            await run.result()
        tail = ff.client.stores.stream.tail
        monkeypatch.setattr(ff.client.stores.stream, "tail", rerun_after)
        first = await read(None)
        assert first[1:] == [b'data: "hello"', b""]
        async with Worker(ff.backend, tasks):
            again = await read(first[0].removeprefix(b"id: "))
        assert [line[6:] for line in again if b"data" in line] == [b"[]", b'"hello"', b'"completed"']
