"""Random workflows under random failures, cancels and reruns, checked against their graph."""

from __future__ import annotations

import os
import random
import uuid
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context, PermanentError, StepFailed
from flowfabric.contract.errors import Refused
from flowfabric.contract.execution import ExecutionCancel, ExecutionReplay
from flowfabric.contract.flow import FlowCancel, FlowListMembers
from flowfabric.contract.paging import pages
from flowfabric.contract.relations import CancellationPolicy
from flowfabric.contract.states import TERMINAL_STATES, CancelSource
from flowfabric.testing import Lab

SEEDS = int(os.environ.get("FLOWFABRIC_WORKFLOW_SEEDS", "4"))
app = App("random")
broken: set[str] = set()
paid: defaultdict[str, set[str]] = defaultdict(set)
refunded: set[str] = set()


@pytest.fixture
def flowfabric_app() -> App:
    broken.clear()
    paid.clear()
    refunded.clear()
    return app


@app.task
async def part(ctx: Context, name: str, minutes: int, inputs: list[Any]) -> str:
    if minutes > 4:
        return await ctx.call(part, name, minutes - 4, inputs)
    receipt = await ctx.step("pay", lambda: uuid.uuid4().hex)
    await ctx.undo("pay", refund, receipt)
    paid[name].add(receipt)  # a step that is cancelled before this does not count
    await ctx.sleep("work", f"{minutes}m")
    if name in broken:
        raise PermanentError("broken")
    return name


def refund(receipt: str) -> None:
    refunded.add(receipt)


@app.task(retries=1, backoff="1m")
async def caller(ctx: Context, seed: int) -> str:
    try:
        return await ctx.call(Graph(random.Random(seed)).last)
    except StepFailed as error:
        raise ConnectionError from error


class Graph:
    """A workflow, and for each member its dependencies and how many of them have to succeed."""

    def __init__(self, chance: random.Random) -> None:
        self.chance, self.flow = chance, app.workflow("random")
        self.needs: dict[str, tuple[list[str], int]] = {}
        self.tasks: list[str] = []
        self.nodes: list[Any] = []
        for _ in range(chance.randint(2, 7)):
            self.nodes.append(self._join() if chance.random() < 0.5 else self._task(self._some(0, 2)))
        needed = {name for names, _ in self.needs.values() for name in names}
        self.last = self._task([node for node in self.nodes if node.name not in needed])
        if chance.random() < 0.5:  # over REST members come in any order
            chance.shuffle(self.flow.members)

    def _some(self, least: int, most: int) -> list[Any]:
        return self.chance.sample(self.nodes, min(len(self.nodes), self.chance.randint(least, most)))

    def _note(self, node: Any, after: list[Any], need: int) -> Any:
        self.needs[node.name] = [each.name for each in after], need
        return node

    def _task(self, after: list[Any]) -> Any:
        self.tasks.append(name := f"t{len(self.tasks)}")
        inputs = [each.result for each in after]
        node = self.flow.add(part.using(name=name), name, self.chance.randint(1, 6), inputs)
        return self._note(node, after, len(after))

    def _join(self) -> Any:
        width = self.chance.choice([0, 1, 2, 2, 3, 30])
        parts = self._some(0, 2) + [self._task(self._some(0, 1)) for _ in range(width)]
        while len(parts) < 2:
            parts.append(self._task([]))
        let_run, need = self.chance.random() < 0.3, self.chance.randint(2, len(parts))
        match self.chance.choice(["first", "quorum", "quorum", "outcomes"]):
            case "first":
                return self._note(self.flow.first(parts, let_run=let_run), parts, 1)
            case "quorum":
                return self._note(self.flow.quorum(parts, need=need, let_run=let_run), parts, need)
        return self._note(self.flow.outcomes(parts), parts, 0)

    def can_succeed(self) -> bool:
        good: set[str] = set()
        for name, (after, need) in self.needs.items():
            if name not in broken and len(good.intersection(after)) >= need:
                good.add(name)
        return self.last.name in good


