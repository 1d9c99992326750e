"""Bringing a store of an older layout up to date, when no process of an older version has it open.

The layout is raised first, which keeps older versions out; until the lists are complete it says so, and the next
process to open the store goes on with them. Each step may be repeated, also by several processes at once.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from typing import Final

import msgspec

from flowfabric.backends import holders, reply
from flowfabric.backends.definitions import decode_document
from flowfabric.backends.valkey import keys, server_check
from flowfabric.backends.valkey.calling import Calls, ask, translate_error
from flowfabric.backends.valkey.keys import Partition, Partitions
from flowfabric.backends.valkey.library import PREFIX
from flowfabric.backends.valkey.library_loading import REGISTER_EVERY_S
from flowfabric.backends.valkey.server_check import Layout
from flowfabric.backends.valkey.wire import Client, ServerError
from flowfabric.backends.valkey.wire.dialing import CLIENT_NAME
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ExecutionDefinition
from flowfabric.contract.ids import execution_uuid

PARTITIONS_AT_ONCE: Final = 16
KEYS_AT_ONCE: Final = 64
PATIENCE_S: Final = 2.0
OPENING_S: Final = 2.0
_LIVE_MS: Final = int(2.5 * REGISTER_EVERY_S * 1_000)
"""A process with the store open registers at least this often."""


async def begin(client: Client, url: str, layout: Layout, now_ms: int) -> Layout:
    """Raise the layout of a store. Raises: Misuse when processes of an older version have it open, Unavailable."""
    await _check_alone(client, url, now_ms)
    raised = msgspec.structs.replace(layout, layout=server_check.LAYOUT, upgrading_since_ms=now_ms)
    await _write(client, raised)
    return raised


async def complete(calls: Calls, partitions: Partitions, layout: Layout, url: str) -> Layout:
    """Fill the lists after the layout was raised. Raises: as `begin`, when an older process opens it meanwhile."""
    every = partitions.all
    for start in range(0, len(every), PARTITIONS_AT_ONCE):
        await asyncio.gather(*(_enlist(calls, each) for each in every[start : start + PARTITIONS_AT_ONCE]))
    _, named_ms = await _look(calls.client)
    if any(at_ms > (layout.upgrading_since_ms or 0) for at_ms in named_ms):
        await asyncio.sleep(OPENING_S)  # sleeps: until a process that has just registered listens, too
    await _check_alone(calls.client, url, await calls.now_ms())
    completed = msgspec.structs.replace(layout, upgrading_since_ms=None)
    await _write(calls.client, completed)
    return completed


async def _enlist(calls: Calls, partition: Partition) -> None:
    cursor = 0
    while True:
        cursor, keyed = await calls.call(
            partition, "execution_enlist", (partition.all, partition.lost), cursor=cursor
        )
        for start in range(0, len(keyed), KEYS_AT_ONCE):
            some = map(decode_document, keyed[start : start + KEYS_AT_ONCE])
            await asyncio.gather(*(_keep_key(calls, partition, each) for each in some))
        if cursor == 0:
            return


async def _keep_key(calls: Calls, partition: Partition, definition: ExecutionDefinition) -> None:
    """Have the idempotency key of an execution that goes on last as long as that does."""
    assert definition.idempotency_key is not None, "it was chosen for that"
    name = keys.idempotency_hash(definition.namespace, definition.idempotency_key)
    names = (partition.execution(execution_uuid(definition.execution_id)), partition.idempotency(name))
    await calls.call(partition, "execution_keep_key", names)


async def _check_alone(client: Client, url: str, now_ms: int) -> None:
    """Wait a moment for processes of an older version to go. Raises: Misuse when they do not."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        is_heard, named_ms = await _look(client)
        # A listener may use another database of the server.
        if not is_heard or all(at_ms < now_ms - _LIVE_MS for at_ms in named_ms):
            return
        if time.monotonic() > deadline:
            named = ", ".join(await _name_clients(client)) or "something"
            raise Misuse(
                f"{url} was written by an older FlowFabric, and {named} still has it open: stop every server, worker "
                "and `flowfabric dev` that uses it, then start this one again"
            )
        await asyncio.sleep(0.05)  # sleeps: until the server has noticed closed connections


async def _look(client: Client) -> tuple[bool, list[int]]:
    """Say whether processes of older layouts listen, and when such processes last registered."""
    listening, libraries = await client.execute(
        keys.GLOBAL_SLOT,
        [("PUBSUB", "SHARDNUMSUB", *keys.OLDER_CATALOG_CHANNELS), ("HGETALL", keys.LIBRARIES)],
        repeatable=True,
    )
    if isinstance(libraries, ServerError):
        raise translate_error(libraries)
    named = libraries.items() if isinstance(libraries, dict) else ()
    named_ms = [int(reply.text(at_ms)) for name, at_ms in named if not reply.text(name).startswith(PREFIX)]
    # A server that does not tell who listens has only what processes say.
    return not isinstance(listening, list) or any(listening[1::2]), named_ms


async def _name_clients(client: Client) -> list[str]:
    """Name what else of ours is connected, if the server tells."""
    (listed,) = await client.execute(keys.GLOBAL_SLOT, [("CLIENT", "LIST")], repeatable=True)
    if not isinstance(listed, bytes):
        return []
    lines = [dict(_fields(line)) for line in reply.text(listed).splitlines()]
    ours = (line for line in lines if line.get("name") == CLIENT_NAME)
    connections = ((line["addr"], int(line.get("laddr", "").rpartition(":")[2] or 0)) for line in ours)
    return [each for each in holders.describe_peers(connections) if f"process {os.getpid()} " not in each]


def _fields(line: str) -> Iterator[tuple[str, str]]:
    for field in line.split(" "):
        name, _, value = field.partition("=")
        yield name, value


async def _write(client: Client, layout: Layout) -> None:
    await ask(client, ("HSET", keys.META, server_check.LAYOUT_FIELD, msgspec.json.encode(layout)))
