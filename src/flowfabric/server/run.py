"""Running a server: open the store, start the engine, listen, and stop in order.

While the store is away the server waits for it, and says so.

The order of stopping: not ready, and after SIGTERM some seconds for load balancers to notice; long waits end and no
connection is taken any more; requests in flight finish (15 s); the engine stops (15 s); the store is closed.
"""

from __future__ import annotations

import asyncio
import errno
import signal
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple

import uvicorn

from flowfabric import garbage, open_files
from flowfabric.backends import connect
from flowfabric.backends.away import when_there
from flowfabric.contract.backend import Backend
from flowfabric.contract.errors import FlowFabricError, Misuse
from flowfabric.contract.ids import Lane
from flowfabric.contract.lane import LaneList, LaneSetState
from flowfabric.contract.paging import pages
from flowfabric.contract.states import Durability, LaneState
from flowfabric.deadlines import within
from flowfabric.engine.supervisor import Engine, Supervisor
from flowfabric.server.answers import answer_while_away
from flowfabric.server.app import Application, MetricsApplication, create_app
from flowfabric.server.connections import Connections, Deadlines
from flowfabric.server.notices import Notices
from flowfabric.server.protocol import protocol_for
from flowfabric.server.settings import ServerSettings
from flowfabric.server.waiting import Load
from flowfabric.signals import install_signals
from flowfabric.telemetry import log, metrics
from flowfabric.telemetry.exporting import export_traces

_LOG: Final = log.get_logger("flowfabric.server")

GRACE_S: Final = 15.0
TAKING_TURNS: Final = 8
"""Turns of the event loop after which a connection that it has taken is known."""
LOOKING_EVERY_S: Final = 0.01
GIVING_UP_S: Final = 1.0
BACKLOG: Final = 2_048
METRICS_CONNECTIONS: Final = 64
DATE_EVERY_S: Final = 1.0
OPENING_S: Final = 1.0
"""How long opening the store may take before requests are answered without it."""
_LEVELS: Final = (Durability.MEMORY, Durability.FSYNC, Durability.REPLICATED)


