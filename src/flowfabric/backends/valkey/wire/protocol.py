"""Commands, replies and slots as they are on the wire.

Encoding is `hiredis.pack_command`: on the calls the engine makes it takes a third to a half of the time of a Python
join. A command whose answer does not come back in order (subscriptions, MONITOR, CLIENT REPLY) must not be sent
through `encode`d groups; the connection is dropped when one is.

In replies, strings are bytes, maps are dicts, sets are lists, null is None. An error reply is a `ServerError` in the
list of replies; `execute` never raises it, because the caller of several commands needs all their answers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, cast

import hiredis

from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import crc16

Argument = bytes | str | int | float
Command = tuple[Argument, ...]

# Its stub promises a tuple of one element and no result.
_pack: Final = cast("Callable[[Command], bytes]", cast("Any", hiredis).pack_command)

ASKING: Final[Command] = ("ASKING",)
SLOTS: Final = 16_384

Reply = None | int | float | bool | bytes | list["Reply"] | dict["Reply", "Reply"]


class ServerError(Exception):
    """An error reply. `code` is its first word (`MOVED`, `WRONGTYPE`, `ERR`), `message` the whole text."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message: str = message
        self.code: str = message.partition(" ")[0]


Answer = Reply | ServerError
"""The reply to one command, or the error in its place."""

NOTHING: Final = object()
"""A reader's result while no whole reply has arrived."""


def new_reader() -> hiredis.Reader:
    """Return a parser of RESP3 that gives bytes, `ServerError` values and, without a whole reply, `NOTHING`."""
    return hiredis.Reader(replyError=ServerError, notEnoughData=NOTHING)


def text(reply: Answer) -> str:
    """Return a string reply as text; the empty string for anything that is not a string."""
    return reply.decode("utf-8", "replace") if isinstance(reply, bytes) else ""


def encode(commands: Sequence[Command]) -> bytes:
    """Return the bytes of these commands, in order.

    Raises: Misuse for no command, an empty one, or an argument that is not bytes, text, an integer or a float.
    """
    try:
        if len(commands) == 1:
            command = commands[0]
            if not command:
                raise Misuse("a command needs at least its name")
            return _pack(command)
        if not commands or not all(commands):
            raise Misuse("a group needs at least one command, and a command at least its name")
        return b"".join([_pack(command) for command in commands])
    except (TypeError, UnicodeEncodeError) as error:
        raise Misuse(f"a command's arguments are bytes, str, int or float in a tuple: {error}") from error


def encode_asking(commands: Sequence[Command]) -> bytes:
    """Return these commands, each after an ASKING: two replies come back for each."""
    interleaved: list[Command] = []
    for command in commands:
        interleaved += (ASKING, command)
    return encode(interleaved)


def slot_of(key: bytes) -> int:
    """Return a key's slot, 0 to 16,383: that of its hash tag (the first non-empty `{...}`) when it has one."""
    start = key.find(b"{")
    if start >= 0:
        end = key.find(b"}", start + 1)
        if end > start + 1:
            key = key[start + 1 : end]
    return crc16(key) % SLOTS
