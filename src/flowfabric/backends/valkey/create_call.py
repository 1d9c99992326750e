"""The calls that create runs, one for each partition and route, and their replies."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from flowfabric.backends import reply
from flowfabric.backends.creating import Created, Outcome
from flowfabric.backends.valkey.calling import AGAIN
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.wire import Command
from flowfabric.contract.errors import Corrupt
from flowfabric.contract.execution import ExecutionCreated, ExecutionDefinition, ExecutionDuplicate
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import PublicState

STAGED_MS: Final = 60_000
"""How long a staged payload waits to be adopted."""
CHUNK: Final = 64
"""Items of a batch that are sent in one go; other callers' calls are sent in between."""
_STATES: Final = {state.value.encode(): state for state in PublicState}


def stage(key: str, data: bytes) -> Command:
    """Return the command that stages a payload until a function adopts it."""
    return ("SET", key, data, "PX", STAGED_MS, "NX")


class CreateCall(msgspec.Struct):
    """A create, ready to be sent."""

    definition: ExecutionDefinition
    priority: int
    minted: bool
    partition: Partition
    rid: str
    key: str
    """Of the execution."""
    idempotency: str | None
    """The key of its idempotency key."""
    payload: str | None
    """The key under which its input is staged."""
    staged: tuple[Command, ...]
    values: tuple[Any, ...]
    """Its arguments for the function."""
    turn: tuple[str, int] | int | None = None
    """Its fairness key and step, or its place where that is known."""


class Call:
    """Creates of one partition and route that are sent in one call."""

    __slots__ = ("keys", "members")

    def __init__(self) -> None:
        self.members: list[tuple[int, CreateCall]] = []
        self.keys: set[str | None] = set()

    def takes(self, prepared: CreateCall) -> bool:
        """Say whether a create may be part of it: what names the same execution must follow, not stand beside."""
        return (
            len(self.members) < CHUNK
            and prepared.key not in self.keys
            and (prepared.idempotency is None or prepared.idempotency not in self.keys)
        )

    def add(self, at: int, prepared: CreateCall) -> None:
        """Make a create part of it."""
        self.members.append((at, prepared))
        self.keys.add(prepared.key)
        self.keys.add(prepared.idempotency)


def calls_of(members: Iterable[tuple[int, CreateCall]]) -> list[Call]:
    """Sort creates into calls: those of one partition and route together."""
    calls: list[Call] = []
    latest: dict[tuple[int, str], Call] = {}
    for at, prepared in members:
        place = (prepared.partition.number, prepared.rid)
        call = latest.get(place)
        if call is None or not call.takes(prepared):
            call = latest[place] = Call()
            calls.append(call)
        call.add(at, prepared)
    return calls


def read(prepared: CreateCall, item: Sequence[Any] | None) -> Outcome | None:
    """Return the outcome of a create; None when it has to be sent again."""
    if item is None:
        return None
    code, _, _, *rest = item
    if code == 1:
        return _read_answer(prepared, rest)
    text = reply.text(code)
    return None if text in AGAIN else reply.refusal(text, rest[0], rest[1:])


def _read_answer(prepared: CreateCall, answer: Sequence[Any]) -> Created:
    """Read the function's answer."""
    definition = prepared.definition
    match answer:
        case [b"created", int(created_at_ms), bytes(state)]:
            pass
        case [b"duplicate", bytes(known), bytes(state), int(created_at_ms)]:
            execution_id = ExecutionId(known.decode())
            if not prepared.minted or execution_id != definition.execution_id:
                return ExecutionDuplicate(execution_id=execution_id, public_state=_STATES[state])
            # Only this call knows the id: an earlier sending of it was carried out.
        case [b"duplicate", bytes(known)]:
            return ExecutionDuplicate(execution_id=ExecutionId(known.decode()), public_state=None)
        case _:
            raise Corrupt("a create was answered with something that cannot be read")
    return ExecutionCreated(
        execution_id=definition.execution_id,
        public_state=_STATES[state],
        lane=definition.lane,
        priority=prepared.priority,
        created_at_ms=created_at_ms,
    )