class _Server(uvicorn.Server):
    """uvicorn, with an end of its own: nothing that was sent in time is left without an answer.

    A signal only asks it to stop; it does not end the process, so that the engine and the store are closed too.
    """

    def __init__(
        self,
        config: uvicorn.Config,
        application: Application | None,
        *,
        signals: bool = False,
        delay_s: float = 0,
    ) -> None:
        super().__init__(config)
        self._application = application
        self._signals = signals
        self._delay_s = delay_s
        self._stopping = asyncio.Event()
        self._accepting: Final[set[asyncio.Future[Any]]] = set()

    @contextmanager
    def capture_signals(self) -> Generator[None]:
        if not self._signals:
            yield
            return
        restore = install_signals(self._on_terminate, once_within_s=0)
        loop = asyncio.get_running_loop()
        # Where the platform or the thread does not allow it, `install_signals` did nothing either.
        with suppress(NotImplementedError, RuntimeError, ValueError):
            loop.add_signal_handler(signal.SIGINT, self._on_interrupt)
        application = self._application
        reloads = application is not None and application.reads_again
        if application is not None and reloads:
            with suppress(NotImplementedError, RuntimeError, ValueError):
                loop.add_signal_handler(signal.SIGHUP, application.read_again)
        try:
            yield
        finally:
            if reloads:
                loop.remove_signal_handler(signal.SIGHUP)
            restore()

    def _on_terminate(self) -> None:
        application = self._application
        if self._delay_s == 0 or application is None or application.load.is_leaving:
            self._on_interrupt()
            return
        application.leave()
        _LOG.info("leaving", accepts_for_s=self._delay_s)
        asyncio.get_running_loop().call_later(self._delay_s, self.stop)

    def _on_interrupt(self) -> None:
        """Stop at once, after Ctrl-C or a second signal."""
        self.force_exit = self.should_exit
        self.stop()

    def stop(self) -> None:
        """Have it end in order."""
        self.should_exit = True
        self._stopping.set()

    async def main_loop(self) -> None:
        """Keep the date of answers right until the stop; uvicorn itself looks ten times a second."""
        while not await self.on_tick(0):
            with suppress(TimeoutError):
                async with within(DATE_EVERY_S):
                    await self._stopping.wait()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Take no more connections, and close the open ones after their requests, within the grace."""
        if self._application is not None:
            self._application.drain()
        await self._stop_listening(sockets or [])
        state, loop = self.server_state, asyncio.get_running_loop()
        for connection in list(state.connections):
            connection.shutdown()
        until = loop.time() + GRACE_S
        while (state.connections or state.tasks) and not self.force_exit and loop.time() < until:  # noqa: ASYNC110 - uvicorn has no event for it
            await asyncio.sleep(LOOKING_EVERY_S)
        late = list(state.tasks)
        for task in late:
            task.cancel()
        if late:  # their clients get an answer
            await asyncio.wait(late, timeout=GIVING_UP_S)
        for connection in list(state.connections):
            connection.transport.abort()

    async def _stop_listening(self, sockets: list[socket.socket]) -> None:
        """Close the listening sockets once their queues are empty: the system would reset queued connections."""
        loop = asyncio.get_running_loop()
        for listening_socket in sockets:
            with suppress(NotImplementedError):  # Windows
                loop.remove_reader(listening_socket)
        for _ in range(TAKING_TURNS):
            await asyncio.sleep(0)
        for listening_socket in sockets:
            self.accept_queued(listening_socket)
        for server in self.servers:
            server.close()
        for listening_socket in sockets:
            listening_socket.close()
        await asyncio.gather(*self._accepting)

    def accept_queued(self, listening_socket: socket.socket) -> None:
        """Take all connections that wait. uvloop takes one in each round, so a busy server would starve new clients."""
        if queued := [*_accept_all(listening_socket)]:
            adopt = partial(asyncio.get_running_loop().connect_accepted_socket, self._protocol)
            # Some clients may have gone.
            accepting = asyncio.gather(*map(adopt, queued), return_exceptions=True)
            self._accepting.add(accepting)
            accepting.add_done_callback(self._accepting.discard)

    def _protocol(self) -> asyncio.Protocol:
        kind: Any = self.config.http_protocol_class
        return kind(config=self.config, server_state=self.server_state, app_state=self.lifespan.state)


def _accept_all(listening_socket: socket.socket) -> Generator[socket.socket]:
    """Yield the connections that wait to be taken."""
    with suppress(OSError):  # there are no more
        for _ in range(BACKLOG):
            accepted, _ = listening_socket.accept()
            accepted.setblocking(False)
            yield accepted


def _bind(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    # asyncio turns Nagle's algorithm off only on sockets that name their protocol; with it answers come 40 ms late.
    listening = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listening.bind((host, port))
    except OSError as error:
        listening.close()
        taken = "another server may be running there: " if error.errno == errno.EADDRINUSE else ""
        raise Misuse(
            f"cannot listen on {host}:{port}: {error.strerror or error}; {taken}choose another address with --listen"
        ) from error
    listening.listen(BACKLOG)
    listening.setblocking(False)
    return listening


def _config(app: Any, protocol: Any) -> uvicorn.Config:
    return uvicorn.Config(
        app,
        http=protocol,
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        server_header=False,
        proxy_headers=False,
        backlog=BACKLOG,
    )


async def check_durability(backend: Backend, required: Durability | None) -> None:
    """Refuse a store that promises less than `FF_REQUIRE_DURABILITY` asks.

    Raises: `Misuse`.
    """
    if required is None:
        return
    level = (await backend.capabilities()).durability
    if _LEVELS.index(level) < _LEVELS.index(required):
        raise Misuse(f"FF_REQUIRE_DURABILITY asks for {required.value}, the store promises {level.value}")


async def seed_lanes(backend: Backend, lanes: tuple[str, ...]) -> None:
    """Create the configured queues that do not exist yet; existing ones keep their state."""
    if not lanes:
        return
    known = {info.lane async for page in pages(backend.lane.list, LaneList()) for info in page.lanes}
    for lane in lanes:
        if lane not in known:
            await backend.lane.set_state(LaneSetState(lane=Lane(lane), state=LaneState.ACTIVE))


class RunningServer(NamedTuple):
    """A server that runs in this process."""

    application: Application
    url: str


@asynccontextmanager
async def listening(
    backend: Backend,
    settings: ServerSettings,
    *,
    signals: bool = False,
    deadlines: Deadlines | None = None,
    bound: socket.socket | None = None,
) -> AsyncGenerator[tuple[RunningServer, asyncio.Task[None]]]:
    """Serve a store that is already open; yields the server and the task that ends when it stops.

    bound: listens already.
    """
    application = create_app(backend, settings)
    bound = bound or _bind(settings.host, settings.port)
    host, port = bound.getsockname()[:2]
    deadlines = deadlines or Deadlines(idle_s=settings.keep_alive_s)
    connections = Connections(application.load, settings.connections, deadlines)
    server = _Server(
        _config(application, protocol_for(connections)),
        application,
        signals=signals,
        delay_s=settings.shutdown_delay_s,
    )
    connections.on_made = partial(server.accept_queued, bound)
    notices = Supervisor({"notices": Notices(backend, settings).run} if settings.notice_url else {})
    servers = [server]
    serving = asyncio.create_task(server.serve(sockets=[bound]), name="flowfabric-http")
    tasks = [serving]
    try:
        if settings.metrics_address is not None:
            scraper, scraping = _serve_metrics(settings, application)
            servers.append(scraper)
            tasks.append(scraping)
        while not all(one.started for one in servers) and not any(task.done() for task in tasks):  # noqa: ASYNC110 - uvicorn has no event for it
            await asyncio.sleep(0.005)
        await notices.start()
        shown = f"[{host}]" if ":" in host else host
        yield RunningServer(application, f"http://{shown}:{port}"), serving
    finally:
        await notices.stop()
        for one in servers:
            one.stop()
        await _wait_stopped(tasks)
        await application.audit.close()
        bound.close()


def _serve_metrics(settings: ServerSettings, application: Application) -> tuple[_Server, asyncio.Task[None]]:
    """Serve `/metrics` at its own address."""
    assert settings.metrics_address is not None, "the caller looked"
    bound = _bind(*settings.metrics_address)
    connections = Connections(Load(settings.stream_operations), METRICS_CONNECTIONS)
    scraped = MetricsApplication(settings.metrics_address[0], application.survey)
    server = _Server(_config(scraped, protocol_for(connections)), None)
    return server, asyncio.create_task(server.serve(sockets=[bound]), name="flowfabric-metrics")


async def _wait_stopped(tasks: list[asyncio.Task[None]]) -> None:
    """Wait until the servers have stopped, within the grace."""
    loop = asyncio.get_running_loop()
    started = loop.time()
    done, late = await asyncio.wait(tasks, timeout=GRACE_S + 5.0)
    if late or loop.time() - started > GRACE_S:
        metrics.shutdown_timed_out()
        _LOG.warning("requests_overran_shutdown", grace_s=GRACE_S)
    for task in late:
        task.cancel()
    for task in done:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            _LOG.error("server_failed", error=type(error).__name__)


@asynccontextmanager
async def running(
    store: Backend | str,
    settings: ServerSettings | None = None,
    *,
    port: int = 0,
    engine: bool = True,
    deadlines: Deadlines | None = None,
) -> AsyncGenerator[str]:
    """Run a server in this process on a free loopback port until the block ends; yields its base URL.

    A store given as a URL is opened and closed with the server.
    """
    chosen = settings if settings is not None else ServerSettings.load({}, listen=f"127.0.0.1:{port}")
    backend = await connect(store) if isinstance(store, str) else store
    timers = Engine(backend)
    try:
        if engine:
            await timers.start()
        async with listening(backend, chosen, deadlines=deadlines) as (server, _):
            yield server.url
    finally:
        await timers.stop(GRACE_S)
        if isinstance(store, str):
            await backend.close()


async def _open(settings: ServerSettings) -> Backend:
    """Open the store, and have it as the settings want it."""
    backend = await connect(
        settings.store, partitions=settings.partitions, retention_ms=settings.retention_ms
    )
    try:
        await check_durability(backend, settings.require_durability)
        await seed_lanes(backend, settings.lanes)
    except BaseException:
        await backend.close()
        raise
    return backend


async def _answer_without(
    opening: asyncio.Task[Backend], settings: ServerSettings, bound: socket.socket
) -> bool:
    """Answer requests until the store is open; return False when the server is to stop before that."""
    connections = Connections(Load(settings.stream_operations), settings.connections)
    server = _Server(_config(answer_while_away, protocol_for(connections)), None, signals=True)
    # The other end of the queue stays open: no connection is refused while the store's own server takes over.
    serving = asyncio.create_task(server.serve(sockets=[bound.dup()]), name="flowfabric-http")
    try:
        await asyncio.wait((opening, serving), return_when=asyncio.FIRST_COMPLETED)
        goes_on = not (serving.done() or server.should_exit)
    finally:
        server.stop()
        await _wait_stopped([serving])
    return goes_on and not server.force_exit  # which a signal sets while it stops


async def serve(settings: ServerSettings, on_ready: Callable[[str], Awaitable[None]] | None = None) -> None:
    """Run a server until SIGINT or SIGTERM; `on_ready` is called with its URL once it serves.

    Raises: `Misuse` for settings that cannot work, and what opening the store raises.
    """
    export_traces()
    open_files.raise_limit()
    if settings.token_file is not None:
        # A reload ends no server that waits for its store. It reads the file when it begins to serve.
        with suppress(NotImplementedError, RuntimeError, ValueError):
            asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, lambda: None)
    opening = asyncio.create_task(when_there(settings.store, lambda: _open(settings)))
    bound: socket.socket | None = None
    try:
        await asyncio.wait((opening,), timeout=OPENING_S)
        if not opening.done():
            bound = _bind(settings.host, settings.port)
            if not await _answer_without(opening, settings, bound):
                bound.close()
                if opening.done():
                    await opening.result().close()
                return
        backend = await opening
    finally:
        opening.cancel()
        await asyncio.wait((opening,))
    engine = Engine(backend, after_outage=True)
    try:
        if settings.engine:
            await engine.start()
        async with listening(backend, settings, signals=True, bound=bound) as (server, serving):
            capabilities = await backend.capabilities()
            _LOG.info(
                "serving",
                url=server.url,
                store=backend.url,
                durability=capabilities.durability.value,
                dashboard="/",
                docs="/docs",
            )
            if not settings.tokens and settings.single_sign_on is None:
                _LOG.warning(
                    "no_token", message="every local user can read and change everything: set FF_API_TOKEN"
                )
            garbage.settle()
            if on_ready is not None:
                await on_ready(server.url)
            await asyncio.wait((serving,))
    finally:
        await engine.stop(GRACE_S)
        try:
            await asyncio.wait_for(backend.close(), GRACE_S)
        except (TimeoutError, FlowFabricError):
            metrics.shutdown_timed_out()
            _LOG.warning("store_close_overran", grace_s=GRACE_S)
