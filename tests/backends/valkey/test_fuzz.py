"""Functions of the library under malformed calls: every one answers, and what is refused has written nothing.

Twelve hundred argument vectors per function on one server (`HYPOTHESIS_PROFILE=thorough`: forty thousand), fewer on a
cluster: wrong counts, types and numbers, empty, binary and huge texts, keys of other kinds, tags and partitions, and
vectors that look right, thrown at a store with executions in many states. What a vector is made of follows from the
function's own header. Vectors come from a seeded generator: a failure names the number of the vector and comes again.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import hiredis
import pytest

from flowfabric import backends
from flowfabric.backends.valkey import keys, library
from flowfabric.backends.valkey.wire import slot_of
from flowfabric.contract.ids import mint_uuid
from tests.backends.filling import Filling, Made
from tests.backends.valkey.fuzzing import CHANNEL, QUIETLY, UNBORN, Generator, Subject, Vector
from tests.backends.valkey.wire.servers import Cluster, Server
from tests.backends.valkey.work import FEW
from tests.conftest import EXAMPLES
from tests.valkey.servers import server_version

CLUSTER_VECTORS: Final = 4 * EXAMPLES
VECTORS: Final = 20 * EXAMPLES if server_version() >= (9, 0, 0) else CLUSTER_VECTORS
"""For each function on a single server; an older one than the newest is only looked at."""
EPOCH: Final = 100
"""After so many vectors the store is put back as it was."""
GROUP: Final = 20
"""Vectors that are sent together."""

LIBRARY: Final = library.assemble()
NAMES: Final = sorted(LIBRARY.functions)
CHANGES: Final = (b"INFO", b"persistence")
"""Holds how many changes the server counts, which is stricter than comparing what it holds."""

WRITES_AND_REFUSES: Final = {
    "lease_expired": None,
    "stale_owner_cannot_append": None,
    "execution_not_leaseable": ("lease_claim_granted",),
    "execution_not_reclaimable": ("lease_grant",),
    "execution_not_eligible": ("lease_grant",),
    "grant_already_exists": ("lease_grant",),
    "lane_not_accepting": ("lease_grant",),
    "use_claim_resumed_execution": ("lease_grant",),
    "not_a_resumed_execution": ("lease_grant",),
    "capability_mismatch": ("lease_grant",),
}
"""Refusals that may find out that a lease ran out, or that the execution has to end, and record it."""

# The store that is fuzzed -----------------------------------------------------------------------------------------


_COUNTER: Final = b"rdb_changes_since_last_save:"


class Pipe:
    """A connection that sends many commands and reads all replies, errors among them."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self._reader = hiredis.Reader(notEnoughData=...)
        self.heard = 0

    def __call__(self, commands: Sequence[tuple[bytes | int, ...]]) -> list[Any]:
        self._socket.sendall(b"".join([hiredis.pack_command(command) for command in commands]))  # pyright: ignore[reportArgumentType]
        replies: list[Any] = []
        while len(replies) < len(commands):
            while (reply := self._reader.gets()) is not ...:
                replies.append(reply)
            if len(replies) < len(commands):
                self._reader.feed(self._socket.recv(1 << 20))
        return replies

    def listen(self, channel: str) -> None:
        """Subscribe, and only count the bytes that come until the server goes."""
        self([(b"SSUBSCRIBE", channel.encode())])
        self._socket.settimeout(None)

        def drain() -> None:
            with contextlib.suppress(OSError):
                while found := self._socket.recv(1 << 20):
                    self.heard += len(found)

        threading.Thread(target=drain, daemon=True).start()

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class Store:
    """A populated store that can be put back as it was, on one server or more."""

    def __init__(self, servers: Sequence[Server], url: str, owner: Callable[[int], Server]) -> None:
        self.subjects: Final = asyncio.run(_filled(url))
        self.names: Final = library.assemble(is_cluster=len(servers) > 1).names
        """What functions are called there."""
        self._pipes: Final = {server.port: Pipe(server.port) for server in servers}
        self._owner: Final = owner
        self._by_slot: Final[dict[int, Pipe]] = {}
        self._saved: Final = {pipe: self._save(pipe) for pipe in self._pipes.values()}
        self.keys: Final[list[bytes]] = [bytes(key[1]) for saved in self._saved.values() for key in saved]
        (version,) = self.pipe_of(keys.META.encode())([(b"HGET", keys.META.encode(), b"catalog")])
        self.version: Final[bytes] = version
        """Of the catalog: what it is compared with is the latest."""
        self.listener: Final = Pipe(self._owner(slot_of(CHANNEL.encode())).port)
        self.listener.listen(CHANNEL)

    def restore(self) -> None:
        """Put everything back."""
        for pipe, saved in self._saved.items():
            pipe([(b"FLUSHALL",), *saved])

    def pipe_of(self, key: bytes) -> Pipe:
        """Return the connection to the server that owns a key."""
        slot = slot_of(key) if len(self._pipes) > 1 else 0
        if slot not in self._by_slot:
            self._by_slot[slot] = self._pipes[self._owner(slot).port]
        return self._by_slot[slot]

    def changes(self) -> dict[Pipe, int]:
        """Return how many changes each server has counted."""
        return {pipe: changes_of(pipe([CHANGES])[0]) for pipe in self._saved}

    def close(self) -> None:
        for pipe in (*self._pipes.values(), self.listener):
            pipe.close()

    def _save(self, pipe: Pipe) -> list[tuple[bytes | int, ...]]:
        """Return the commands that make every key of a server again."""
        (names,) = pipe([(b"KEYS", b"*")])
        ttls, dumps = pipe([(b"PTTL", name) for name in names]), pipe([(b"DUMP", name) for name in names])
        return [
            (b"RESTORE", name, max(ttl_ms, 0), dumped)
            for name, ttl_ms, dumped in zip(names, ttls, dumps, strict=True)
        ]


