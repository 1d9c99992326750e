"""Fill an empty Valkey store from servers that have loaded its backup.

A running server cannot load a snapshot, and one that starts with `appendonly yes` and no append-only file ignores it.
So each key is copied by DUMP and RESTORE, to the primary that owns it. What must stay true: the key that says what the
store is comes last, so that a store that is restored in part is none. Until then a text has its name, so that
nothing can make a new store there.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final

import msgspec

from flowfabric.backends.migrations import EarlierStore
from flowfabric.backends.valkey import keys, opening, server_check
from flowfabric.backends.valkey.calling import ask, translate_error
from flowfabric.backends.valkey.keys import Partitions
from flowfabric.backends.valkey.wire import (
    Address,
    Answer,
    Argument,
    Client,
    Command,
    Reply,
    ServerError,
    connect,
    parse_url,
    slot_of,
)
from flowfabric.contract.errors import Corrupt, Misuse, Unavailable

KEYS_AT_ONCE: Final = 100
TIMEOUT_S: Final = 60.0
UPGRADED_PER_SECOND: Final = 15_000
_OURS: Final = (b"{fp:", keys.GLOBAL.encode())
_META: Final = keys.META.encode()
_READ_LAYOUT: Final[Command] = ("HGET", keys.META, server_check.LAYOUT_FIELD)
_NO_EXPIRY: Final = -1
_NO_KEY: Final = -2
_ONCE_MORE: Final = (
    "stop every server and worker, empty the store with FLUSHDB on each primary, and restore again"
)


async def is_made(url: str) -> bool:
    """Say whether a store has been made at a URL. Nothing is written.

    Raises: Misuse, Unavailable.
    """
    client = await connect(opening.parse(url).address)
    try:
        return await _has_meta(client)
    finally:
        await client.close()


async def look_at_older(url: str) -> EarlierStore | None:
    """Return what an earlier version made, which opening it would upgrade. Nothing is written.

    Raises: Misuse, Corrupt, Unavailable.
    """
    client = await connect(opening.parse(url).address)
    try:
        (stored,) = await client.execute(
            keys.GLOBAL_SLOT, [_READ_LAYOUT], repeatable=True, timeout_s=TIMEOUT_S
        )
        opening.check_whole(stored)
        if isinstance(stored, ServerError):
            raise translate_error(stored)
        layout = server_check.check_layout(stored, None) if isinstance(stored, bytes) else None
        if layout is None or layout.layout >= server_check.LAYOUT:
            return None
        executions = 0
        for partition in Partitions(layout.flow).all:
            executions += await ask(client, ("ZCARD", partition.all), partition.slot)
    finally:
        await client.close()
    return EarlierStore(
        format=layout.layout,
        becomes=server_check.LAYOUT,
        executions=executions,
        per_second=UPGRADED_PER_SECOND,
    )


async def restore(
    url: str, copies: Sequence[str], *, progress: Callable[[int, int], None] | None = None
) -> int:
    """Copy a store from the servers at the URLs `copies`, one for each primary it had, to an empty one.

    It may be repeated after a failure. Keys that are not FlowFabric's are left out.
    Returns how many partitions had runs and are in none of the copies.
    Raises: Misuse when there is a store already, none in the copies, or the result differs from them; Unavailable.
    """
    target = opening.parse(url)
    async with AsyncExitStack() as stack:

        async def open_store(address: Address) -> Client:
            client = await connect(address, timeout_s=TIMEOUT_S)
            stack.push_async_callback(client.close)
            return client

        client = await open_store(target.address)
        await opening.inspect(client, target.durability)
        if await _has_meta(client):
            raise _store_exists_error(target.address)
        sources: list[Client] = []
        for copy in copies:
            address = parse_url(copy)
            number = await _database(await open_store(address), target.address.database)
            sources.append(await open_store(msgspec.structs.replace(address, database=number)))
        described = [source for source in sources if await _has_meta(source)]
        if len(described) != 1:
            raise Misuse(
                "the backup holds no FlowFabric store"
                if not described
                else "the backups are of several stores",
                next="name the dump file of the store's server; of a cluster, those of all its primaries",
            )
        total = sum([_number(await _ask(source, "DBSIZE")) for source in sources])
        copied: dict[bytes, int] = {}
        for source in sources:
            async for names in _pages(source):
                # With each page, because a server that crashes loses it with the keys.
                await _ask(client, "SET", keys.META, "restoring", "NX")
                copied |= await _copy(source, client, names)
                if progress is not None:
                    progress(min(len(copied), total - 1), total)
        there = {name async for names in _pages(client) for name in names}
        if there - copied.keys() or any(not copied[name] for name in copied.keys() - there):
            raise Misuse(
                "the server differs from the backup: it has lost keys meanwhile, or has some of another store",
                next=_ONCE_MORE,
            )
        missing = await _count_missing(client)
        await _copy(described[0], client, [_META], replace=not await _has_meta(client))
        if progress is not None:
            progress(total, total)
        return missing


async def _count_missing(client: Client) -> int:
    """Count the empty partitions that have a timer. No dump says how many primaries its cluster had."""
    timed = [keys.Partition(int(each)) for each in await ask(client, ("ZRANGE", keys.DUE_HINTS, 0, -1))]
    return sum([not await ask(client, ("EXISTS", each.all), each.slot) for each in timed])


async def _pages(client: Client) -> AsyncGenerator[list[bytes]]:
    """Yield the names of a store's keys, some at a time, without the one that says what it is."""
    for node in client.primaries():
        cursor: Argument | None = None
        while cursor != b"0":
            (page,) = await client.on_node(
                node, [("SCAN", cursor or 0, "COUNT", KEYS_AT_ONCE)], repeatable=True
            )
            if not isinstance(page, list) or not isinstance(page[0], bytes) or not isinstance(page[1], list):
                raise Unavailable(f"{node} does not list its keys: {page}")
            cursor = page[0]
            yield [
                name
                for name in page[1]
                if isinstance(name, bytes) and name.startswith(_OURS) and name != _META
            ]


