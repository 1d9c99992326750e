"""Reads with seeded filters and page sizes. Each store has its own indexes and queries for most of them."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from flowfabric.contract import limits
from flowfabric.contract.states import PublicState
from tests.conformance.world import START_MS
from tests.differential.player import KINDS, LANES, NAMESPACES, TAGS, TEXTS, Player


class Reader:
    """Looks at the store of a player."""

    def __init__(self, player: Player) -> None:
        self._player = player
        self._world, self._dice, self._call, self._note = player.world, player.dice, player.call, player.note
        self._after: str | None = None

    async def look(self) -> None:
        """Read the runs of the last command, another one, and some overviews."""
        for run in sorted({*self._player.touched, self._dice.choice(self._player.runs)}):
            await self._read_run(run)
        self._player.touched.clear()
        await self._list_runs()
        await self._read_overview()

    async def follow(self) -> None:
        """Read the new changes. Their order is fixed only for each run."""
        changes: list[Any] = []
        limit = self._dice.one(2, 100)
        while True:
            page = await self._world.change.read(after=self._after, limit=limit)
            changes += page.changes
            if page.next_cursor == self._after:
                break
            self._after = page.next_cursor
        self._note("change.read", {}, sorted(changes, key=lambda each: each.execution_id))

    async def _read_run(self, run: str) -> None:
        dice = self._dice
        if (seen := await self._call("execution.describe", run)) is None:
            return
        last = seen.current_attempt.attempt_index if seen.current_attempt else 0
        attempt = {"attempt_index": dice.one(last, last, 0, 1)}
        for name, fields in dice.sample(
            [
                *((f"execution.read_{part}", {}) for part in ("info", "state", "context", "result")),
                *((name, {}) for name in ("attempt.list", "lease.history", "step.list")),
                *((name, attempt) for name in ("attempt.describe", "stream.read_summary")),
            ],
            3,
        ):
            await self._call(name, run, **fields)
        fields = dice.one({}, attempt) | dice.some(0.4, limit=(1, 3), visibility=["exclude_best_effort"])
        if page := await self._call("stream.read", run, **fields):
            await self._call("stream.tail", run, after=page.next_cursor, **fields)

    async def _list_runs(self) -> None:
        dice, instants = self._dice, range(START_MS, self._world.now_ms + 2)
        fields = dice.some(0.5, order=["oldest"], limit=(2, 5, 20)) | self._scope()
        fields |= dice.some(
            0.3, tag=[self._tag()], states=[tuple(dice.sample([*PublicState], dice.one(1, 2, 6)))]
        )
        fields |= dice.some(
            0.1,
            category=("a", "execution_deadline"),
            creator=TEXTS[:-1],
            created_from_ms=(dice.choice(instants), self._world.now_ms),
            created_before_ms=(dice.choice(instants), self._world.now_ms),
            id_prefix=[dice.choice(self._player.runs)[-36:][: dice.one(2, 9, 36)]],
        )
        with patch.object(limits, "LIST_LOOKED_AT_MAX", dice.one(3, 8, limits.LIST_LOOKED_AT_MAX)):
            runs = await self._world.pages("execution.list", "executions", **fields)
        # Stores order the runs of one millisecond in their own ways.
        times = [each.created_at_ms for each in runs]
        self._note("execution.list", fields, [times, sorted(runs, key=lambda each: each.execution_id)])

    async def _read_overview(self) -> None:
        dice = self._dice
        namespace, since = dice.some(0.4, namespace=NAMESPACES), dice.one(START_MS, self._world.now_ms)
        name, fields = dice.one(
            *2 * [("execution.count", self._scope())],
            ("execution.history", {"from_ms": since, **self._scope()}),
            ("execution.causes", {"from_ms": since, **self._scope()}),
            (
                "execution.list_tags",
                {
                    "text": dice.one(self._tag(), self._tag()[:3], dice.choice(TEXTS)),
                    "limit": 1_000,
                    **namespace,
                },
            ),
            ("worker.read_task", {"kind": dice.choice(KINDS), **namespace}),
        )
        await self._call(name, **fields)
        name, entries, fields = dice.one(
            ("lane.list", "lanes", {}),
            ("worker.list", "workers", namespace),
            ("lease.list_expired", "leases", namespace),
            ("suspension.list", "suspensions", namespace),
            ("flow.list", "flows", dice.some(0.3, tag=[self._tag()])),
        )
        self._note(
            name, fields, {entries: await self._world.pages(name, entries, limit=dice.one(1, 100), **fields)}
        )

    def _scope(self) -> dict[str, Any]:
        return self._dice.some(0.2, namespace=NAMESPACES, lane=LANES, kind=(*KINDS, "f"))

    def _tag(self) -> str:
        return self._dice.choice(TAGS) + self._dice.one("", "=" + self._dice.one("", *TEXTS))
