"""Clients and operators: they carry out the events of a scenario through the simulated network."""

from __future__ import annotations

import asyncio
import contextlib
import random
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from flowfabric import File, ResultTimeout, SubmitManyFailed, TaskCancelled, TaskExpired, TaskFailed
from flowfabric.client.facade import Client
from flowfabric.contract import budget, execution, quota, worker
from flowfabric.contract.errors import (
    ExecutionNotTerminal,
    OutcomeUnknown,
)
from flowfabric.contract.execution_changes import (
    ExecutionBlock,
    ExecutionChangePriority,
    ExecutionSetDeadline,
    ExecutionSetTags,
    ExecutionUnblock,
)
from flowfabric.contract.execution_lists import REPLAYED, ExecutionChangeMany
from flowfabric.contract.flow import FlowCancel, FlowDescribe
from flowfabric.contract.ids import mint_execution_id
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.lease import LeaseRevoke
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import FLOW_LANE, UNDOES_TAG, CancellationPolicy
from flowfabric.contract.states import CancelSource, LaneState, PublicState
from flowfabric.contract.suspension import SuspensionResume
from flowfabric.contract.versions import VersionRetire
from flowfabric.payloads.settings import with_codec
from flowfabric.worker.members import read_members
from tests.simulator import chats, lurking, relays, reviewing, sagas, saving, scripted, successes, tasks
from tests.simulator.cluster import Cluster
from tests.simulator.history import History
from tests.simulator.loop import Loop, Process, now, pause
from tests.simulator.network import Stores
from tests.simulator.persisting import persist, try_once
from tests.simulator.rerun_checks import PIVOT
from tests.simulator.stepwise import Builder

BY_OPERATOR = "by an operator"
PATIENCE_S = 30
"""How long an operator waits for a moment in a run, or follows its stream."""


def _task_of(event: dict[str, Any]) -> Any:
    names = ("delay", "deadline", "priority", "fairness_key", "quota", "budget", "estimate")
    task = tasks.app(2 if "novel" in event else 1).find(event["kind"])
    return task.using(**{name: event[name] for name in names if name in event})


