"""Where the library is: on every primary, as long as a process of its version lives, and not much longer.

It is loaded at open, again when a call finds it missing, and after a server appeared that may lack it (restarted,
promoted, joined); loading what is there changes nothing. Each process writes the name of its library into `{w}:libs`
every minute. A library that no process has named for a while is removed. That is safe even when it is wrong: a call
that finds its library missing was not executed, loads it and is sent again. Libraries that `{w}:libs` does not name
are left alone: another store on the same servers may use them.
"""

from __future__ import annotations

import asyncio
from typing import Final

from flowfabric.backends import reply
from flowfabric.backends.valkey.calling import Calls, lacks_function, translate_error
from flowfabric.backends.valkey.keys import LIBRARIES
from flowfabric.backends.valkey.library import Library
from flowfabric.backends.valkey.wire import Answer, Client, Command, ServerError
from flowfabric.contract.errors import Misuse, Unavailable

REGISTER_EVERY_S: Final = 60.0
UNUSED_AFTER_MS: Final = 15 * 60_000
"""A library that nobody has named for this long is removed."""
LOAD_TIMEOUT_S: Final = 10.0


class Loader:
    """Loads one library on every primary of one store."""

    def __init__(self, client: Client, library: Library) -> None:
        self._client = client
        self._library = library
        self._loading: dict[str | None, asyncio.Task[None]] = {}
        """By the server that is meant; None: all of them."""

    async def load(self, slot: int | None = None) -> None:
        """Load the library wherever it is missing, or only where a slot is. Callers at the same time share the work.

        Raises: Misuse when the store does not let this user, Unavailable.
        """
        where = self._client.node_of(slot) if slot is not None else None
        loading = self._loading.get(where)
        if loading is None:
            loading = self._loading[where] = asyncio.create_task(self._load(slot))
            loading.add_done_callback(lambda task: self._end_loading(where, task))
        await asyncio.shield(loading)

    async def close(self) -> None:
        """Wait until nothing of this is under way."""
        await asyncio.gather(*self._loading.values(), return_exceptions=True)

    def _end_loading(self, where: str | None, task: asyncio.Task[None]) -> None:
        del self._loading[where]
        if not task.cancelled():
            # Those who wait raise it; when all of them were cancelled, the next call finds out.
            task.exception()

    async def _load(self, slot: int | None) -> None:
        outcomes = await self._send(slot, ("FUNCTION", "LOAD", self._library.code))
        for server, (answer,) in outcomes.items():
            if not isinstance(answer, ServerError) or "already exists" in answer.message:
                continue
            if answer.code not in ("NOPERM", "OOM"):
                raise translate_error(answer)
            await self._require(slot, server, answer)

    async def _require(self, slot: int | None, server: str, refused: ServerError) -> None:
        """Accept that functions cannot be loaded, by this user or by a full server, if this library is there."""
        # Every function refuses a call without keys. FUNCTION LIST would need a right of its own.
        answers = await self._send(slot, ("FCALL", next(iter(self._library.names.values())), 0))
        (answer,) = answers.get(server, [None])
        if lacks_function(answer):
            if refused.code == "OOM":
                raise Unavailable(
                    f"{server} is out of memory (maxmemory) and cannot take the functions of this version",
                    next="give it more memory (CONFIG SET maxmemory): only workers and servers of the version that "
                    "used it before can still make room",
                )
            raise Misuse(
                f"{server} does not let this user load the functions FlowFabric is made of ({refused.message}): allow "
                "FUNCTION LOAD"
            )

    async def _send(self, slot: int | None, command: Command) -> dict[str, list[Answer]]:
        if slot is None:
            return await self._client.on_primaries([command], timeout_s=LOAD_TIMEOUT_S, repeatable=True)
        answers = await self._client.execute(slot, [command], timeout_s=LOAD_TIMEOUT_S, repeatable=True)
        return {self._client.node_of(slot): answers}


class Registration:
    """Says which library this process uses, and removes those that nobody uses any more."""

    def __init__(self, calls: Calls, library: Library) -> None:
        self._calls = calls
        self._library = library

    async def register(self) -> None:
        """Say that this process uses its library now."""
        await self._calls.read(None, [("HSET", LIBRARIES, self._library.name, await self._calls.now_ms())])

    async def keep_registered(self) -> None:
        """Say so again and again, and tidy up, for ever."""
        while True:
            await asyncio.sleep(REGISTER_EVERY_S)
            try:
                await self.register()
                await self.remove_unused()
            except Unavailable:
                # The store cannot be reached or does not allow it; calls find out by themselves.
                continue

    async def remove_unused(self) -> list[str]:
        """Remove the libraries of this store that no process has named for a while; return their names."""
        now_ms = await self._calls.now_ms()
        (found,) = await self._calls.read(None, [("HGETALL", LIBRARIES)])
        unused = [
            reply.text(name)
            for name, used_ms in found.items()
            if int(used_ms) < now_ms - UNUSED_AFTER_MS and reply.text(name) != self._library.name
        ]
        for name in unused:
            outcomes = await self._calls.client.on_primaries([("FUNCTION", "DELETE", name)], repeatable=True)
            refused = [
                answer
                for (answer,) in outcomes.values()
                if isinstance(answer, ServerError) and "not found" not in answer.message.lower()
            ]
            if refused:
                raise translate_error(refused[0])
            await self._calls.read(None, [("HDEL", LIBRARIES, name)])
        return unused
