"""The steps of a handler that is started only to compare it with its journal, as in a check or an undoing."""

from __future__ import annotations

import math
from collections.abc import Mapping

from flowfabric.contract.conditions import Condition
from flowfabric.contract.step import StepInfo
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.journal import Journal
from flowfabric.worker.replay.large_results import ReadCall
from flowfabric.worker.replay.turns import LAST
from flowfabric.worker.step_records import name_given_up
from flowfabric.worker.steps import Steps


class ComparedSteps(Steps):
    """Notes the handler's requests."""

    def __init__(self, run: Attempt, journal: Journal | None = None) -> None:
        super().__init__(run, journal)
        self.requested: set[str] = set()
        """Also the names that have no result, or that the handler has given up."""
        self._ended: list[str] = []
        self._ended_before: dict[str, int] = {}
        """By requested step: how many had ended by then."""

    async def begin(
        self,
        name: str,
        condition: Condition | None = None,
        key: str | None = None,
        read: ReadCall | None = None,
    ) -> StepInfo | None:
        """Take a name for this run; see `Steps.begin`."""
        self.requested.add(name)
        if condition is not None:
            return await super().begin(name, condition, key, read)
        self._ended_before.setdefault(name, len(self._ended))
        try:
            return await super().begin(name)
        finally:
            self._ended.append(name)

    async def let_branches_catch_up(self) -> None:
        """Hold a pause back until all branches have their stored results. Their steps may have ended during it."""
        await self.sequencer.wait("", LAST)

    def find_new(self, steps: Mapping[str, StepInfo]) -> list[str]:
        """Name the requested steps that the journal does not know, also if the handler has cancelled them since."""
        return [
            name for name in self._ended_before if name not in steps and name_given_up(name, 1) not in steps
        ]

    def find_unnoted_inner(self, steps: Mapping[str, StepInfo]) -> set[str]:
        """Name the steps that may have run inside of requested ones. Earlier versions have stored no note of that.

        Only the times show it, and a step of another branch may have the same times. But if that step is renamed, the
        handler requests a new one before the longer step ends. Later ends therefore do not count.
        """
        ended = self._ended[: min((self._ended_before[name] for name in self.find_new(steps)), default=None)]
        outer = {*ended, *(name_given_up(name, 1) for name in ended)}
        found, earliest_ms = set[str](), math.inf
        for step in sorted(steps.values(), key=lambda each: -each.number):
            if earliest_ms <= step.started_at_ms and earliest_ms < step.finished_at_ms:
                found.add(step.name)
            elif step.name in outer and step.started_at_ms:
                earliest_ms = min(earliest_ms, step.started_at_ms)
        return found