class Clients:
    def __init__(self, cluster: Cluster) -> None:
        stores = with_codec(Stores(cluster.network, timeout_s=20.0))
        self.of = {
            namespace: Client(stores, namespace=namespace, follow=stores.follow, now_ms=stores.now_ms)
            for namespace in cluster.namespaces
        }
        self._runs: dict[str, asyncio.Future[Any]] = defaultdict(Loop.current.create_future)
        """The client and the run of each submission; None if it was refused."""
        self._moments: dict[tuple[str, str, int], asyncio.Event] = defaultdict(asyncio.Event)
        self._process = Process("service")
        self.builders: list[Builder] = []
        names = ("on_hard_limit", "per", "reset_interval_ms")
        self._of_budget = {name: cluster.setup[name] for name in names if name in cluster.setup}
        History.current.on_note = self._hear

    def _hear(self, note: Any) -> None:
        self._moments[note.run, note.event, History.current.count(note.run, f"note {note.event}")].set()
        if note.event == "token":
            self._process.start(self._call_back(note))
        elif note.event == "wants_file":
            self._process.start(self._send_file(note))

    async def _send_file(self, note: Any) -> None:
        await try_once(self.of["default"].run(note.run).signal(note.name, File.at(relays.SOURCE)))

    async def _call_back(self, note: Any) -> None:
        await pause(note.seconds)
        value, began = f"message {History.current.count('', 'message')}", now()
        client, is_batch = self.of[note.namespace], History.current.count("", "callback") % 2

        async def signal() -> Any:
            if not is_batch:
                return await client.signal(note.token, value, idempotency_key=value)
            (answer,) = await client.signal_many({note.token: value}, idempotency_key=value)
            if isinstance(answer, Exception):
                raise answer
            return answer

        if await persist(signal) is not None:
            History.current.note("signalled", note.run, name=note.name, value=value, began=began, key=value)

    async def create_limits(self) -> None:
        """Create the quota and the budget that tasks name, where they are missing."""
        for namespace, client in self.of.items():
            stores = client.stores
            gate = quota.QuotaCreate(
                namespace=namespace, quota_id="gate", max_running=tasks.MAX_RUNNING["gated"]
            )
            tokens = budget.BudgetCreate(
                namespace=namespace,
                budget_id="tokens",
                hard={"tokens": tasks.BUDGET},
                **self._of_budget,
            )
            await persist(lambda: stores.quota.create(gate))  # noqa: B023 -- awaited here
            await persist(lambda: stores.budget.create(tokens))  # noqa: B023 -- awaited here

    async def play(self, events: list[dict[str, Any]]) -> None:
        """Carry out events, each at its time."""
        submitted = {event["id"] for event in events if "id" in event}

        async def carry_out(event: dict[str, Any]) -> None:
            await pause(event.get("t", 0))
            await getattr(self, f"_{event['act']}")(event)

        await asyncio.gather(
            *(carry_out(each) for each in events if "run" not in each or each["run"] in submitted)
        )

    async def _submit(self, event: dict[str, Any]) -> None:
        task = _task_of(event).using(idempotency_key=event.get("key", event["id"]))
        arguments = {name: event[name] for name in ("plan", "tenant", "novel") if name in event}
        await self._send(event, lambda client: client.submit(task, **arguments))

    async def _submit_many(self, event: dict[str, Any]) -> None:
        arguments = [{"plan": plan} for plan in (event["plan"], *event["plans"])]
        keys = [f"many {event['id']} {n}" for n in range(len(arguments))]

        async def submit(client: Client) -> Any:
            try:
                return (await client.submit_many(_task_of(event), arguments, keys=keys, chunk=2))[0]
            except SubmitManyFailed as failed:
                raise failed.exceptions[-1] from None

        await self._send(event, submit)

    async def _submit_workflow(self, event: dict[str, Any]) -> None:
        app = tasks.app(1)
        flow = app.workflow("workflow", quota=event.get("quota"))
        simple, task = app.tasks["simple"], app.tasks[event["kind"]]
        parts = [flow.add(task.using(name=f"part{n}"), plan=plan) for n, plan in enumerate(event["plans"])]
        joined: Any = [part.result for part in parts]
        match event["join"]:
            case "first":
                joined = flow.first(parts).result
            case "quorum":
                joined = flow.quorum(parts, need=2).result
            case "let_run":
                joined = flow.first(parts, let_run=True).result
            case "outcomes":
                joined = flow.outcomes(parts).result
            case "chain":
                plan = [{"do": "give", "name": "input", "value": joined[0]}, *event["plan"]]
                joined[0] = flow.add(simple.using(name="middle"), plan=plan).result
        plan = [
            {"do": "give", "name": "input", "value": joined},
            {"do": "step", "name": "last", "seconds": 0},
        ]
        last = flow.add(simple.using(name="last"), plan=plan)
        if event.get("is_joined"):  # its result is not that of a task
            last = flow.outcomes([last, *parts[:1]]) if event["join"] == "all" else flow.first([last])
        await self._send(event, lambda client: client.submit(last, idempotency_key=f"workflow {event['id']}"))

    async def _redo(self, event: dict[str, Any]) -> None:
        """Submit a run, and rerun it from a step in its middle if it succeeds."""
        before, after = event["before"], [{"do": "step", "name": PIVOT, "seconds": 0}, *event["plan"]]
        await self._submit(event | {"plan": [*before, *after]})
        _, run = await self._runs[event["id"]] or (None, None)
        if run and await try_once(run.result(timeout=PATIENCE_S)):
            epoch = max(each.epoch for each in History.current.notes["returns"] if each.run == run.id)
            for name in (PIVOT, f"{PIVOT}-renamed"):
                if await persist(partial(run.rerun, from_step=name, expected_replay_count=0)):
                    names = {
                        "before": [each["name"] for each in before],
                        "after": [each["name"] for each in after],
                    }
                    History.current.note("redone", run.id, epoch=epoch, **names)
                    return

    async def _build_workflow(self, event: dict[str, Any]) -> None:
        builder = Builder(client := self.of["default"], event)
        self.builders.append(builder)
        await builder.open()
        self._runs[event["id"]].set_result((client, client.run(builder.flow)))
        await builder.fill()
        if "keep_ms" in event:
            await builder.watch()

    async def _submit_relay(self, event: dict[str, Any]) -> None:
        task = tasks.app(1).tasks["relay"].using(idempotency_key=event["id"])
        await self._send(event, lambda client: client.submit(task, File.at(relays.SOURCE), event["route"]))
        _, run = await self._runs[event["id"]] or (None, None)
        if file := run and await try_once(run.result(timeout=PATIENCE_S)):
            await relays.read(run.id, file)

    async def _submit_saga(self, event: dict[str, Any]) -> None:
        app, key = tasks.app(1), event["id"]
        if "in_workflow" in event:
            last = app.workflow("workflow").add(app.tasks["saga"], event["plan"])
            await self._send(event, lambda client: client.submit(last, idempotency_key=key))
        else:
            task = app.tasks["saga"].using(idempotency_key=key)
            await self._send(event, lambda client: client.submit(task, event["plan"]))
        if found := await self._runs[key]:
            await asyncio.gather(
                sagas.operate(*found, event["moves"]), chats.send(found[1], event.get("mail", []))
            )
            if "again" in event:
                await successes.operate(found[1], *event["again"])

    async def _submit_script(self, event: dict[str, Any]) -> None:
        client = self.of["default"]
        # The id is of a key, so a workflow is kept until late copies of its create have come.
        of_key = uuid.uuid5(uuid.uuid4(), event["id"])
        partitions = (await persist(client.stores.capabilities)).partitions
        run = mint_execution_id(partitions, idempotency_key=event["id"], value=of_key)
        store = client.stores.flow if len(event["scripts"]) > 1 else client.stores.execution
        is_created = await persist(partial(store.create, scripted.command_of(event, run)))
        self._runs[event["id"]].set_result(is_created and (client, client.run(run)))

    async def _send(self, event: dict[str, Any], submit: Callable[[Client], Awaitable[Any]]) -> None:
        client, began = self.of[event["namespace"]], now()
        run = await persist(lambda: submit(client))
        if run is not None:
            about = {
                name: event.get(name) for name in ("id", "act", "key", "namespace", "kind", "delay", "quota")
            }
            History.current.note("submitted", run.id, began=began, **about)
        self._runs[event["id"]].set_result(run and (client, run))

    async def _without_keys(self, event: dict[str, Any]) -> None:
        """Submit and report as most programs do: once, and without a key."""
        client, app = self.of["default"], tasks.app(1)
        outside = budget.BudgetCreate(budget_id="outside", hard={"calls": 1_000})
        await asyncio.gather(
            persist(lambda: client.stores.budget.create(outside)), pause(max(0, event["at"]))
        )

        async def send(name: str, call: Callable[[Any], Awaitable[Any]]) -> None:
            step = f"{name} {History.current.count('', 'keyless')}"
            least = most = 0
            try:
                await call([{"do": "step", "name": step, "seconds": 0}])
                least = most = 1
            except OutcomeUnknown:
                most = 1
            finally:
                History.current.note("keyless", "", name=step, least=least, most=most)

        def workflow(plan: Any) -> Any:
            flow = app.workflow("workflow")
            return flow.outcomes([flow.add(app.tasks["simple"], plan=each) for each in (plan, [])])

        calls = {
            "submit": lambda plan: client.submit(app.tasks["simple"], plan=plan),
            "workflow": lambda plan: client.submit(workflow(plan)),
            **{f"report{n}": lambda _: client.budgets.report("outside", {"calls": 1}) for n in range(3)},
        }
        await asyncio.gather(*(try_once(send(*each)) for each in calls.items()))

    async def _save_all(self, _: dict[str, Any]) -> None:
        await saving.save_all(self.of)

    async def _lurk(self, event: dict[str, Any]) -> None:
        client = self.of["default"]
        await lurking.lurk(event, client.stores, lambda run: RunOperator(client, client.run(run)))

    async def _operate(self, event: dict[str, Any]) -> None:
        if "run" not in event:
            operator: Any = NamespaceOperator(self.of[event["namespace"]], event["namespace"])
        elif found := await self._runs[event["run"]]:
            operator = RunOperator(*found)
        else:
            return
        if "on" in event:
            try:
                async with asyncio.timeout(PATIENCE_S):
                    await self._moments[operator.id, event["on"], event["nth"]].wait()
            except TimeoutError:
                return
            await pause(event["after"])
        if "below" in event:
            await try_once(operator.descend(random.Random(event["below"]), to_any="to_any" in event))
        actions = (getattr(operator, op["op"])(random.Random(op["x"]), op) for op in event["ops"])
        await asyncio.gather(*map(try_once, actions))


