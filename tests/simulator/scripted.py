"""Workers as programs in other languages build them, and a scheduler of their own that hands out grants.

They use the operations that Python's tasks leave out: each way for a wait to time out, all modes of frames, releases.
A run's input is a list of moves. Each move is made once, so every lease goes on where the last one has stopped.
"""

from __future__ import annotations

import asyncio
import json
import random
from functools import partial
from typing import Any

import msgspec

from flowfabric.contract import conditions
from flowfabric.contract.budget import BudgetReserve, BudgetSpend, UsageApplied
from flowfabric.contract.execution import ExecutionCreate, ExecutionReadInfo
from flowfabric.contract.flow import FlowAdd, FlowCall, FlowCreate
from flowfabric.contract.flow_graph import After, FlowMember, member_id
from flowfabric.contract.lease import LeaseGrant, LeaseGranted
from flowfabric.contract.payloads import Payload
from flowfabric.contract.policies import ExecutionPolicy
from flowfabric.contract.states import FailureClass
from flowfabric.contract.suspension import Suspend, Suspended, TimeoutBehavior
from flowfabric.payloads.settings import with_codec
from flowfabric.worker.manual import WorkerClient
from tests.simulator.history import History
from tests.simulator.loop import Process, now, pause
from tests.simulator.network import Stores
from tests.simulator.persisting import persist, try_once

KIND = QUEUE = "script"
WORKERS, SLOTS = 2, 2
RESULT = ["scripted"]
CONDITIONS = {
    "time": conditions.TimeoutOnly(),
    "operator": conditions.OperatorOnly(),
    "one": conditions.Single(waitpoint="wait"),
    "two": conditions.Count(n=2, waitpoints=("wait", "wait2"), distinct="waitpoints"),
}

Script = dict[str, Any]
"""`plan`, the moves of a run, and its `policy`."""


def _fields(script: Script) -> dict[str, Any]:
    policy = msgspec.convert(script.get("policy", {}), ExecutionPolicy)
    return {"kind": KIND, "lane": QUEUE, "input": Payload(json.dumps(script).encode()), "policy": policy}


def command_of(event: dict[str, Any], run: Any) -> ExecutionCreate | FlowCreate:
    """Return the command that creates a single run, or a workflow whose last member waits for the others."""
    *others, last = event["scripts"]
    if not others:
        return ExecutionCreate(execution_id=run, idempotency_key=event["id"], **_fields(last))
    members = [FlowMember(name=str(number), **_fields(each)) for number, each in enumerate(others)]
    after = tuple(After(each.name, f"/results/{each.name}") for each in members)
    join = msgspec.convert({"name": "last", "kind": KIND} | event.get("join", {}), FlowMember)
    members.append(
        msgspec.structs.replace(
            join, after=after, **_fields(last | {"results": {each.name: None for each in members}})
        )
    )
    return FlowCreate(flow_id=run, flow_kind="workflow", members=tuple(members))


def start_workers(network: Any, seed: str) -> list[Process]:
    processes = [Process(f"scripted{number}") for number in range(WORKERS)]
    for process in processes:
        process.start(_work(network, process.name, random.Random(f"{seed}/{process}")))
    return processes


async def _work(network: Any, name: str, chance: random.Random) -> None:
    async def connect() -> Stores:
        return Stores(network)

    stores = with_codec(await connect())
    options = {"queues": [QUEUE], "tasks": [KIND], "max_concurrent": SLOTS, "lease_ttl": 4}
    worker = WorkerClient(stores, worker_id=name, instance=name, stores_factory=connect, **options)
    await persist(worker.__aenter__)

    async def serve() -> None:
        while True:
            if task := await try_once(_claim(worker, stores, chance)):
                await Moves(task, stores).make()
            else:
                await pause(0.1)

    await asyncio.gather(*(try_once(serve()) for _ in range(SLOTS)))