async def members_of(ff: Lab, run: str) -> dict[str, Any]:
    listed = pages(ff.backend.flow.list_members, FlowListMembers(flow_id=run))
    return {each.name: each.execution async for page in listed for each in page.members}


async def until_ended(ff: Lab, run: Any) -> str:
    await ff.advance(hours=2)
    states = {name: each.public_state for name, each in (await members_of(ff, run.id)).items()}
    assert set(states.values()) <= TERMINAL_STATES
    assert not (await ff.backend.maintenance.fsck()).findings
    return await run.state


async def disturb(ff: Lab, chance: random.Random, run: Any) -> str:
    """Cancel or rerun the workflow or a member. Return the name of a successful member that runs again."""
    name, member = chance.choice([*(await members_of(ff, run.id)).items()])
    how = chance.choice(["cancel", "cancel member", "rerun", "rerun member", "rerun member"])
    with suppress(Refused):
        if how == "cancel":
            policy = chance.choice([*CancellationPolicy])
            await ff.backend.flow.cancel(FlowCancel(flow_id=run.id, cancellation_policy=policy))
        elif how == "cancel member":
            source = CancelSource.OPERATOR_OVERRIDE
            await ff.backend.execution.cancel(
                ExecutionCancel(execution_id=member.execution_id, source=source)
            )
        elif how == "rerun member":
            await ff.backend.execution.replay(ExecutionReplay(execution_id=member.execution_id))
            return name if member.public_state == "completed" else ""
        elif await run.state != "completed":
            await ff.backend.execution.replay(ExecutionReplay(execution_id=run.id))
    return ""


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_a_rerun_finishes_it_and_pays_nothing_twice(ff: Lab, seed: int) -> None:
    chance = random.Random(seed)
    graph = Graph(chance)
    share = chance.choice([0, 0.1, 0.5])
    broken.update(name for name in graph.tasks if chance.random() < share)
    run = await ff.submit(graph.last)
    again: Counter[str] = Counter()
    disturbances = chance.choice([0, 1, 2, 4, 6])
    for _ in range(disturbances):
        await ff.advance(seconds=chance.choice([0, 0, 60, 90, 150, 400, 3_000]))
        if chance.random() < 0.3:
            broken.clear()
        again[await disturb(ff, chance, run)] += 1
    state = await until_ended(ff, run)
    if not disturbances:
        assert state == ("completed" if graph.can_succeed() else "failed")
    if state != "completed":
        broken.clear()
        await ff.backend.execution.replay(ExecutionReplay(execution_id=run.id))
        assert await until_ended(ff, run) == "completed"
    assert await run.result() == graph.last.name
    for name, member in (await members_of(ff, run.id)).items():
        if name in graph.tasks:
            is_done = member.public_state == "completed"
            assert is_done <= len(paid[name] - refunded) <= is_done + again[name], name


@pytest.mark.parametrize("seed", range(SEEDS // 2))
async def test_a_caller_pays_for_all_or_nothing(ff: Lab, seed: int) -> None:
    graph, chance = Graph(random.Random(seed)), random.Random(-seed)
    run = await ff.submit(caller, seed)
    for _ in range(3):
        broken.update(name for name in graph.tasks if chance.random() < 0.3)
        await ff.advance(seconds=chance.choice([0, 60, 150, 400]))
        if chance.random() < 0.3:
            with suppress(Refused):
                await run.cancel()
        elif chance.random() < 0.3:
            broken.clear()
        if await until_ended(ff, run) == "completed":
            break
        assert set().union(*paid.values()) <= refunded
        await ff.backend.execution.replay(ExecutionReplay(execution_id=run.id))
        broken.clear()
    assert await run.result() == graph.last.name
    await until_ended(ff, run)
    calls = (await ff.backend.flow.list_members(FlowListMembers(flow_id=run.id))).members
    last = next(each.execution for each in reversed(calls) if each.name != "undo")
    for name, member in (await members_of(ff, last.execution_id)).items():
        if name in graph.tasks:
            assert len(paid[name] - refunded) == (member.public_state == "completed"), name
