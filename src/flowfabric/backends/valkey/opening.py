"""Opening a store: ask every primary what it is, refuse what cannot keep executions, and agree on what the store is.

The order matters: nothing is written before every primary has been looked at, and what is written first can never
change. The checks are in `server_check` and `durability`.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from flowfabric.backends.valkey import durability, keys, server_check
from flowfabric.backends.valkey.calling import ask, translate_error
from flowfabric.backends.valkey.durability import Persistence, Promise
from flowfabric.backends.valkey.server_check import Layout, Server
from flowfabric.backends.valkey.wire import Address, Answer, Client, Command, Reply, ServerError, parse_url
from flowfabric.contract.errors import Corrupt, Misuse
from flowfabric.contract.ids import PartitionCounts
from flowfabric.contract.states import Durability
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.backends.valkey")

_DURABILITY: Final = "durability"
_QUESTIONS: Final[tuple[Command, ...]] = (
    ("INFO", "server"),
    ("INFO", "memory"),
    ("INFO", "persistence"),
    ("INFO", "replication"),
    ("CONFIG", "GET", "maxmemory-policy", "appendonly", "appendfsync", "no-appendfsync-on-rewrite"),
    ("HELLO",),
    # A server that is busy answers the one before, and none of the others: the last one has them all asked again.
    ("PING",),
)


class Target(msgspec.Struct, frozen=True):
    """A parsed URL."""

    address: Address
    durability: Durability | None
    """The least durability of acknowledgements; None: the servers' settings count."""


class ServerState(msgspec.Struct, frozen=True, kw_only=True):
    """The servers' version and durability."""

    version: str
    """The oldest."""
    promise: Promise


def parse(url: str) -> Target:
    """Read a URL; `?durability=memory|fsync|replicated` is the engine's, everything else the client's.

    Raises: Misuse.
    """
    location, mark, query = url.partition("?")
    if not mark:
        return Target(parse_url(url), None)
    parts = query.split("&")
    mine = [part for part in parts if part.partition("=")[0] == _DURABILITY]
    if len(mine) > 1:
        raise Misuse("the option 'durability' is given twice in the URL")
    others = "&".join(part for part in parts if part not in mine)
    asked = durability.parse_level(mine[0].partition("=")[2]) if mine else None
    return Target(parse_url(f"{location}?{others}" if others else location), asked)


async def inspect(client: Client, asked: Durability | None) -> ServerState:
    """Ask every primary what it is and what it promises.

    Raises: Misuse when one of them cannot keep executions or promises less than was asked, Unavailable.
    """
    servers: list[Server] = []
    primaries: list[Persistence] = []
    for address, replies in (await client.on_primaries(_QUESTIONS, repeatable=True)).items():
        server, memory, persistence, replication, config, hello, _ = map(_mapping, replies)
        found = server_check.server_of(address, server, hello)
        server_check.check_server(found)
        server_check.check_eviction(address, config.get("maxmemory-policy") or memory.get("maxmemory_policy"))
        servers.append(found)
        primaries.append(durability.persistence_of(address, config, persistence, replication))
    promise = durability.promise_of(primaries, asked)
    for found in servers:
        if server_check.is_vulnerable(found.version) and not _is_local(found.address):
            _LOG.warning(
                "store_vulnerable",
                server=found.address,
                version=_version_text(found),
                message="this Valkey lacks the fix for CVE-2025-49844 and can be reached from other machines: upgrade "
                "to 8.0.6, 8.1.4 or newer",
            )
    oldest = min(servers, key=lambda server: server.version)
    return ServerState(version=_version_text(oldest), promise=promise)


async def read_time(client: Client) -> int:
    """Return the store's time in milliseconds."""
    seconds, microseconds = await ask(client, ("TIME",))
    return int(seconds) * 1_000 + int(microseconds) // 1_000


async def agree(client: Client, partitions: PartitionCounts | None, now_ms: int) -> Layout:
    """Read what the store is, deciding it when this is the first process; processes that start at once agree.

    Raises: Misuse when the store is another than was asked for or is restored in part, Corrupt, Unavailable.
    """
    commands: Sequence[Command] = (
        ("HSETNX", keys.META, server_check.LAYOUT_FIELD, server_check.first_layout(partitions, now_ms)),
        ("HGET", keys.META, server_check.LAYOUT_FIELD),
    )
    # A replica that is about to be promoted refuses the first one only.
    first, stored = await client.execute(keys.GLOBAL_SLOT, commands, repeatable=True, decisive=0)
    check_whole(stored)
    if isinstance(stored, bytes):
        # Also when nothing can be written now: what is stored never changes.
        return server_check.check_layout(stored, partitions)
    for refused in (first, stored):
        if isinstance(refused, ServerError):
            raise translate_error(refused)
    raise Corrupt("the store does not say what it is")


def is_restored_in_part(layout: Answer) -> bool:
    """Say what the answer to reading the layout means: until a restore ends, a text is in the place of the hash."""
    return isinstance(layout, ServerError) and layout.code == "WRONGTYPE"


def check_whole(layout: Answer) -> None:
    """Refuse a store that is restored in part. Raises: Misuse."""
    if is_restored_in_part(layout):
        raise Misuse(
            "a restore of this store is under way, or was interrupted",
            next="let `flowfabric admin restore` end, or run it again. To begin with an empty store instead, run "
            "FLUSHDB on each primary",
        )


def _mapping(reply: Reply | ServerError) -> Mapping[str, str]:
    """Read INFO or a map; nothing when this user may not ask."""
    if isinstance(reply, bytes):
        return server_check.parse_info(reply.decode("utf-8", "replace"))
    if isinstance(reply, dict):
        return {_text(name): _text(value) for name, value in reply.items()}
    return {}


def _text(value: Any) -> str:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def _version_text(server: Server) -> str:
    return ".".join(map(str, server.version))


def _is_local(address: str) -> bool:
    """Say whether a server's name can only be reached from this machine."""
    if address.startswith("/"):
        return True
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
