"""A seed as a series of commands. Each choice follows from the seed and from the store's earlier replies."""

from __future__ import annotations

import asyncio
import json
import random
import uuid
from typing import Any

from flowfabric.contract.conditions import Single
from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.flow_graph import After, FlowMember
from flowfabric.contract.ids import ExecutionId, key_partition
from flowfabric.contract.lease import CALLER_GONE, Lease, LeaseTaken
from flowfabric.contract.payloads import Payload
from flowfabric.contract.policies import KindDefaults, StreamPolicy
from flowfabric.contract.states import BlockingReason, ExpireReason, FailureClass, FrameMode, GrantPurpose
from flowfabric.contract.step import StepDone
from tests.conformance.world import UNKNOWN, frame, policy, requiring, retrying, timing
from tests.differential.transcript import Transcript

NAMESPACES = ("default", "default", "default", "other")
LANES = ("default", "default", "Q_1", "q-1")
KINDS = ("k", "k", "k.b", "K_b")
WORKERS = ("a", "B", "a-b")
TEXTS = (
    "x",
    "X",
    "xy",
    "x y",
    "%",
    "x_",
    "\\",
    '"',
    "a=b",
    "ä",
    "Äb",
    "ß",
    "İ",
    "😀",
    "\uffff",
    "1",
    "1.0",
    "null",
    "x" * 200,
)
"""Stores might sort, match, cut or escape these in their own ways."""
TAGS = ("a.b", "a.bc", "a.b_", "a_.b")


class Dice(random.Random):
    def one(self, *options: Any) -> Any:
        return self.choice(options)

    def some(self, share: float, **fields: Any) -> dict[str, Any]:
        """Take each field with this chance, and one of its options."""
        return {name: self.choice([*options]) for name, options in fields.items() if self.random() < share}

    def uuid(self) -> str:
        return str(uuid.UUID(int=self.getrandbits(128), version=4))

    def recent(self, items: list[Any]) -> Any:
        return items[-1 - int(self.expovariate(0.3)) % len(items)]