class RunOperator:
    """Each public method is an operation on one run, with a source of chance and the names of a step and a wait."""

    def __init__(self, client: Client, run: Any) -> None:
        self.client, self.stores, self.run, self.id = client, client.stores, run, run.id

    async def descend(self, chance: random.Random, *, to_any: bool) -> None:
        """Turn to a task that the run has called, or to a member of the workflow; `to_any`: also to inner workflows."""
        above = self.id
        while members := await read_members(self.stores, above):
            found = chance.choice(members).execution
            above = found.execution_id
            is_shown = found.lane != FLOW_LANE or (to_any and found.kind == "workflow")
            if is_shown and UNDOES_TAG not in found.tags:
                self.run, self.id = self.client.run(above), above
                if chance.random() < 0.6:
                    return

    async def cancel(self, *_: Any) -> None:
        await self.run.cancel(BY_OPERATOR)

    async def rerun(self, *_: Any) -> None:
        await self.run.rerun()

    async def start_over(self, chance: random.Random, _: Any) -> None:
        """Cancel the run, and rerun it as soon as that is allowed."""
        await try_once(self.run.cancel(BY_OPERATOR))
        for _ in range(5):
            await pause(chance.choice([0, 0.001, 1, 4]))
            with contextlib.suppress(ExecutionNotTerminal):
                await self.run.rerun()
                return

    async def rerun_from(self, _: Any, op: Any) -> None:
        await self.run.rerun(from_step=op["step"])

    async def deadline(self, chance: random.Random, _: Any) -> None:
        now_ms = await self.stores.now_ms()
        at_ms = chance.choice([None, now_ms - 1, now_ms, now_ms + 1_000, now_ms + 5_000])
        await self.stores.execution.set_deadline(
            ExecutionSetDeadline(execution_id=self.id, deadline_at_ms=at_ms)
        )

    async def block(self, *_: Any) -> None:
        await self.stores.execution.block(ExecutionBlock(execution_id=self.id))

    async def unblock(self, *_: Any) -> None:
        await self.stores.execution.unblock(ExecutionUnblock(execution_id=self.id))

    async def priority(self, chance: random.Random, _: Any) -> None:
        command = ExecutionChangePriority(execution_id=self.id, priority=chance.randint(0, 100))
        await self.stores.execution.change_priority(command)

    async def revoke(self, *_: Any) -> None:
        await self.stores.lease.revoke(LeaseRevoke(execution_id=self.id))

    async def signal(self, chance: random.Random, op: Any) -> None:
        value, began = f"message {History.current.count('', 'message')}", now()
        key = value if chance.random() < 0.6 else "repeated"
        if await persist(lambda: self.run.signal(op["wait"], value, idempotency_key=key)) is not None:
            History.current.note("signalled", self.id, name=op["wait"], value=value, began=began, key=key)

    async def approve(self, chance: random.Random, op: Any) -> None:
        await self.run.approve(op["wait"], by=chance.choice(["anna", "Anna", "ben"]))

    async def reject(self, chance: random.Random, op: Any) -> None:
        await self.run.reject(op["wait"], by=chance.choice(["anna", "ben"]))

    async def resume(self, *_: Any) -> None:
        await self.stores.suspension.resume(SuspensionResume(execution_id=self.id))

    async def resume_later(self, *_: Any) -> None:
        await self.stores.suspension.resume(SuspensionResume(execution_id=self.id, delay_ms=2_000))

    async def tag(self, _: Any, op: Any) -> None:
        await self.stores.execution.set_tags(
            ExecutionSetTags(execution_id=self.id, tags={"app.x": str(op["x"])})
        )

    async def complete(self, *_: Any) -> None:
        result = Payload(content_type="application/json", data=f'["{BY_OPERATOR}"]'.encode())
        await self.stores.execution.complete(
            execution.ExecutionComplete(
                execution_id=self.id, result=result, source=CancelSource.OPERATOR_OVERRIDE
            )
        )

    async def fail(self, *_: Any) -> None:
        await self.stores.execution.fail(
            execution.ExecutionFail(
                execution_id=self.id, message=BY_OPERATOR, source=CancelSource.OPERATOR_OVERRIDE
            )
        )

    async def cancel_workflow(self, chance: random.Random, _: Any) -> None:
        policy = CancellationPolicy(chance.choice(["cancel_all", "cancel_pending", "cancel_flow_only"]))
        await self.stores.flow.cancel(FlowCancel(flow_id=self.id, cancellation_policy=policy))

    async def read(self, *_: Any) -> None:
        """Read all about the run: no moment may be a bad one for that."""
        for name in ("describe", "attempts", "steps", "state", "input"):
            await try_once(getattr(self.run, name)())
        await self.stores.flow.describe(FlowDescribe(flow_id=self.id))

    async def save_history(self, *_: Any) -> None:
        """Read the run as `flowfabric check` does."""
        await saving.save_history(self.run, self.stores)

    async def await_result(self, *_: Any) -> None:
        """Wait for the run's end."""
        began = now()
        try:
            state, value = "completed", await self.run.result(timeout=PATIENCE_S)
        except ResultTimeout:
            state, value = None, None
        except (TaskFailed, TaskCancelled, TaskExpired) as error:
            state, value = type(error).__name__.removeprefix("Task").lower(), None
        History.current.note("awaited", self.id, began=began, state=state, value=value)

    async def follow(self, chance: random.Random, _: Any) -> None:
        """Read the run's stream while it is written and trimmed, slowly, and now and then from the last cursor."""
        frames: list[Any] = []
        called, end = chance.random() < 0.5, "timeout"

        async def read_on() -> bool:
            async with contextlib.aclosing(
                self.run.stream(start=frames[-1].cursor if frames else None, called=called)
            ) as stream:
                async for frame in stream:
                    frames.append(frame)
                    await pause(chance.choice([0, 0, 0, 1, 3]))
                    if chance.random() < 0.3:
                        return True
            return False

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE_S):
                while goes_on := await persist(read_on):
                    pass
                end = "refused" if goes_on is None else "ended"
        History.current.note("followed", self.id, frames=frames, end=end)


