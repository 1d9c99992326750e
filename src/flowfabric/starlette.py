"""FlowFabric in web applications of Starlette, and so of FastAPI: the client, the output of runs, and refusals."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, Final

import msgspec
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.requests import HTTPConnection, Request
from starlette.responses import Response, StreamingResponse
from starlette.status import WS_1008_POLICY_VIOLATION, WS_1011_INTERNAL_ERROR
from starlette.types import Receive, Scope, Send
from starlette.websockets import WebSocket, WebSocketState

from flowfabric.client.connecting import connect
from flowfabric.client.endpoint import is_server_url
from flowfabric.client.facade import Client
from flowfabric.client.run import Run, RunFrame
from flowfabric.contract import wire
from flowfabric.contract.errors import FlowFabricError, Misuse
from flowfabric.contract.payloads import JSON_CONTENT_TYPE
from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.contract.stream import ATTEMPT_STARTED, split_again, step_and_try
from flowfabric.engine.supervisor import Engine
from flowfabric.worker import App, Worker

URL_VARIABLE: Final = "FLOWFABRIC_URL"
LOOK_EVERY_S: Final = 1.0
HEARTBEAT_S: Final = 15.0
"""So often something is sent, so that proxies keep a quiet connection."""
END: Final = "end"
"""The event after the last frame, and its id."""
OWN_EVENTS: Final = frozenset({"event", "message", "open", "error", END})
"""Types of frames that are plain messages: the default, and what has a meaning to an `EventSource`."""
_OF_ROUTER: Final = "flowfabric_client"
_SERVER_ERROR: Final = 500


def lifespan(
    tasks: App | None = None, *, store: str | None = None
) -> Callable[[Starlette], AbstractAsyncContextManager[None]]:
    """Have a client while the application runs: `Starlette(lifespan=lifespan(tasks, store="sqlite:///shop.db"))`.

    Where FLOWFABRIC_URL is set it talks to that server, and workers of their own run the tasks. Elsewhere the
    application opens the store and runs the tasks as well.

    Raises: `Misuse` when a store is given as a server's address.
    """
    if store is not None and is_server_url(store):
        raise Misuse(f"a store is a file or database; set {URL_VARIABLE} to the address of a server")

    @asynccontextmanager
    async def life(application: Starlette) -> AsyncGenerator[None]:
        async with AsyncExitStack() as stack:
            if store is None or os.environ.get(URL_VARIABLE):
                client = await stack.enter_async_context(connect())
            else:
                client = await stack.enter_async_context(connect(store, engine=Engine))
                if tasks is not None:
                    await stack.enter_async_context(Worker(client.stores, tasks))
            application.state.flowfabric = client
            vars(application.router)[_OF_ROUTER] = client
            yield

    return life


def client_of(connection: HTTPConnection) -> Client:
    """Return the client, for the endpoint of a request or websocket, also of a mounted application.

    Raises: `Misuse` without `lifespan`.
    """
    client = getattr(connection.app.state, "flowfabric", None)
    if client is None:  # the lifespan is the outermost application's, and so is the router in the scope
        client = getattr(connection.scope.get("router"), _OF_ROUTER, None)
    if client is None:
        raise Misuse(
            "there is no client: make the application with lifespan=flowfabric.starlette.lifespan(); that of a "
            "mounted one is not run"
        )
    return client


async def answer_error(request: HTTPConnection, error: Exception) -> Response:
    """Answer a refusal as the server does: `Starlette(exception_handlers={FlowFabricError: answer_error})`.

    A websocket that is open is closed, with the code of the refusal as the reason.
    """
    if not isinstance(error, FlowFabricError):
        raise error
    if isinstance(request, WebSocket) and request.application_state is WebSocketState.CONNECTED:
        return _Closing(error)
    return Response(wire.encode_error(error), error.http_status, media_type=JSON_CONTENT_TYPE)


class _Closing(Response):
    """Closes a websocket, which has no other answer once it is open."""

    def __init__(self, error: FlowFabricError) -> None:
        super().__init__()
        self._code: int = (
            WS_1011_INTERNAL_ERROR if error.http_status >= _SERVER_ERROR else WS_1008_POLICY_VIOLATION
        )
        self._reason: str = error.code

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "websocket.close", "code": self._code, "reason": self._reason})


def run_events(run: Run[Any], *, called: bool = False) -> Response:
    """Answer with what a run streams, as it comes, for the `EventSource` of a browser.

    A browser that has lost the connection comes back by itself, and misses nothing. An event `attempt_started` says
    that the text is written again, after a failure, a crash or a rerun: the page keeps only the frames in its data,
    those of finished steps. The last event is `end`, with the run's state.

    With `called` comes what the tasks write that it has called, as well. The data of each event is then an object: its
    `task` names who has written it, as in `order / fetch[3]`, and is empty for the run itself; `value` has the rest.
    """
    return _Events(run, is_whole=called)


class _Events(Response):
    def __init__(self, run: Run[Any], *, is_whole: bool) -> None:
        super().__init__()
        self._run: Run[Any] = run
        self._is_whole: bool = is_whole
        self._started: dict[str, RunFrame] = {}
        """By run, the marker of a further attempt that has written nothing yet."""
        self._unannounced: dict[str, RunFrame] = {}
        """The markers among them that no event's id has passed yet."""
        self._tries: dict[tuple[str, str], tuple[int, int]] = {}
        """The latest try that has written and how often it has begun again, by run and step."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        answer = await self._answer(scope)
        own = {b"content-length", *(name for name, _ in answer.raw_headers)}
        answer.raw_headers += [header for header in self.raw_headers if header[0] not in own]
        answer.background = self.background
        await answer(scope, receive, send)

    async def _answer(self, scope: Scope) -> Response:
        after = Headers(scope=scope).get("last-event-id")
        if after == END:  # that ends an EventSource, which would come back for ever
            return Response(status_code=204)
        try:
            await self._run.state()
        except FlowFabricError as error:
            return await answer_error(Request(scope), error)
        else:
            headers = {"cache-control": "no-store", "x-accel-buffering": "no"}
            return StreamingResponse(self._events(after), media_type="text/event-stream", headers=headers)

    async def _events(self, after: str | None) -> AsyncGenerator[bytes]:
        frames = self._run.stream(start=after, markers=True, called=self._is_whole)
        waiting = asyncio.ensure_future(anext(frames, None))
        try:
            silent_s = 0.0
            while not _is_stopping():
                await asyncio.wait({waiting}, timeout=LOOK_EVERY_S)
                if waiting.done():
                    try:
                        frame = waiting.result()
                        written_again = await self._again(frame)
                    except FlowFabricError:  # the browser comes back, and is told then what is wrong
                        return
                    for again in written_again:
                        yield again
                    if frame is None:
                        # After a rerun there is no end: the browser comes back for more.
                        if (state := await self._run.state()) in TERMINAL_STATES:
                            yield _event(END, msgspec.json.encode(state.value), END)
                        return
                    if frame.frame_type != ATTEMPT_STARTED:
                        yield _event(
                            frame.frame_type, self._with_task_name(frame, _data(frame)), frame.cursor
                        )
                    waiting, silent_s = asyncio.ensure_future(anext(frames, None)), 0.0
                elif (silent_s := silent_s + LOOK_EVERY_S) >= HEARTBEAT_S:
                    yield b": waiting\n\n"
                    silent_s = 0.0
        finally:
            # Once the browser has left, Starlette cancels every await of this task.
            await asyncio.shield(_close(frames, waiting))

    def _with_task_name(self, frame: RunFrame, data: bytes) -> bytes:
        """Say who has written something, where that may be several."""
        return b'{"task":%s,"value":%s}' % (msgspec.json.encode(frame.task), data) if self._is_whole else data

    async def _again(self, frame: RunFrame | None) -> list[bytes]:
        """Return events with the frames that still count, if what comes now is written again.

        They have no id: a browser that loses the connection here comes back for it.
        """
        if frame is None:
            before, self._started = list(self._started.values()), {}
        else:
            started = self._started.pop(frame.execution_id, None)
            self._unannounced.pop(frame.execution_id, None)
            if frame.frame_type == ATTEMPT_STARTED:
                if frame.attempt_index > 0:
                    self._started[frame.execution_id] = self._unannounced[frame.execution_id] = frame
                return []
            before = [frame] if self._is_retried(frame) or started is not None else []
            # A browser that comes back with this frame's id does not get the markers of other runs again.
            before, self._unannounced = [*self._unannounced.values(), *before], {}
        return [await self._restart_event(each) for each in before]

    async def _restart_event(self, before: RunFrame) -> bytes:
        kept = [
            b'{"type":%s,"value":%s}' % (msgspec.json.encode(each.frame_type), _data(each))
            for each in await self._run.kept_frames(before)
        ]
        data = self._with_task_name(before, b"[%s]" % b",".join(kept))
        return b"event: %s\ndata: %s\n\n" % (ATTEMPT_STARTED.encode(), data)

    def _is_retried(self, frame: RunFrame) -> bool:
        """Say whether this is the first frame of a further try of a step, or of one that has begun again."""
        found = step_and_try(frame.correlation_id)
        if found is None:
            return False
        step, latest = (frame.execution_id, found[0]), (found[1], split_again(frame.correlation_id)[1])
        former = self._tries.get(step, (1, 0))
        self._tries[step] = latest
        return latest > former


async def _close(frames: AsyncGenerator[RunFrame], reading: asyncio.Future[Any]) -> None:
    reading.cancel()
    await asyncio.gather(reading, return_exceptions=True)
    await frames.aclose()


def _event(name: str, data: bytes, cursor: str) -> bytes:
    named = b"" if name in OWN_EVENTS and cursor != END else b"event: %s\n" % name.encode()
    return b"id: %s\n%sdata: %s\n\n" % (cursor.encode(), named, data)


def _data(frame: RunFrame) -> bytes:
    """Write a frame as JSON, which has no line feed; bytes that are no text become base64."""
    value = frame.value
    if isinstance(value, bytes) and frame.payload.content_type.startswith("text/"):
        value = value.decode("utf-8", "replace")
    return msgspec.json.encode(value)


def _is_stopping() -> bool:
    """Say whether uvicorn is about to end: it would wait for every browser that still listens."""
    server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    return getattr(server, "should_exit", False) is True