async def _claim(worker: WorkerClient, stores: Any, chance: random.Random) -> Any:
    """Claim a run, or get a grant for the next one or for any that was seen. Some grants are used late, or never."""
    if chance.random() < 0.4:
        return await worker.claim_next(wait_ms=3_000)
    seen = [note.run for note in History.current.notes["moves"][-4:]]
    which = {"execution_id": chance.choice(seen)} if seen and chance.random() < 0.3 else {"lanes": (QUEUE,)}
    name = worker.registration.worker_id
    grant = await stores.lease.grant(
        LeaseGrant(worker_id=name, worker_instance=name, grant_ttl_ms=2_000, **which)
    )
    if not isinstance(grant, LeaseGranted):
        return None
    await pause(chance.choice([0, 0, 0, 1, 1, 3]))
    return await persist(partial(worker.claim_from_grant, grant))


class Moves:
    """The moves under one lease. Each method `do_...` returns whether the run is still held."""

    def __init__(self, task: Any, stores: Any) -> None:
        self.task, self.stores = task, stores
        self.own = {"execution_id": task.execution_id, "fence": task.lease.fence}

    def note(self, event: str, **fields: Any) -> None:
        about = {"epoch": self.task.lease_epoch, "attempt": self.task.attempt_index}
        History.current.note(event, self.task.execution_id, **about, **fields)

    async def make(self) -> None:
        task, began = self.task, now()
        script, is_held = json.loads(task.input_payload.data), True
        plan = script["plan"]
        if "results" in script and not (any(script["results"].values()) or History.current.had("failover")):
            History.current.violate("a member lacks the results of others", script, task.execution_id)
        self.note("moves")
        while is_held and not task.lost.is_set():
            worked_until = now()
            number = History.current.count(task.execution_id, "move")
            move = plan[number - 1] if number <= len(plan) else {"do": "complete"}
            is_held = await try_once(getattr(self, f"do_{move['do']}")(move | {"name": f"move{number}"}))
            self.note("held", began=began, until=worked_until, has_gate=task.lease.policy.quota_ids)
        task.abandon()

    async def _end(self, call: Any, *args: Any, **options: Any) -> bool:
        await persist(partial(call, *args, **options))
        return False

    async def do_work(self, move: dict[str, Any]) -> bool:
        await pause(move["seconds"])
        return True

    async def do_complete(self, _: Any) -> bool:
        self.note("returns", value=RESULT)
        return await self._end(self.task.complete, json.dumps(RESULT).encode())

    async def do_fail(self, _: Any) -> bool:
        return await self._end(self.task.fail, "not yet")

    async def do_give_up(self, _: Any) -> bool:
        return await self._end(self.task.fail, "it cannot be done", failure_class=FailureClass.PERMANENT)

    async def do_cancel(self, _: Any) -> bool:
        return await self._end(self.task.cancel)

    async def do_release(self, _: Any) -> bool:
        return await self._end(self.task.release)

    async def do_abandon(self, _: Any) -> bool:
        return False

    async def do_delay(self, move: dict[str, Any]) -> bool:
        return await self._end(self.task.delay, await self.stores.now_ms() + move["seconds"] * 1_000)

    async def do_wait_children(self, _: Any) -> bool:
        return await self._end(self.task.wait_children)

    async def do_write(self, move: dict[str, Any]) -> bool:
        for number, mode in enumerate(move["modes"]):
            name = f"{move['name']}.{number}"
            payload, ttl_ms = (
                Payload(json.dumps({name: 1}).encode()),
                1_000 if mode == "best_effort" else None,
            )
            self.note("writing", name=name, mode=mode)
            await self.task.append_frame_with_mode("event", payload, mode=mode, ttl_ms=ttl_ms)
            self.note("written", name=name, mode=mode)
        return True

    async def do_spend(self, move: dict[str, Any]) -> bool:
        """Reserve, and report usage if there was room."""
        budgets, tokens = self.stores.budget, {"tokens": move["tokens"]}
        reserve = BudgetReserve(**self.own, amounts=tokens, report_id=f"for {move['name']}")
        if self.task.lease.policy.budget_ids and isinstance(
            await persist(partial(budgets.reserve, reserve)), UsageApplied
        ):
            about = {"namespace": "default", "kind": KIND, "name": move["name"], "began": now(), **tokens}
            self.note("spending", **about)
            if await persist(
                partial(budgets.spend, BudgetSpend(**self.own, usage=tokens, report_id=move["name"]))
            ):
                self.note("spent", **about)
        return True

    async def do_wait(self, move: dict[str, Any], **fields: Any) -> bool:
        fields = fields or {"condition": CONDITIONS[move["until"]]}
        if "seconds" in move:
            fields["timeout_at_ms"] = await self.stores.now_ms() + move["seconds"] * 1_000
            fields["timeout_behavior"] = TimeoutBehavior(move["then"])
        reply = await persist(partial(self.stores.suspension.suspend, Suspend(**self.own, **fields)))
        return reply is not None and not isinstance(reply, Suspended)

    async def do_call(self, move: dict[str, Any]) -> bool:
        """Call a run, and wait for it unless the move says `outlives`."""
        member = FlowMember(name=move["name"], **_fields(move["script"]))
        call = FlowCall(**self.own, name=move["name"], members=(member,), outlives=move.get("outlives") == 1)
        called = await persist(partial(self.stores.flow.call, call))
        if called is None or called.has_ended or "outlives" in move:
            return True
        ended = conditions.Single(waitpoint=called.waitpoint)
        return await self.do_wait(move, condition=ended, calls=(called.child_id,))

    async def do_add(self, move: dict[str, Any]) -> bool:
        """Add a member to the run's own workflow."""
        run, stores = self.task.execution_id, self.stores
        if flow := (await stores.execution.read_info(ExecutionReadInfo(execution_id=run))).flow_id:
            member = member_id(run, move["name"])
            create = ExecutionCreate(execution_id=member, **_fields(move["script"]))
            await persist(partial(stores.execution.create, create))
            add = FlowAdd(flow_id=flow, execution_id=member, by=run, by_fence=self.own["fence"])
            await persist(partial(stores.flow.add, add))
        return True