class Player:
    """Clients, workers and operators of one store."""

    def __init__(self, transcript: Transcript, seed: int, partitions: int, *, takes_turns: bool) -> None:
        self.world, self.call, self.note = transcript.world, transcript.call, transcript.note
        self.dice = dice = Dice(seed)
        self.runs: list[ExecutionId] = [UNKNOWN.replace("fp:7", "fp:0")]
        self.touched: set[ExecutionId] = set()
        self._partitions, self._takes_turns = partitions, takes_turns
        self._priorities = (
            (0,) if takes_turns else (0, 1, 9_000)
        )  # on Valkey, urgent runs can hide a line's head
        self._creates: list[dict[str, Any]] = []
        self._leases: list[Lease] = []
        self._sequences: dict[str, int] = {}
        self._unusual = dice.one(0.05, 0.2, 0.4)
        """The share of options that are set. Native code has short ways for runs without any."""
        acts = {self.create: 4, self.claim: 5, self.finish: 4, self.hold: 4, self.stream: 3, self.operate: 4}
        acts |= {self.relate: 1, self.claim_early: 1, self.grant: 1, self.register: 2, self.wait: 3}
        self._acts = [act for act, weight in acts.items() for _ in range(weight * dice.one(1, 1, 3))]

    async def act(self) -> None:
        self.world.clock.advance(self.dice.one(0, 1, 1, 7))
        await self.dice.choice(self._acts)()

    async def wait(self) -> None:
        self.world.clock.advance(self.dice.one(0, 0, 1, 300, 500, 1_000, 3_000, 9_000, 60_000))
        if self.dice.random() < 0.7:
            for _ in range(self._partitions):  # on Valkey, a round may meet only outdated hints
                await self.world.advance(0)

    # Clients ------------------------------------------------------------------------------------------------------

    async def create(self) -> None:
        if self.dice.random() < 0.7:
            await self.call("execution.create", **self._new_run())
            return
        runs = [self._new_run() for _ in range(self.dice.randint(1, 4))]
        for field in ("execution_id", "idempotency_key"):  # of two rivals in a batch, either may win
            runs = [*{each.get(field, at): each for at, each in enumerate(runs)}.values()]
        await self.call("execution.create_many", executions=tuple(ExecutionCreate(**each) for each in runs))

    def _new_run(self) -> dict[str, Any]:
        dice, kind = self.dice, self.dice.choice(KINDS)
        if self._creates and dice.random() < 0.15:
            return dice.recent(self._creates)
        fields = dice.some(0.5, lane=LANES, tags=[self._tags()], input=[self._payload()]) | dice.some(
            self._unusual,
            namespace=NAMESPACES,
            priority=self._priorities,
            creator=TEXTS[:-1],
            idempotency_key=TEXTS[:3],
            delay_until_ms=self._instants(),
            deadline_at_ms=self._instants(),
        )
        turns = dice.one({}, {"fairness_key": "a"}, {"fairness_key": "b", "weight": 3.0})
        if (
            self._takes_turns and "delay_until_ms" not in fields
        ):  # runs of one instant get their places in any order
            fields |= turns
        key = fields.get("idempotency_key")
        partition = key and key_partition(
            fields.get("namespace", "default"), key, self.world.backend.partitions
        )
        run = self._run() if dice.random() < 0.05 else self._new_id(partition)
        self._creates.append({"execution_id": run, "kind": kind, "policy": self._policy(kind), **fields})
        return self._creates[-1]

    def _policy(self, kind: str) -> Any:
        """One kind needs a capability, so a queue has one route for each kind."""
        some = self.dice.some
        fields = some(
            self._unusual,
            retry_policy=(retrying(2, 0).retry_policy, retrying(1, 500).retry_policy),
            timeout_policy=[
                timing(**some(0.6, attempt_timeout_ms=(300, 3_000), execution_deadline_ms=(9_000, 60_000)))
            ],
            max_reclaim_count=(0, 1),
            reclaim_grace_ms=(0, 500),
            max_replay_count=(0, 1),
            dedup_window_ms=(1_000, 9_000),
            retention_ms=(0, 1_000, 9_000),
            stream_policy=[
                StreamPolicy(**some(0.7, retention_maxlen=(1, 2, 5), retention_ttl_ms=(500, 3_000)))
            ],
        )
        if kind == KINDS[-1]:
            fields["routing_requirements"] = requiring("gpu").routing_requirements
        return policy(**fields) if fields else None

    async def relate(self) -> None:
        dice = self.dice
        members = tuple(
            FlowMember(
                name=name,
                kind="k",
                policy=self._policy("k"),
                tags=self._tags(),
                **dice.some(0.6 * (name != "a"), after=[(After(name="a"),)]),
            )
            for name in "abc"[: dice.randint(1, 3)]
        )
        if self._leases and dice.random() < 0.5:
            await self.call("flow.call", self._lease(), name=dice.one("c", "d"), members=members)
        else:
            await self.call(
                "flow.create", flow_id=self._new_id(), flow_kind="f", members=members, tags=self._tags()
            )

    # Workers ------------------------------------------------------------------------------------------------------

    async def claim(self) -> None:
        """The order of claims is exact on one route of one partition. Other claims take all that fits."""
        dice = self.dice
        fields = self._worker() | {"lease_ttl_ms": dice.one(500, 3_000, 60_000, 60_000)}
        fields |= {"namespace": dice.choice(NAMESPACES), "capabilities": dice.one((), ("gpu", "eu"))}
        if self._partitions == 1 and dice.random() < 0.7:
            fields |= {
                "lanes": (dice.choice(LANES),),
                "kinds": (dice.choice(KINDS),),
                "claim_id": dice.uuid(),
            }
            fields["max_tasks"] = dice.one(1, 1, 3)
            leases = [*await self.world.claim(**fields)]
            if leases and dice.random() < 0.2:
                assert {each.lease_id for each in await self.world.claim(**fields)} == {
                    each.lease_id for each in leases
                }
        else:
            fields |= {"lanes": dice.one(LANES[:1], LANES[1:]), "max_tasks": dice.one(1, 3, 100)}
            leases = []
            while more := await self.world.claim(**fields):
                leases += more
        leases.sort(key=lambda each: each.execution_id)
        self.note("lease.claim", fields, leases)
        self._keep(*leases)

    async def claim_early(self) -> None:
        """A claim waits for a new run. Valkey leases it as a part of its creation."""
        worker = self._worker()
        run = {
            "kind": "k",
            "lane": "early",
            "tags": self._tags(),
            "input": self._payload(),
            "policy": self._policy("k"),
        }
        while await self.world.claim(**worker, lanes=("early",)):
            pass
        async with asyncio.TaskGroup() as group:
            claim = group.create_task(self.world.claim(**worker, lanes=("early",), wait_ms=20_000))
            for _ in range(3):
                await self.world.lane.list()
            await self.call("execution.create", self._new_id(), **run)
        self.note("lease.claim", worker, claim.result())
        self._keep(*claim.result())

    async def grant(self) -> None:
        dice, run, worker = self.dice, self._run(), self._worker()
        options = dice.some(0.3, purpose=GrantPurpose, grant_ttl_ms=[300], capabilities=[("gpu",)])
        await self.call("lease.grant", run, **worker, **options)
        if dice.random() < 0.7 and isinstance(
            taken := await self.call("lease.claim_granted", run, **worker), LeaseTaken
        ):
            self._keep(taken.lease)

    async def finish(self) -> None:
        """End attempts, some of them together: stores gather such calls."""
        if not self._leases:
            return
        dice, lease = self.dice, self._lease()
        if dice.random() < 0.4:
            why = dice.some(0.7, failure_class=FailureClass, category=("a", "A", "b"), message=TEXTS)
            await self.call("execution.fail", lease, **why)
        else:
            others = [self._lease() for _ in range(dice.one(0, 0, 3))]
            leases = {each.execution_id: each for each in (*others, lease)}.values()
            calls = [(each, dice.some(0.5, result=[self._payload()], actor=TEXTS[:2])) for each in leases]
            for _ in range(dice.one(1, 1, 2)):
                replies = await self.world.race(
                    *(self.world.execution.complete(each, **more) for each, more in calls)
                )
                self.note("execution.complete", [(each.execution_id, more) for each, more in calls], replies)
        if dice.random() < 0.8:
            self._leases.remove(lease)

    async def hold(self) -> None:
        if not self._leases:
            return
        dice = self.dice
        timeout = dice.some(
            0.6, timeout_at_ms=self._instants(), timeout_behavior=("fail", "resume", "expire")
        )
        name, fields = dice.one(
            ("lease.renew", dice.some(0.5, lease_ttl_ms=(500, 60_000))),
            ("lease.release", {"reason": dice.one("released", CALLER_GONE)}),
            ("execution.cancel", {"source": "lease_holder"}),
            ("execution.delay", {"delay_until_ms": dice.choice(self._instants())}),
            ("execution.wait_children", {}),
            ("execution.progress", dice.some(0.7, percent=(0.0, 1 / 3, 100.0), message=TEXTS)),
            ("suspension.suspend", {"condition": Single(waitpoint="w"), **timeout}),
            ("step.store", {"steps": (StepDone(name=dice.choice(TEXTS), payload=self._payload()),)}),
            ("step.restart", {"input": self._payload()}),
        )
        lease = self._lease()
        if name == "suspension.suspend":
            await self.call("suspension.create_waitpoint", lease, key="w")
        await self.call(name, lease, **fields)

    async def stream(self) -> None:
        if not self._leases:
            return
        dice, lease = self.dice, self._lease()
        for _ in range(dice.one(1, 1, 3)):
            first = max(1, self._sequences.get(lease.attempt_id, 0) + dice.one(1, 1, 1, 1, 1, 0, -1, 2))
            modes = dice.choices(dice.one([FrameMode.DURABLE], [*FrameMode]), k=dice.one(1, 1, 2, 7))
            frames = tuple(
                frame(
                    sequence,
                    self._payload().data,
                    mode=mode,
                    ttl_ms=dice.one(300, 3_000) if mode is FrameMode.BEST_EFFORT else None,
                    **dice.some(0.2, frame_type=["t"], correlation_id=TEXTS[:-1]),
                )
                for sequence, mode in enumerate(modes, first)
            )
            if reply := await self.call("stream.append", lease, frames=frames):
                self._sequences[lease.attempt_id] = reply.last_sequence

    async def register(self) -> None:
        dice, worker, kind = self.dice, self._worker(), self.dice.choice(KINDS)
        defaults = KindDefaults(
            kind=kind,
            policy=self._policy(kind),
            **dice.some(0.4, lane=LANES, priority=self._priorities, about=TEXTS),
        )
        options = dice.some(
            0.4,
            liveness_ttl_ms=(500, 9_000),
            defaults=[(defaults,)],
            slots=(1, 9),
            kinds=[(kind,)],
            draining=[True],
        )
        name, fields = dice.one(
            *3 * [("worker.register", {**worker, "lanes": LANES[1:], **options})],
            ("worker.heartbeat", {}),
            ("worker.mark_dead", dice.some(0.5, ends_leases=[True], reason=TEXTS)),
            ("worker.expire", {}),
        )
        fields |= {"worker_instance": worker["worker_instance"], "namespace": dice.choice(NAMESPACES)}
        await self.call(name, **fields)

    # Operators ----------------------------------------------------------------------------------------------------

    async def operate(self) -> None:
        dice, by_operator = self.dice, {"source": "operator_override"}
        if dice.random() < 0.1:
            state = dice.one(*5 * ["active"], "paused", "draining", "disabled")
            await self.call("lane.set_state", lane=dice.choice(LANES[1:]), state=state)
            return
        name, fields = dice.one(
            *3 * [("execution.replay", {})],
            *((f"execution.{verb}", by_operator) for verb in ("cancel", "complete", "fail")),
            *((f"execution.{verb}", {}) for verb in ("promote", "unblock", "trim")),
            ("execution.expire", {"reason": dice.one(*ExpireReason)}),
            ("execution.block", dice.some(0.5, reason=BlockingReason, detail=TEXTS)),
            *2 * [("execution.set_tags", {"tags": self._tags()})],
            ("execution.change_priority", {"priority": dice.choice(self._priorities)}),
            ("execution.set_deadline", {"deadline_at_ms": dice.one(None, *self._instants())}),
            ("lease.revoke", {}),
            (
                "lease.expire",
                dice.some(
                    0.5, outage_ended_at_ms=[self.world.now_ms - 300], due_at_ms=[self.world.now_ms - 100]
                ),
            ),
            ("signal.send", {"key": "w", **dice.some(0.3, delay_ms=[500], payload=[self._payload()])}),
            ("suspension.resume", {}),
        )
        await self.call(name, self._run(), **fields)

    # Choices ------------------------------------------------------------------------------------------------------

    def _keep(self, *leases: Lease) -> None:
        self._leases += leases
        self.runs += [each.execution_id for each in leases]
        self.touched.update(each.execution_id for each in leases)

    def _new_id(self, partition: int | None = None) -> ExecutionId:
        partition = self.dice.randrange(self._partitions) if partition is None else partition
        run = ExecutionId(f"{{fp:{partition}}}:{self.dice.uuid()}")
        self.runs.append(run)
        self.touched.add(run)
        return run

    def _run(self) -> ExecutionId:
        run = self.dice.recent(self.runs)
        self.touched.add(run)
        return run

    def _lease(self) -> Lease:
        lease = self.dice.recent(self._leases)
        self.runs.append(lease.execution_id)
        self.touched.add(lease.execution_id)
        return lease

    def _worker(self) -> dict[str, str]:
        name = self.dice.choice(WORKERS)
        return {"worker_id": name, "worker_instance": f"{name}-1"}

    def _instants(self) -> list[int]:
        return [self.world.now_ms + ms for ms in (-5, 0, 500, 3_000, 9_000, 60_000)]

    def _tags(self) -> dict[str, str]:
        return {name: self.dice.one("", *TEXTS) for name in self.dice.sample(TAGS, self.dice.one(1, 1, 3))}

    def _payload(self) -> Payload:
        dice = self.dice
        value = dice.one(None, 1, 1.0, 2**60 + 1, [], [None], {}, {"c": None}, {"c": "ä\0"}, "x" * 9_000)
        return Payload(json.dumps({dice.one("a", "b"): value}).encode())
