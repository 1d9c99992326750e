"""One report of usage. The usage has been spent, so the report outlasts a cancel and the end of its lease."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import AsyncExitStack, suppress
from itertools import count
from typing import Final

from msgspec.structs import replace

from flowfabric.contract.budget import BudgetSpend, HardBreach, UsageApplied
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.transient import TRANSIENT, may_have_happened
from flowfabric.deadlines import clean_up, shield, within
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.branches import start_aside
from flowfabric.worker.in_step import is_in_step
from flowfabric.worker.leases import DRAINING, KILLED, pause_s
from flowfabric.worker.report_window import ReportWindow

LATE_WITHIN_S: Final = 1.5
"""The time for a report after a cancel. A little later its task would count as stuck."""
LATE_PAUSE_MAX_S: Final = 0.15
"""Pauses that kept doubling would sleep through the second half of that time."""


def is_late(run: Attempt) -> bool:
    """Say whether the context is closed to a task that is being stopped, or to a step that outlasts its task."""
    reason = run.why_cancelled
    is_closed = (reason is not None or is_in_step()) if run.ended else reason not in (None, DRAINING)
    return is_closed and not (reason == KILLED or run.is_past or run.is_forked)


def window_of(run: Attempt) -> ReportWindow:
    """Return the window that an attempt's reports and reservations share."""
    run.reports = run.reports or ReportWindow()
    return run.reports


class UsageReport:
    """A report with its repetitions. It counts once, or the log names it as unconfirmed."""

    def __init__(self, run: Attempt, command: BudgetSpend) -> None:
        self._run: Final = run
        self._command: Final = command
        self._may_have_counted = False
        self._sending: asyncio.Task[UsageApplied | HardBreach] | None = None

    async def send(self) -> UsageApplied | HardBreach:
        """Report through outages. A cancel is raised once the report is finished."""
        run = self._run
        async with AsyncExitStack() as stack:
            try:
                await stack.enter_async_context(window_of(run))
                return await run.send(self._send_shielded, self._command)
            except asyncio.CancelledError:
                if run.why_cancelled != KILLED:
                    await clean_up(start_aside(run.loop, self.finish()))
                raise

    async def finish(self) -> None:
        """Report within a short time, also if the lease has ended."""
        try:
            async with within(LATE_WITHIN_S):
                await self._repeat()
        except (FlowFabricError, TimeoutError) as error:
            cause = str(error) or "no answer in time"
            self._run.log.warning("usage_unconfirmed", usage=self._command.usage, error=cause)

    async def _repeat(self) -> None:
        if self._sending is not None:
            with suppress(FlowFabricError):
                await self._sending
                return
        # A repetition as a late report could count twice: on an earlier server, or after many entries of the ledger.
        command = replace(self._command, is_late=not self._may_have_counted)
        for tries in count():
            with suppress(*TRANSIENT):
                await self._run.stores.budget.spend(command)
                return
            await asyncio.sleep(pause_s(tries, LATE_PAUSE_MAX_S))

    def _send_shielded(self, command: BudgetSpend) -> Awaitable[UsageApplied | HardBreach]:
        self._sending = start_aside(self._run.loop, self._send_once(command))
        return shield(self._sending)

    async def _send_once(self, command: BudgetSpend) -> UsageApplied | HardBreach:
        try:
            return await self._run.stores.budget.spend(command)
        except FlowFabricError as error:
            self._may_have_counted |= may_have_happened(error)
            raise