async def _copy(
    source: Client, target: Client, names: Sequence[bytes], *, replace: bool = True
) -> dict[bytes, int]:
    """Copy keys; return when each expires, 0 for never."""
    copied: dict[bytes, int] = {}
    if not names:
        return copied
    asked: list[Command] = [command for name in names for command in (("DUMP", name), ("PEXPIRETIME", name))]
    replies = await source.execute(keys.GLOBAL_SLOT, asked, repeatable=True, timeout_s=TIMEOUT_S)
    by_slot: dict[int, list[Command]] = defaultdict(list)
    for name, value, expires in zip(names, replies[::2], replies[1::2], strict=True):
        if not isinstance(value, bytes) or expires == _NO_KEY:
            continue
        copied[name] = 0 if expires == _NO_EXPIRY else _number(expires)
        options = ("ABSTTL", "REPLACE") if replace else ("ABSTTL",)
        by_slot[slot_of(name)].append(("RESTORE", name, copied[name], value, *options))
    for slot, commands in by_slot.items():
        for reply in await target.execute(slot, commands, repeatable=replace, timeout_s=TIMEOUT_S):
            if isinstance(reply, ServerError):
                raise _restore_error(reply)
    return copied


def _restore_error(error: ServerError) -> Exception:
    if error.code == "BUSYKEY":
        return Misuse("something opened the store while it was restored", next=_ONCE_MORE)
    if "payload version" in error.message:
        return Misuse(
            "the store's server is older than the valkey-server here that read the backup",
            next="name one of the same version in FLOWFABRIC_VALKEY_SERVER",
        )
    return translate_error(error)


def _store_exists_error(address: Address) -> Misuse:
    return Misuse(
        f"there is a store already at {address.public_url}, and nothing is replaced",
        next="restore into an empty server. If nothing in this store is wanted, stop every server and worker that uses "
        "it, and run FLUSHDB on each primary",
    )


async def _database(client: Client, wanted: int) -> int:
    """Return the number of the database that a backup's store is in: the wanted one, or the only one."""
    text = await _ask(client, "INFO", "keyspace")
    lines = text.decode().splitlines() if isinstance(text, bytes) else []
    numbers = [int(line[2 : line.index(":")]) for line in lines if line.startswith("db")]
    return wanted if wanted in numbers or len(numbers) != 1 else numbers[0]


async def _has_meta(client: Client) -> bool:
    if await ask(client, ("EXISTS", keys.META)) != 1:
        return False
    (layout,) = await client.execute(keys.GLOBAL_SLOT, [_READ_LAYOUT], repeatable=True)
    return not opening.is_restored_in_part(layout)


async def _ask(client: Client, *command: Argument) -> Reply:
    return await ask(client, command, timeout_s=TIMEOUT_S)


def _number(reply: Answer) -> int:
    if not isinstance(reply, int):
        raise Corrupt("a server answered in a way that it should not")
    return reply
