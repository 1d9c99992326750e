"""The processes that have a store open: each connection names the schema version that its process knows.

Everybody may read these names. A process whose URL gives it another name is not seen; after a migration that it knows
nothing of, its calls go through functions that know the new tables, or are refused where they no longer fit.
"""

from __future__ import annotations

import re
from typing import Final

from flowfabric.backends import assets, holders
from flowfabric.backends.postgres.driver import Connection

_SQL: Final = assets.load_statements("flowfabric.backends.postgres", "sql/presence.sql")
_NAME: Final = re.compile(r"flowfabric(?: listener)?(?:/([0-9]+))?")
"""The first versions named no schema."""


def name_of(schema: int, *, listens: bool = False) -> str:
    """Return what a connection is called whose process knows the schema up to this migration."""
    return f"flowfabric{' listener' if listens else ''}/{schema}"


async def older_than(schema: int, connection: Connection) -> list[str]:
    """Return the addresses that processes of older versions are connected from, one for each connection."""
    # Within a transaction one look is remembered.
    await connection.execute(_SQL["look_again"])
    found: list[tuple[str, int]] = []
    for row in await connection.fetch(_SQL["connected"]):
        name = _NAME.fullmatch(row["name"])
        if name is not None and int(name[1] or 0) < schema:
            found.append((row["address"], row["server_port"]))
    return holders.describe_peers(found)
