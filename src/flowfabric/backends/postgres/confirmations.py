"""Evidence that the standby has a process's changes. `confirming` has the reason."""

from __future__ import annotations

import time
from typing import Any, Final

from flowfabric.backends.postgres.driver import Record

EVIDENCE: Final = (
    "pg_current_xact_id_if_assigned() IS NOT NULL AS wrote, "
    "date_part('epoch', pg_postmaster_start_time()) AS server"
)
"""The last columns of a function's call. Functions take a transaction id only with a write, whose commit waits."""


class Confirmations:
    """Notes the answers and warnings on the connections of one pool. Times are monotonic."""

    def __init__(self) -> None:
        self._wrote_at = 0.0
        """When the latest statement was sent that has committed a write."""
        self._warned_at = 0.0
        self._server: float | None = None
        self._heard_at = self._former_heard_at = 0.0

    def note_answer(self, row: Record, sent_at: float) -> None:
        """Note a row of a statement that has committed."""
        if (server := row.get("server")) is None:
            return
        if server != self._server:
            self._server, self._former_heard_at = server, self._heard_at
        self._heard_at = time.monotonic()
        if row.get("wrote"):
            self._wrote_at = max(self._wrote_at, sent_at)

    def note_notice(self, _: object, notice: Any) -> None:
        """Note a commit that has stopped waiting. The warning's text is translated, and its code is that of any."""
        if notice.server_source_function == "SyncRepWaitForLSN":
            self._warned_at = time.monotonic()

    def reach(self, instant: float) -> bool:
        """Say whether the standby has all commits up to an instant, and the ones with a warning."""
        return self._wrote_at >= max(instant, self._warned_at)

    def are_of_one_server(self, since: float) -> bool:
        """Say whether one server has answered since then. A new primary confirms nothing of the former one."""
        return self._former_heard_at < since