class NamespaceOperator:
    """Each public method is an operation on a queue, a limit, a worker, a schedule or many runs."""

    def __init__(self, client: Client, namespace: Any) -> None:
        self.schedules, self.stores, self.namespace = client.schedules, client.stores, namespace
        self.client, self.quotas, self.changes = client, client.quotas, client.changes

    async def _set_queue(self, state: LaneState) -> None:
        await self.stores.lane.set_state(LaneSetState(lane="default", state=state))

    def _quota(self, chance: random.Random) -> dict[str, Any]:
        name = chance.choice(["gate", "gate", "kind:capped", "kind:tenant"])
        return {"namespace": self.namespace, "quota_id": name}

    async def watch(self, chance: random.Random, _: Any) -> None:
        """Follow the changes of all runs, and now and then go on from the last cursor."""
        feed, seen = await self.changes().begin(), []
        began, is_whole = now(), True

        async def read_on() -> None:
            nonlocal feed, is_whole
            async for change in feed:
                seen.append((now(), change))
                is_whole &= not feed.missed
                if chance.random() < 0.02:
                    feed = self.changes(after=feed.cursor)
                    return

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE_S):
                while True:
                    await persist(read_on)
        History.current.note(
            "watched", "", namespace=self.namespace, began=began, changes=seen, is_whole=is_whole
        )

    async def review(self, chance: random.Random, _: Any) -> None:
        """Decide open approvals for a while, those of budgets too."""
        for _ in range(12):
            for wait, waitpoint in await try_once(reviewing.list_questions(self.client)) or ():
                await try_once(reviewing.decide(self.client, wait, waitpoint, chance))
            await pause(chance.choice([0.001, 1, 3]))

    async def pause_queue(self, *_: Any) -> None:
        await self._set_queue(LaneState.PAUSED)

    async def drain_queue(self, *_: Any) -> None:
        await self._set_queue(LaneState.DRAINING)

    async def close_queue(self, chance: random.Random, _: Any) -> None:
        """Disable a queue for a while; that of scripts may also pause or drain."""
        lane = chance.choice(["default", scripted.QUEUE])
        closed = LaneState.DISABLED if lane == "default" else chance.choice([*LaneState])
        for state in (closed, LaneState.ACTIVE):
            await persist(partial(self.stores.lane.set_state, LaneSetState(lane=lane, state=state)))
            await pause(chance.choice([0.01, 3]))

    async def resume_queue(self, *_: Any) -> None:
        await self._set_queue(LaneState.ACTIVE)

    async def limit_queue(self, chance: random.Random, _: Any) -> None:
        await self.quotas.set("lane:default", max_running=chance.choice([1, 3]))

    async def retire_version(self, chance: random.Random, _: Any) -> None:
        version, retired = chance.choice("112"), chance.random() < 0.7
        await self.stores.worker.retire_version(
            VersionRetire(namespace=self.namespace, version=version, retired=retired)
        )

    async def change_quota(self, chance: random.Random, _: Any) -> None:
        await self.stores.quota.change(
            quota.QuotaChange(**self._quota(chance), max_running=chance.choice([1, 2]))
        )

    async def pause_quota(self, chance: random.Random, _: Any) -> None:
        await self.stores.quota.pause(
            quota.QuotaPause(**self._quota(chance), pause_ms=chance.choice([0, 2_000, 5_000]))
        )

    async def delete_quota(self, chance: random.Random, _: Any) -> None:
        await self.stores.quota.delete(quota.QuotaDelete(**self._quota(chance)))

    async def change_budget(self, chance: random.Random, _: Any) -> None:
        hard = {"tokens": chance.choice([3, 10, tasks.BUDGET, 2 * tasks.BUDGET])}
        await self.stores.budget.change(
            budget.BudgetChange(namespace=self.namespace, budget_id="tokens", hard=hard)
        )

    async def reset_budget(self, *_: Any) -> None:
        await self.stores.budget.reset(budget.BudgetReset(namespace=self.namespace, budget_id="tokens"))

    async def delete_budget(self, *_: Any) -> None:
        await self.stores.budget.delete(budget.BudgetDelete(namespace=self.namespace, budget_id="tokens"))

    async def mark_worker_dead(self, chance: random.Random, _: Any) -> None:
        if listed := (await self.stores.worker.list(worker.WorkerList(namespace=self.namespace))).workers:
            instance = chance.choice(listed).worker_instance
            History.current.note("marks_dead", "", instance=instance)
            await self.stores.worker.mark_dead(
                worker.WorkerMarkDead(namespace=self.namespace, worker_instance=instance)
            )

    async def _change_many(self, action: Any, states: Any, options: dict[str, Any]) -> None:
        page = options.get("page", {"limit": 5})
        command = ExecutionChangeMany(namespace=self.namespace, action=action, states=states, **page)
        await self.stores.execution.change_many(command)

    async def cancel_many(self, _: Any, options: dict[str, Any]) -> None:
        states = (PublicState.WAITING, PublicState.SUSPENDED, PublicState.ACTIVE)
        await self._change_many("cancel", states, options)

    async def rerun_many(self, _: Any, options: dict[str, Any]) -> None:
        await self._change_many("replay", REPLAYED, options)

    async def set_schedule(self, chance: random.Random, _: Any) -> None:
        await self.schedules.set(
            tasks.app(1).tasks["simple"],
            f"{chance.choice([2, 3, 5])}s",
            name="tick",
            arguments={"plan": [{"do": "step", "name": "tick", "seconds": chance.choice([0, 1, 4, 6, 6])}]},
            overlap=chance.choice(["skip", "queue", "cancel", "allow"]),
            catch_up=chance.choice(["latest", "all", "all", "none"]),
        )

    async def pause_schedule(self, *_: Any) -> None:
        await self.schedules.pause("tick")

    async def resume_schedule(self, chance: random.Random, _: Any) -> None:
        await self.schedules.resume("tick", catch_up=chance.choice([None, "all", "none"]))

    async def trigger_schedule(self, chance: random.Random, _: Any) -> None:
        await self.schedules.trigger("tick", beside=chance.random() < 0.5)

    async def delete_schedule(self, *_: Any) -> None:
        await self.schedules.delete("tick")


ON_RUNS = [name for name in vars(RunOperator) if not name.startswith(("_", "descend"))]
ON_NAMESPACES = [name for name in vars(NamespaceOperator) if not name.startswith("_")]
