"""The way from clients and workers to servers, which delays and loses requests and answers.

Both ends are the product's own: its HTTP client, which repeats lost calls, and its application. Commands and replies
travel as objects; their encoding is not simulated.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import random
import traceback
from types import SimpleNamespace
from typing import Any

from flowfabric.client import http, transport
from flowfabric.client.following import follow_by_polling
from flowfabric.contract import ids
from flowfabric.contract.errors import (
    FlowFabricError,
    Forbidden,
    Misuse,
    OutcomeUnknown,
    Unauthorized,
    Unavailable,
    own_copy,
)
from flowfabric.server.app import InternalError
from flowfabric.server.requests import ClientGone
from tests.simulator.commits import watching
from tests.simulator.history import Call, History
from tests.simulator.loop import PROCESS, Loop, Process, now

LATENCY_S = 0.001
REJECTIONS = (
    Unauthorized(),
    Forbidden(scope="work"),
    Misuse("a proxy answered", http_status=403),
    InternalError(),
)
STARTING = ("worker.register", "schedule.publish")
"""A worker ends if it is rejected at its start."""


class Network:
    """The servers that can be reached, and the faults that are in effect."""

    def __init__(self, seed: str) -> None:
        self.random = random.Random(f"{seed}/network")
        self.servers: dict[Process, Any] = {}
        """The application of each server that listens."""
        self.exchanges: dict[Exchange, None] = {}
        """The calls that servers are working on."""
        self.capabilities: Any = None
        self.cut: dict[Process, str] = {}
        """Processes that reach no server: their connections are `refused`, or stay `silent`."""
        self.lost_requests = self.lost_answers = 0.0
        self.rejected = 0.0
        """The share of workers' requests that get an answer of `REJECTIONS`."""
        self.latency_s = LATENCY_S
        self.strays = self.stray_s = 0.0
        """The share of requests that arrive after their connection has broken, and how late at most."""
        self.echo_s = 0.0
        """How late a second copy of each request of a lease's holder arrives at most; 0: none does."""
        self._context = contextvars.Context()

    def send(self, callback: Any, *args: Any) -> None:
        """Call something at the other end of the network."""
        Loop.current.after(
            self.random.expovariate(1 / self.latency_s), callback, *args, context=self._context
        )

    def echo(self, exchange: Exchange) -> None:
        """Let a request arrive once more, as one does that its sender had given up and repeated."""
        exchange.break_off()
        Loop.current.after(self.echo_s * self.random.random() ** 3, exchange.arrive, context=self._context)

    def disconnect(self, process: Process) -> None:
        """Break the connections of a process that has died."""
        self.servers.pop(process, None)
        for exchange in tuple(self.exchanges):
            if exchange.server is process:
                del self.exchanges[exchange]
                exchange.break_off()
            elif exchange.sender is process:
                exchange.hang_up()


class Exchange:
    """One request and its answer."""

    def __init__(self, network: Network, operation: Any, command: Any) -> None:
        self.network, self.operation, self.command = network, operation, command
        self.sender: Any = PROCESS.get()
        self.sent_at = now()
        self.server: Process | None = None
        self.answer = Loop.current.create_future()
        self.hung_up = asyncio.Event()

    def resolve(self, reply: Any) -> None:
        if not self.answer.done():
            self.answer.set_result(reply)

    def break_off(self) -> None:
        self.resolve(OutcomeUnknown("the connection broke off"))

    def hang_up(self) -> None:
        self.hung_up.set()

    def arrive(self) -> None:
        network = self.network
        if network.strays and not self.answer.done() and network.random.random() < network.strays:
            self.break_off()
            Loop.current.after(network.stray_s * network.random.random(), self.arrive)
            return
        cut = network.cut.get(self.sender)
        if cut == "silent" or network.random.random() < network.lost_requests:
            return
        if cut == "refused" or not network.servers:
            self.resolve(transport.Trouble(Unavailable("connection refused"), sent=False))
            return
        is_working = self.sender.name.startswith("worker") and self.operation.name not in STARTING
        if network.rejected and is_working and network.random.random() < network.rejected:
            self.resolve(network.random.choice(REJECTIONS))
            return
        if self.sender.is_dead:
            self.hang_up()
        self.server = network.random.choice(list(network.servers))
        network.exchanges[self] = None
        self.server.start(self._serve(network.servers[self.server]))

    async def _receive(self) -> dict[str, Any]:
        await self.hung_up.wait()
        return {"type": "http.disconnect"}

    async def _serve(self, application: Any) -> None:
        history, began, name = History.current, now(), self.operation.name
        history.request(began, name, self.command)
        history.sent_at.setdefault(id(self.command), self.sent_at)
        history.reach(name)
        try:
            with watching(name, self.command):
                reply = await application._call(self.operation, self.command, self._receive)
        except ClientGone:
            reply = Unavailable("the client has left")
        except FlowFabricError as error:
            reply = error
        except Exception:
            reply = InternalError()
            history.violate("a server answers with status 500", f"{self.command} {traceback.format_exc()}")
        history.calls.append(Call(began, now(), name, self.command, reply, self.sender.name))
        del self.network.exchanges[self]
        self.network.send(self._deliver, reply)

    def _deliver(self, reply: Any) -> None:
        network = self.network
        if network.cut.get(self.sender) == "silent":
            return
        if network.random.random() < network.lost_answers:
            self.break_off()
        else:
            self.resolve(reply)


class Stores(http.HttpStores):
    """The product's HTTP client on the simulated network."""

    def __init__(self, network: Network, *, timeout_s: float = http.TIMEOUT_S) -> None:
        super().__init__("http://simulated.invalid", timeout_s=timeout_s)
        self._network = network
        self._joiner = self
        self._transport._connector = SimpleNamespace(connected=True)

    def __hash__(self) -> int:
        return 1

    async def close(self) -> None:
        """There are no connections to close."""

    async def now_ms(self) -> int:
        return round((Loop.current.epoch_s + now()) * 1_000)

    async def follow(self, command: Any) -> Any:
        async with contextlib.aclosing(follow_by_polling(self, command)) as pages:
            async for page in pages:
                yield page

    async def exchange(self, operation: Any, command: Any, timeout_s: float, **_: Any) -> Any:
        """Send a call once, in place of the client's `Joiner`."""
        exchange = Exchange(self._network, operation, command)
        self._network.send(exchange.arrive)
        if self._network.echo_s and getattr(command, "fence", None):
            self._network.echo(Exchange(self._network, operation, command))
        timer = Loop.current.after(timeout_s, lambda: exchange.resolve(OutcomeUnknown("no reply in time")))
        try:
            reply = await exchange.answer
        finally:
            timer.cancel()
            if exchange.server is None or exchange in self._network.exchanges:
                self._network.send(exchange.hang_up)
        if isinstance(reply, transport.Trouble):
            raise reply
        if isinstance(reply, Exception):
            raise http._as_trouble(own_copy(reply), None)
        return SimpleNamespace(status=200, retry_after_s=None, reply=reply)

    async def _learn(self, deadline: float) -> Any:
        found = self._capabilities = self._network.capabilities
        self._learned_at = now()
        self._minted = ids.mint_execution_ids(found.partitions, found.in_a_row)
        return found

    def _decode(self, answer: Any, decode: Any) -> Any:
        return answer.reply
