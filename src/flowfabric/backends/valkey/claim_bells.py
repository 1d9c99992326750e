"""Waking claims on a cluster: bells for work, on which idle workers of all processes wait.

Claims that sleep in this process share one blocking call on the bells of all routes that they fit; each token it pops
wakes one of them. Tokens for which nobody is left are put back. What must stay true: a token is given to a claim that
looks after it was popped, or goes back; and should a token be lost with a process or a connection, a look at the hints
every few seconds rings again.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from typing import Any, Final

from flowfabric.backends.valkey import keys
from flowfabric.backends.valkey.hints import Hints
from flowfabric.backends.valkey.store import Store
from flowfabric.backends.valkey.wire import ServerError
from flowfabric.backends.wakeups import ClaimWaiter, Topic, deliver
from flowfabric.chance import CHANCE
from flowfabric.contract.errors import FlowFabricError, Unavailable
from flowfabric.contract.lease import LeaseClaim

LISTEN_S: Final = 5.0
"""How long the blocking call waits, give or take a fifth, before one look at the hints."""
PATIENCE_S: Final = 3.0
"""How much later than it should the blocking call may answer."""
PAUSE_S: Final = 0.1
PAUSE_MAX_S: Final = 1.0
TOKENS_AT_ONCE: Final = 64
OWN_BELL_MS: Final = 60_000
RINGS_PER_CALL: Final = 500


class ClaimBells:
    """Wakes this process's claims, between `start` and `stop`."""

    def __init__(self, store: Store, hints: Hints) -> None:
        self._store = store
        self._wakeups = store.wakeups
        self._catalog = store.catalog
        self._hints = hints
        self._commands: Final[dict[ClaimWaiter, LeaseClaim]] = {}
        self._own_bell: Final = keys.bell(f"~{secrets.token_hex(10)}")
        self._heard_for: set[tuple[object, ...]] | None = None
        """For whom the blocking call that is out listens; None: none is out."""
        self._is_poked = False
        self._changed: Final = asyncio.Event()
        self._unsubscribe: Callable[[], None] | None = None

    async def start(self) -> None:
        """Listen while claims sleep."""
        self._wakeups.on_unclaimed = self._put_back
        self._unsubscribe = self._catalog.subscribe(self._routes_changed)
        self._store.spawn(self._listen())

    def stop(self) -> None:
        """Take no more interest; the store ends what runs in the background."""
        self._wakeups.on_unclaimed = None
        if self._unsubscribe is not None:
            self._unsubscribe()
            self._unsubscribe = None

    def enter(self, command: LeaseClaim) -> ClaimWaiter:
        """Register a claim that waits for work."""
        waiter = self._wakeups.add_claim(command)
        self._commands[waiter] = command
        return waiter

    def leave(self, waiter: ClaimWaiter, *, served: bool) -> None:
        """Forget a claim that ends; `served`: its latest look was carried out."""
        self._commands.pop(waiter, None)
        deliver(self._wakeups.remove_claim(waiter, served=served))

    async def sleep(self, waiter: ClaimWaiter, timeout_s: float) -> tuple[()]:
        """Sleep until work may exist for the claim, or the timeout."""
        if waiter.token is None:
            command = self._commands[waiter]
            if self._heard_for is None:
                self._changed.set()
            elif _audience(command) not in self._heard_for:
                self._poke()
        await self._wakeups.sleep(waiter, timeout_s)
        return ()

    def _routes_changed(self) -> None:
        if self._heard_for is None:
            self._changed.set()
        else:
            self._poke()

    def _poke(self) -> None:
        """Have the blocking call end, so that the next one listens for others too."""
        if not self._is_poked:
            self._is_poked = True
            self._store.spawn(self._ring_own_bell())

    async def _ring_own_bell(self) -> None:
        try:
            await self._store.client.execute(
                keys.GLOBAL_SLOT,
                [("RPUSH", self._own_bell, "1"), ("PEXPIRE", self._own_bell, OWN_BELL_MS)],
                repeatable=True,
            )
        except Unavailable:
            # The blocking call ends by itself before long.
            return

    # The blocking call --------------------------------------------------------------------------------------------

    async def _listen(self) -> None:
        """Wait for tokens while claims sleep, for ever."""
        connection = await self._store.client.blocking(keys.GLOBAL_SLOT)
        pause_s = PAUSE_S
        may_have_missed = False
        while True:
            rids, audiences, sleeping = self._sleepers()
            if not rids:
                self._changed.clear()
                await self._changed.wait()
                # Those who fell asleep in this turn of the event loop are heard for together.
                await asyncio.sleep(0)
                continue
            self._heard_for, self._is_poked = audiences, False
            try:
                if may_have_missed:
                    await self._look(rids)
                    may_have_missed = False
                wait_s = LISTEN_S * (0.8 + 0.4 * CHANCE.random())
                reply = await connection.call(
                    (
                        "BLMPOP",
                        f"{wait_s:.2f}",
                        len(rids) + 1,
                        *map(keys.bell, rids),
                        self._own_bell,
                        "LEFT",
                        "COUNT",
                        max(1, min(sleeping, TOKENS_AT_ONCE)),
                    ),
                    wait_s + PATIENCE_S,
                )
                if isinstance(reply, ServerError):
                    raise Unavailable(f"waiting for work failed: {reply.message}")
                if reply is None:
                    await self._look(rids)
                else:
                    self._on_pop(reply)
                pause_s = PAUSE_S
            except FlowFabricError:
                # Tokens may be lost with the connection: look at the hints once it is back.
                may_have_missed = True
                self._heard_for = None
                await asyncio.sleep(pause_s)
                pause_s = min(pause_s * 2, PAUSE_MAX_S)
            finally:
                self._heard_for = None

    def _sleepers(self) -> tuple[list[str], set[tuple[object, ...]], int]:
        """Return the routes that sleeping claims fit, for whom that is, and how many they are."""
        rids: dict[str, None] = {}
        audiences: set[tuple[object, ...]] = set()
        sleeping = 0
        for waiter, command in self._commands.items():
            if not waiter.idle:
                continue
            sleeping += 1
            audience = _audience(command)
            if audience not in audiences:
                audiences.add(audience)
                rids.update((route.rid, None) for route in self._catalog.fitting(command))
        return list(rids), audiences, sleeping

    async def _look(self, rids: list[str]) -> None:
        """Ring for work that is there; the bells then wake whom they wake."""
        for start in range(0, len(rids), RINGS_PER_CALL):
            await self._hints.ring(rids[start : start + RINGS_PER_CALL])

    def _on_pop(self, reply: Any) -> None:
        name, tokens = reply
        bell = name.decode()
        if bell == self._own_bell:
            return
        topic = self._hints.topic(bell.rpartition(":")[2])
        if topic is not None:
            deliver(self._wakeups.wake_claims(topic, len(tokens)))

    def _put_back(self, topic: Topic, count: int) -> None:
        """Ring elsewhere for work that nobody here waits for any more."""
        rid = self._hints.rid(topic)
        if rid is not None:
            self._store.spawn(self._ring_bell(rid, count))

    async def _ring_bell(self, rid: str, count: int) -> None:
        try:
            await self._store.client.execute(
                keys.GLOBAL_SLOT, [("RPUSH", keys.bell(rid), *(["1"] * min(count, TOKENS_AT_ONCE)))]
            )
        except Unavailable:
            # Everybody looks by themselves before long.
            return


def _audience(command: LeaseClaim) -> tuple[object, ...]:
    """Return what decides which routes a claim fits."""
    return command.namespace, command.lanes, command.kinds, command.capabilities
