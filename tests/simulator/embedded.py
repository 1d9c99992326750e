"""The store as a worker has it that opens it itself. Its calls are recorded like those at a server."""

from __future__ import annotations

import functools
from types import SimpleNamespace
from typing import Any

from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.operations import OPERATIONS
from tests.simulator.commits import watching
from tests.simulator.history import Call, History
from tests.simulator.loop import PROCESS, now


class Embedded:
    def __init__(self, backend: Any, claims: dict[Any, None]) -> None:
        """`claims` gets an entry for each claim while that waits."""
        self._backend, self._claims = backend, claims
        for operation in OPERATIONS.values():
            store = vars(self).setdefault(operation.concept, SimpleNamespace())
            setattr(store, operation.verb, functools.partial(self._call, operation))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def __hash__(self) -> int:
        return 1

    async def another(self) -> Embedded:
        return self

    async def close(self) -> None:
        """The database stays open for the other processes."""

    async def _call(self, operation: Any, command: Any) -> Any:
        history, began, process = History.current, now(), PROCESS.get()
        history.request(began, operation.name, command)
        claim = WaitingClaim(command, process)
        if operation.name == "lease.claim":
            self._claims[claim] = None
        try:
            with watching(operation.name, command):
                reply = await getattr(getattr(self._backend, operation.concept), operation.verb)(command)
        except FlowFabricError as error:
            history.calls.append(Call(began, now(), operation.name, command, error, process.name))
            raise
        finally:
            self._claims.pop(claim, None)
        history.calls.append(Call(began, now(), operation.name, command, reply, process.name))
        return reply


class WaitingClaim:
    def __init__(self, command: Any, sender: Any) -> None:
        self.command, self.sender = command, sender