def draw_script(chance: random.Random, depth: int = 0) -> Script:
    """Return up to seven moves, and a policy."""
    policies = [
        (0.7, {"retry_policy": {"max_retries": 2}}),
        (0.3, {"reclaim_grace_ms": chance.choice([1_000, 4_000])}),
        (0.3, {"max_reclaim_count": chance.choice([0, 1])}),
        (0.4, {"quota_ids": ["gate"]}),
        (0.3, {"budget_ids": ["tokens"], "estimate": {"tokens": 12}}),
        (0.2, {"timeout_policy": {chance.choice(["attempt_timeout_ms", "execution_deadline_ms"]): 3_000}}),
        (0.2, {"stream_policy": {"retention_ttl_ms": 600_000}}),
    ]
    policy = {name: each[name] for share, each in policies if chance.random() < share for name in each}
    return {
        "plan": [_draw_move(chance, depth) for _ in range(chance.randint(0, 7 - 2 * depth))],
        "policy": policy,
    }


def _draw_move(chance: random.Random, depth: int) -> dict[str, Any]:
    weights = {
        "work": 6,
        "wait": 6,
        "write": 3,
        "spend": 3,
        "call": 4 * (depth < 2),
        "add": depth < 2,
        "delay": 1,
    }
    weights |= {"fail": 2, "release": 1, "abandon": 1, "wait_children": 1, "give_up": 0.5, "cancel": 0.5}
    (do,) = chance.choices([*weights], [*weights.values()])
    move: dict[str, Any] = {"do": do}
    if do in ("work", "delay") or (do in ("wait", "call") and chance.random() < 0.7):
        move["seconds"] = chance.choice([0, 1, 1, 2, 3, 5])
    if do in ("wait", "call"):
        move["then"] = chance.choice(["resume"] * 4 + [each.value for each in TimeoutBehavior] + ["escalate"])
    if do == "wait":
        move["until"] = chance.choice([each for each in CONDITIONS if each != "time" or "seconds" in move])
    if do == "spend":
        move["tokens"] = chance.choice([1, 6, 20])
    if do == "write":
        move["modes"] = chance.choices(
            ["durable", "summary", "best_effort", "best_effort"], k=chance.randint(1, 3)
        )
    if do in ("call", "add"):
        move["script"] = draw_script(chance, depth + 1)
    if do == "call" and chance.random() < 0.4:
        move["outlives"] = chance.randrange(2)
    return move
