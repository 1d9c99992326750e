"""Creating in a store that is opened directly, so that a lost answer neither loses nor repeats work.

The client of a server does this for every operation by itself. A store never sends anything twice: whoever calls it
names what is created, and asks again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, TypeVar, cast

import msgspec

from flowfabric.backends.per_loop import PerLoop
from flowfabric.client import resend
from flowfabric.contract import ids
from flowfabric.contract.backend import Capabilities, Stores
from flowfabric.contract.errors import OutcomeUnknown
from flowfabric.contract.execution import ExecutionsCreated
from flowfabric.contract.ids import ExecutionId

TIMEOUT_S: Final = 30.0
"""So long an answer that was lost is asked for."""

Command = TypeVar("Command", bound=msgspec.Struct)
Reply = TypeVar("Reply")


class Creating:
    """Gives creates their ids and repeats those whose outcome is unknown."""

    def __init__(self, stores: Stores) -> None:
        self._stores: Stores = stores
        self._known: Capabilities | None = None
        self._minted: PerLoop[Iterator[ExecutionId]] = PerLoop(lambda: iter(()))

    async def __call__(self, create: Callable[[Command], Awaitable[Reply]], command: Command) -> Reply:
        """Carry out `create` with this command, again as long as nobody says what became of it.

        Raises: what the store refuses with; `Unavailable`; `OutcomeUnknown` when no answer comes in time.
        """
        named = cast("Command", await self._with_ids(command))
        loop = asyncio.get_running_loop()
        until = loop.time() + TIMEOUT_S
        unknown: OutcomeUnknown | None = None
        resends = 0
        while True:
            try:
                reply = await resend.answer_to(create(named), unknown)
                if isinstance(reply, ExecutionsCreated):
                    resend.check_items(reply)
                return reply
            except resend.TRANSIENT as error:
                if error is unknown:  # a closed queue has refused, and refusals are not sent again
                    raise
                if isinstance(error, OutcomeUnknown):
                    resend.tell_ids(error, named)
                    unknown = error
                pause_s = resend.backoff_s(resends, None)
                if unknown is None or loop.time() + pause_s >= until:
                    # Once it may have been carried out, no later failure can say that nothing happened.
                    raise (unknown or error) from error
            await asyncio.sleep(pause_s)
            resends += 1

    async def _with_ids(self, command: msgspec.Struct) -> Any:
        if not resend.lacks_id(command):
            return command
        if self._known is None:
            known = await self._stores.capabilities()
            self._minted = PerLoop(lambda: ids.mint_execution_ids(known.partitions, known.in_a_row))
            self._known = known
        return resend.with_ids(command, self._known.partitions, self._minted.get())
