"""Workflows as programs in other languages build them: member by member, while workers and operators act."""

from __future__ import annotations

import json
import random
from collections import Counter
from functools import partial
from typing import Any

from flowfabric.contract import limits
from flowfabric.contract.edge import EdgeSetPolicy, EdgeStage
from flowfabric.contract.execution import CancelSource, ExecutionCancel, ExecutionCreate, ExecutionCreated
from flowfabric.contract.flow import FlowAdd, FlowCreate, FlowDescribe, FlowListMembers, FlowSeal
from flowfabric.contract.flow_graph import member_id
from flowfabric.contract.ids import mint_execution_id
from flowfabric.contract.payloads import Payload
from flowfabric.contract.policies import ExecutionPolicy
from tests.simulator.history import History
from tests.simulator.loop import pause
from tests.simulator.outcome import NEVER, Outcome
from tests.simulator.persisting import persist


class Builder:
    def __init__(self, client: Any, event: dict[str, Any]) -> None:
        self._stores, self._event, self._chance = client.stores, event, random.Random(event["x"])
        self._client = client
        self.flow: Any = None

    async def _send(self, operation: Any, command: Any) -> Any:
        await pause(self._chance.choice([0] * 6 + [1, 2]))
        return await persist(lambda: operation(command))

    async def open(self) -> None:
        self.flow = mint_execution_id((await persist(self._stores.capabilities)).partitions)
        policy = ExecutionPolicy(retention_ms=self._event.get("keep_ms"))
        await self._send(
            self._stores.flow.create, FlowCreate(flow_id=self.flow, flow_kind="workflow", policy=policy)
        )

    async def fill(self) -> None:
        chance, made = self._chance, []
        for number, plan in enumerate(self._event["plans"]):
            member, upstreams = (
                member_id(self.flow, str(number)),
                chance.sample(made, chance.randint(0, len(made))),
            )
            if await self._add(member, plan, upstreams):
                made.append(member)
            else:
                cancel = ExecutionCancel(execution_id=member, source=CancelSource.OPERATOR_OVERRIDE)
                await self._send(self._stores.execution.cancel, cancel)
        if chance.random() < 0.8:
            await self._send(self._stores.flow.seal, FlowSeal(flow_id=self.flow))

    async def tidy(self) -> None:
        """End the wait of an empty workflow, and of members whose edges or cancel a failover has lost."""
        stores = self._stores
        await persist(partial(stores.flow.seal, FlowSeal(flow_id=self.flow)))
        for number in range(len(self._event["plans"])) if History.current.had("failover") else ():
            run = self._client.run(member_id(self.flow, str(number)))
            if await persist(run.state) == "delayed":
                await persist(run.cancel)
        # A late copy of a create makes a run anew once retention has removed it.
        replies = (call.reply for call in History.current.called("execution.create"))
        created = Counter(each.execution_id for each in replies if isinstance(each, ExecutionCreated))
        for member in (member_id(self.flow, str(number)) for number in range(len(self._event["plans"]))):
            if created[member] > 1 and self._event["kind"] == "brief":
                await persist(self._client.run(member).cancel)

    async def watch(self) -> None:
        """A workflow that is under way has all of its members."""
        flows = self._stores.flow
        for _ in range(12):
            await pause(3)
            before = await persist(lambda: flows.describe(FlowDescribe(flow_id=self.flow)))
            page = await persist(lambda: flows.list_members(FlowListMembers(flow_id=self.flow)))
            if before and page and before.completed_at_ms is None and len(page.members) < before.node_count:
                if before == await persist(lambda: flows.describe(FlowDescribe(flow_id=self.flow))):
                    History.current.violate("members of a live workflow are gone", before, self.flow)
                return

    async def _add(self, member: Any, plan: Any, upstreams: list[Any]) -> bool:
        stores, own = self._stores, {"flow_id": self.flow, "downstream_execution_id": member}
        create = ExecutionCreate(
            execution_id=member,
            kind=self._event["kind"],
            input=Payload(json.dumps({"plan": plan}).encode()),
            delay_until_ms=limits.TIMESTAMP_MAX_MS if upstreams else None,
        )
        await self._send(stores.execution.create, create)
        if not await self._send(stores.flow.add, FlowAdd(flow_id=self.flow, execution_id=member)):
            return False
        if need := self._chance.randint(0, len(upstreams)):
            await self._send(stores.edge.set_policy, EdgeSetPolicy(**own, need=need))
        for upstream in upstreams:
            edge = EdgeStage(**own, edge_id=member_id(upstream, member)[-36:], upstream_execution_id=upstream)
            if not await self._send(stores.edge.stage, edge):
                return False
        History.current.note("linked", member, upstreams=upstreams, need=need)
        return True


def check_order(outcome: Outcome, history: History) -> None:
    """A member with a far delay starts after its first dependency, or after as many as it needs."""
    done_at: dict[str, float] = {}
    for at, name, command in history.requests:
        if name == "execution.complete":
            done_at.setdefault(command.execution_id, at)
    for note in history.notes["linked"] if outcome.has_all_writes else ():
        began_at = min(outcome.leased_at[note.run].values(), default=NEVER)
        done = [each for each in note.upstreams if done_at.get(each, NEVER) <= began_at]
        if note.upstreams and len(done) < max(1, note.need) and not outcome.was_rerun(note.run):
            history.violate("a member starts before its dependencies", note, note.run)


def check_cancels(outcome: Outcome, history: History) -> None:
    """Only an operator takes the cancel of a run back that is no part of another."""
    if history.requested("execution.change_many") or not outcome.has_all_writes:
        return
    rerun = {each.execution_id for each in history.requested("execution.replay")}
    for call in history.called("flow.cancel", "execution.cancel"):
        run = outcome.runs.get(getattr(call.command, "flow_id", None) or call.command.execution_id)
        if (
            call.is_ok
            and run
            and run.info.flow_id is None
            and run.state != "cancelled"
            and run.info.execution_id not in rerun
        ):
            history.violate("a cancel is taken back", call.command, run.info.execution_id)


CHECKS = [check_order, check_cancels]
