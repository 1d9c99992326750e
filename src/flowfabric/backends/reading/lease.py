"""Reads of leases: the history of one run's, and those that were lost.

A cursor is the place of the last entry that was looked at: the id of an event, or `<instant>-<uuid in hexadecimal>` of
a lost lease.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol
from uuid import UUID

from flowfabric.contract import limits
from flowfabric.contract.errors import InvalidOffset
from flowfabric.contract.ids import ExecutionId, Namespace
from flowfabric.contract.lease import (
    ExpiredLease,
    ExpiredLeasePage,
    LeaseEvent,
    LeaseHistory,
    LeaseHistoryPage,
    LeaseListExpired,
)

Place = tuple[int, str]
"""When a lease was lost, and the uuid of its execution."""
FIRST: Place = (-1, str(UUID(int=0)))


class Leases(Protocol):
    """A store's reads of leases."""

    async def load_history(self, execution_id: ExecutionId, after: int, count: int) -> Sequence[LeaseEvent]:
        """Load events after one, oldest first, at most so many."""
        ...

    async def load_lost(
        self, after: Place, namespace: Namespace | None, count: int
    ) -> tuple[Sequence[tuple[Place, ExpiredLease]], Place | None]:
        """Load lost leases after a place, in order, about so many.

        Returns as well how far was looked, None at the end: one call looks at `LIST_LOOKED_AT_MAX`.
        """
        ...


class LeaseReads:
    """Reads of the leases of one store."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases

    async def history(self, command: LeaseHistory) -> LeaseHistoryPage:
        """Read the lease history, oldest first."""
        command.check()
        after = int(command.cursor or 0)
        found = await self._leases.load_history(command.execution_id, after, command.limit + 1)
        page = found[: command.limit]
        return LeaseHistoryPage(
            events=tuple(page), next_cursor=str(page[-1].event_id) if len(found) > command.limit else None
        )

    async def list_expired(self, command: LeaseListExpired) -> ExpiredLeasePage:
        """List lost leases, oldest first."""
        command.check()
        after = _place(command.cursor) if command.cursor is not None else FIRST
        found, last = await self._leases.load_lost(after, command.namespace, command.limit + 1)
        if len(found) > command.limit:
            last = found[command.limit - 1][0]
        return ExpiredLeasePage(
            leases=tuple(lease for _, lease in found[: command.limit]),
            next_cursor=f"{last[0]}-{last[1].replace('-', '')}" if last is not None else None,
        )


def _place(cursor: str) -> Place:
    instant, _, digits = cursor.partition("-")
    try:
        place = int(instant), str(UUID(bytes=bytes.fromhex(digits)))
    except ValueError as error:
        raise InvalidOffset("cursor is not one that lease.list_expired returned") from error
    if not 0 <= place[0] <= limits.TIMESTAMP_MAX_MS:
        raise InvalidOffset("cursor is not one that lease.list_expired returned")
    return place