def changes_of(info: bytes) -> int:
    """Read the count of changes out of INFO."""
    start = info.index(_COUNTER) + len(_COUNTER)
    return int(info[start : info.index(b"\r", start)])


async def _filled(url: str) -> list[Subject]:
    backend = await backends.connect(url, partitions=FEW)
    try:
        filling = Filling(backend)
        await filling.fill()
        unborn = [
            Made(f"{{fp:{number % FEW.flow}}}:{mint_uuid()}", "default", None, "default")
            for number in range(UNBORN)
        ]
        return [Subject(made) for made in (*filling.made, *unborn)]
    finally:
        await backend.close()


@pytest.fixture(scope="module")
def alone() -> Iterator[Store]:
    with Server() as server:
        server.call("DEBUG", "SET-ACTIVE-EXPIRE", 0)
        store = Store([server], server.url, lambda _: server)
        yield store
        store.close()


@pytest.fixture(scope="module")
def spread(whole_cluster: Cluster) -> Iterator[Store]:
    primaries = [node for node in whole_cluster.nodes if b"role:master" in node.call("INFO", "replication")]
    for node in primaries:
        node.call("FLUSHALL")
        node.call("FUNCTION", "FLUSH")
    store = Store(primaries, whole_cluster.url, whole_cluster.owner)
    yield store
    store.close()


# Judging ----------------------------------------------------------------------------------------------------------


def _judge(name: str, vector: Vector, answer: Any, number: int, forgiven: tuple[str, ...]) -> bool:
    """Check that a call was answered; return whether it may have written."""
    where = f"{name}, vector {number}: {vector!r:.2000}"
    if isinstance(answer, Exception):
        assert forgiven and str(answer).startswith(forgiven), f"{answer} <- {where}"
        return False
    assert isinstance(answer, list), where
    assert len(answer) >= 3, where
    if answer[0] == 1:
        return True
    assert isinstance(answer[0], bytes), where
    code = answer[0].decode()
    if code not in WRITES_AND_REFUSES:
        return False
    functions = WRITES_AND_REFUSES[code]
    return functions is None or name in functions


def _fuzz(store: Store, names: Sequence[str], count: int, *forgiven: str, epoch: int = EPOCH) -> None:
    """Send vectors to functions in turn, each followed by a look at what its server has counted."""
    generators = [
        Generator(LIBRARY.functions[name], store.subjects, store.keys, store.version) for name in names
    ]
    order = random.Random(count)
    before: dict[Pipe, int] = {}
    for start in range(0, count, GROUP):
        if start % epoch == 0:
            store.restore()
            before = store.changes()
        # Every fifth group is of vectors that look right; of several functions half of them.
        is_plausible = (start // GROUP) % (5 if len(names) == 1 else 2) == 1
        chosen = [order.choice(generators) for _ in range(min(GROUP, count - start))]
        vectors = [maker.plausible() if is_plausible else maker.malformed() for maker in chosen]
        by_pipe: dict[Pipe, list[int]] = {}
        for at, (named, _) in enumerate(vectors):
            by_pipe.setdefault(store.pipe_of(named[0] if named else b"{w}"), []).append(at)
        for pipe, places in by_pipe.items():
            commands: list[tuple[bytes | int, ...]] = []
            for at in places:
                named, values = vectors[at]
                commands.append((b"FCALL", store.names[chosen[at].name], len(named), *named, *values))
                commands.append(CHANGES)
            replies = pipe(commands)
            for at, answer, told in zip(places, replies[::2], replies[1::2], strict=True):
                name = chosen[at].name
                wrote = _judge(name, vectors[at], answer, start + at, forgiven)
                after = changes_of(told)
                assert wrote or after == before[pipe], (
                    f"{name}, vector {start + at} was answered with {answer!r:.300} and wrote: {vectors[at]!r:.2000}"
                )
                before[pipe] = after


@pytest.mark.parametrize("name", NAMES)
def test_every_call_is_answered_and_refusals_write_nothing(alone: Store, name: str) -> None:
    """No vector makes a function fail; a refused call leaves the store as it was."""
    _fuzz(alone, [name], VECTORS)


def test_every_call_is_answered_whatever_others_have_written(alone: Store) -> None:
    """What one function has accepted makes no other fail."""
    _fuzz(alone, NAMES, 3 * VECTORS, epoch=3_000)


def test_claims_that_wait_are_carried_out_by_any_call(alone: Store) -> None:
    """Whatever is said of claims that wait and of new work, leasing the one to the other never fails half-way."""
    enough = alone.listener.heard + 40 * EXAMPLES
    # The partitions of the store's runs are random, and decide how many vectors lead to a lease.
    for vectors in (40, 160, 640):
        _fuzz(alone, sorted(QUIETLY), vectors * EXAMPLES, epoch=1_000)
        if alone.listener.heard > enough:
            break
    assert alone.listener.heard > enough


@pytest.mark.parametrize("name", NAMES)
def test_every_call_is_answered_on_a_cluster(spread: Store, name: str) -> None:
    """On a cluster a call with keys of two slots is turned away by the server; every other one is answered."""
    forgiven = ("CROSSSLOT", "MOVED")
    if name == "lease_claim_anywhere":
        # It is for stores on one server, and the server does not let it out of its slot.
        forgiven += ("ERR Script attempted to access", "ERR Attempted to access a non local key")
    _fuzz(spread, [name], CLUSTER_VECTORS, *forgiven)
