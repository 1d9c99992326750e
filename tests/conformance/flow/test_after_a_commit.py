"""Some operations go on after their first commit. From then on, no answer may say that nothing was changed."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import pytest

from flowfabric.backends.composed.worker import register
from flowfabric.contract import limits
from flowfabric.contract.errors import OutcomeUnknown, ResourceExhausted, Unavailable
from flowfabric.contract.lease import Lease
from flowfabric.contract.limit import KindQuota
from flowfabric.contract.policies import KindDefaults
from flowfabric.contract.worker import WorkerRegister
from tests.conformance.flow.scenes import OTHER_SCENES, SCENES, finish
from tests.conformance.quota.killing import Process
from tests.conformance.world import World, command, policy


class Counting(Process):
    """A process that counts its commits down."""

    def __init__(self, world: World, commits: int) -> None:
        super().__init__(world.backend)
        self.flow = self.decided.store("flow")
        self.schedule = self.decided.store("schedule")
        self.world, self.commits_left = world, commits

    async def settle(self, asked):
        decision = await super().settle(asked)
        if decision.record is not None or decision.others:
            self.commits_left -= 1
            if self.commits_left == 0:
                await self.meanwhile()
        return decision

    async def meanwhile(self) -> None:
        """Follow the last commit."""

    async def call(self, name: str, subject, fields) -> None:
        if isinstance(subject, Lease):  # as the process that has given it out, it knows the run
            await self.decided.settling.settle_below([subject.execution_id])
        concept, _, verb = name.partition(".")
        await getattr(getattr(self, concept), verb)(command(name, subject, **fields))


class Stalled(Counting):
    """It stands still after a commit, while others do all work and retention removes it."""

    async def meanwhile(self) -> None:
        await finish(self.world)


class CutOff(Counting):
    """It gets no connection after a commit."""

    def __init__(self, world: World, commits: int, error: type[Exception]) -> None:
        super().__init__(world, commits)
        self.error = error

    async def reach(self, call, argument):
        if self.commits_left <= 0:
            raise self.error
        return await call(argument)


@pytest.mark.parametrize("scene", SCENES)
async def test_a_change_is_answered_although_its_runs_are_gone(world: World, scene) -> None:
    for commits in count(1):
        process = Stalled(world, commits)
        await process.call(*await scene(world))
        await finish(world)
        await world.advance(limits.FLOW_WRITTEN_WITHIN_MS)  # an undoing is kept that much longer
        assert await world.listed() == []
        if process.commits_left > 0:
            break
    assert commits > 1, "it has stood still once"


@pytest.mark.parametrize("scene", [*SCENES, *OTHER_SCENES])
async def test_trouble_after_a_change_is_an_unknown_outcome(world: World, scene) -> None:
    """`Unavailable` and `ResourceExhausted` say that nothing was changed."""
    for error in (Unavailable, ResourceExhausted):
        for commits in count(1):
            process = CutOff(world, commits, error)
            with suppress(OutcomeUnknown):
                await process.call(*await scene(world))
            await finish(world)
            if process.commits_left > 0:
                break
        assert commits > 1, "it was cut off once"


async def test_trouble_after_a_registration_is_an_unknown_outcome(world: World) -> None:
    process = CutOff(world, 0, Unavailable)
    defaults = (KindDefaults(kind="k", policy=policy(quota=KindQuota(max_running=1))),)
    fields = {"worker_id": "w", "worker_instance": "w-1", "lanes": ("default",), "defaults": defaults}
    with pytest.raises(OutcomeUnknown, match="the worker is registered"):
        await register(process.decided, world.backend.worker.register, WorkerRegister(**fields))
