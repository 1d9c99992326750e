"""Keeps repeated reports of usage from counting twice. The store remembers only an attempt's latest reports."""

from __future__ import annotations

import asyncio
from typing import Final

from flowfabric.contract import limits


class ReportWindow:
    """Surrounds a report with its repetitions. After as many as the store remembers, the next waits for them all."""

    def __init__(self) -> None:
        self._begun = self._unanswered = 0
        self._turn: Final = asyncio.Lock()
        self._all_answered: Final = asyncio.Event()

    async def __aenter__(self) -> None:
        async with self._turn:
            if self._begun == limits.REPORTS_REMEMBERED:
                await self._all_answered.wait()
            self._begun += 1
            self._unanswered += 1
            self._all_answered.clear()

    async def __aexit__(self, *_: object) -> None:
        self._unanswered -= 1
        if not self._unanswered:
            self._begun = 0
            self._all_answered.set()
