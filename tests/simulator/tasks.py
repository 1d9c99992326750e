"""The app of simulated workers. Each task carries out a plan, and notes in the history all that it does.

A plan is data: a list of items such as `{"do": "step", "name": "step0", "seconds": 1}`. One interpreter serves `async`
and plain tasks; in a plain task none of its coroutines ever suspends.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import math
from typing import Any

from flowfabric import (
    App,
    BudgetExhausted,
    Context,
    Paused,
    PermanentError,
    SignalTimeout,
    StepFailed,
    SyncContext,
    distinct,
)
from flowfabric.contract.errors import Corrupt
from flowfabric.contract.policies import StreamPolicy
from flowfabric.deadlines import shield_from_scopes
from tests.simulator import relays, sagas
from tests.simulator.branching import Item, cut
from tests.simulator.cooperating import COOPERATING
from tests.simulator.habits import HABITS, Habits
from tests.simulator.history import Fault, History
from tests.simulator.loop import PROCESS, Thread, blocking, now, pause
from tests.simulator.machine import Machine

GATED_TAG = "app.gated"
"""Marks the members of a called workflow that has the quota `gate`."""
MAX_RUNNING = {"capped": 2, "tenant": 1, "gated": 2, "threaded": 3}
RATE, RATE_WINDOW_S = 2, 5
BUDGET, ESTIMATE = 30, 4
_RETRIES = {"retries": 3, "backoff": "1s"}
OPTIONS: dict[str, dict[str, Any]] = {
    "simple": {},
    "retried": {"retries": 6, "backoff": "1s"},
    "timed": {"retries": 8, "backoff": "1s", "timeout": "8s"},
    "deadlined": {"retries": 3, "backoff": "2s", "deadline": "40s"},
    "capped": {**_RETRIES, "max_running": MAX_RUNNING["capped"]},
    "tenant": {**_RETRIES, "max_running": MAX_RUNNING["tenant"], "per": "tenant"},
    "gated": {**_RETRIES, "quota": "gate"},
    "rated": {**_RETRIES, "rate": f"{RATE}/{RATE_WINDOW_S}s"},
    "run_rated": {**_RETRIES, "run_rate": f"{RATE}/{RATE_WINDOW_S}s"},
    "paid": {**_RETRIES, "budget": "tokens", "estimate": {"tokens": ESTIMATE}},
    "paid_threaded": {**_RETRIES, "budget": "tokens", "estimate": {"tokens": ESTIMATE}},
    "brief": {**_RETRIES, "keep": "5s"},
    "trimmed": {**_RETRIES, "stream": StreamPolicy(retention_maxlen=3, retention_ttl_ms=2_000)},
    "threaded": {**_RETRIES, "max_running": MAX_RUNNING["threaded"], "timeout": "8s"},
    "aside": {**_RETRIES, "queue": "side"},
    "isolated": {**_RETRIES, "process": True},
    "moved": _RETRIES,
    "careful": {**_RETRIES, "on_changed_steps": "ask"},
    "special": {**_RETRIES, "requires": ["gpu"], "max_concurrency": 2},
}
PAID = ("paid", "paid_threaded")
NEW_NAME = ".new"
"""Version 2 adds it to a step that it renames without `formerly`."""
RENAMED = {"moved": "moved-renamed"}


@functools.cache
def app(version: int) -> App:
    """Return the app. Version 2 has renamed all steps and a task, lowered a limit, and added an argument."""
    made = App("simulated")

    async def on_loop(ctx: Context, plan: list[Any], tenant: str = "a", life: int = 0) -> list[Any]:
        return await Interpreter(ctx, version, tenant, life).run(plan)

    def in_thread(ctx: SyncContext, plan: list[Any], tenant: str = "a", life: int = 0) -> list[Any]:
        return blocking(Interpreter(ctx, version, tenant, life).run(plan))

    async def newer(
        ctx: Context, plan: list[Any], tenant: str = "a", life: int = 0, novel: int = 0
    ) -> list[Any]:
        return await on_loop(ctx, plan, tenant, life)

    for kind, options in OPTIONS.items():
        changed = {"max_running": 1} if (kind, version) == ("capped", 2) else {}
        if version == 2 and kind in RENAMED:
            changed = {"name": RENAMED[kind], "formerly": kind}
        function = in_thread if kind.endswith("threaded") else on_loop if version == 1 else newer
        made.task(function, **{"name": kind} | options | changed)
    relays.add_tasks(made)
    sagas.add_tasks(made, version)
    return made


def _give(name: str, value: Any) -> Item:
    return {"do": "give", "name": name, "value": value}


async def _result(called: Any) -> Any:
    """Return the result of a call of either kind of context."""
    return await called if inspect.isawaitable(called) else called


async def effect(run: str, item: Item, epoch: int, names: list[str]) -> str:
    """The function of a step: it takes a while, fails the first times, and returns another value each time."""
    history, name = History.current, item["name"]
    number, began = history.count(run, name), now()
    may_be_cut = "may_be_cut" in item or item.get("timeout")
    history.note("begin", run, name=name, epoch=epoch, names=names, may_be_cut=may_be_cut, number=number)
    if "key" in item:
        history.note("keyed", run, name=name, epoch=epoch, key=item["key"], life=item["life"])
    try:
        await pause(item["seconds"])
    except asyncio.CancelledError:
        if "tidies" in item and Thread.current() is None:
            with shield_from_scopes():
                await pause(item["tidies"])
        raise
    history.note("worked", run, name=name, began=began, number=number, epoch=epoch)
    if "is_refused" in item:
        raise PermanentError("it cannot be done")
    if number <= item.get("failures", 0):
        is_followed = not item.keys() & {"may_be_cut", "may_restart"} and number <= item.get("retries", 0)
        is_followed &= now() - began < (item.get("timeout") or math.inf)  # else its backoff has begun before
        history.note("try_fails", run, name=name, epoch=epoch, backoff=is_followed and item["backoff"])
        if "leaks" in item and Thread.current() is None:
            raise asyncio.CancelledError
        raise ConnectionError("no answer")
    history.note("did", run, name=name, epoch=epoch, may_be_cut=may_be_cut, number=number)
    return f"{name}#{number}"


async def undo_effect(run: str, name: str, seconds: float, failures: int, is_replayed: bool) -> None:
    History.current.note("undoing", run, name=name, is_replayed=is_replayed)
    await pause(seconds)
    if History.current.count(run, f"undoing {name}") <= failures:
        raise ConnectionError("no answer")
    History.current.note("undone", run, name=name)


def blocking_effect(*args: Any) -> str:
    return blocking(effect(*args))


def blocking_undo_effect(*args: Any) -> None:
    blocking(undo_effect(*args))


class Interpreter(Habits):
    """One start of a task function."""

    def __init__(self, ctx: Any, version: int, tenant: str, life: int) -> None:
        self.ctx, self.version, self.tenant, self.life = ctx, version, tenant, life
        self.is_plain = isinstance(ctx, SyncContext)
        self.is_misled = False
        """A value could not be read. The outcome of this start must not count."""
        self.plan: list[Item] = []
        self.rest: list[Item] = []
        self.about = {
            "start": History.current.count(ctx.execution_id, "start"),
            "epoch": ctx.fencing_token,
            "attempt": ctx.attempt,
            "kind": ctx.kind,
            "namespace": ctx.namespace,
            "tenant": tenant,
            "life": life,
            "version": version,
        }

    def note(self, event: str, **fields: Any) -> None:
        if not (self.is_misled and event in ("got", "keeps", "sees", "returns", "raises", "answered")):
            History.current.note(event, self.ctx.execution_id, **self.about, **fields)

    async def run(self, plan: list[Item]) -> list[Any]:
        ctx = self.ctx
        self.note(
            "start",
            is_past=ctx._run.is_past,
            is_plain=Thread.current() is not None,
            is_resumed=ctx.is_resumed,
            attempt_id=ctx._run.lease.attempt_id,
            retry_count=ctx.retry_count,
            has_budget=bool(ctx._run.lease.policy.budget_ids),
            timeout_at_ms=ctx.attempt_timeout_at_ms,
            deadline_at_ms=ctx.deadline_at_ms,
        )
        self.plan = plan
        try:
            values = []
            for index, item in enumerate(plan):
                self.rest = plan[index + 1 :]
                values.append(await self.do(item))
            self.note("returns", value=values)
            return values
        except Exception as error:
            self.note("raises", error=error)
            raise
        finally:
            self.note("end", is_stopped=ctx.is_cancelled, reason=ctx.cancel_reason)

    async def do(self, item: Item) -> Any:
        if self.is_plain and item["do"] in (*COOPERATING, *HABITS):
            item = item | {"do": "series"}
        if item["do"] in ("within", "again", "race", "outlast", *COOPERATING, *HABITS):
            self.note("limits")
        was_pausing = self.ctx._run.pause is not None
        try:
            value = await getattr(self, f"do_{item['do']}")(item)
        except Corrupt:  # as `except Exception` does
            self.note("cannot_read", name=item["name"], lease_id=self.ctx._run.lease.lease_id)
            self.is_misled = True
            if self.about["start"] % 3 == 0:
                raise
            return "failed"
        except BaseException:
            pause = self.ctx._run.pause
            if item["do"] in ("wait", "inbox", "callback") and pause and pause.suspend and not was_pausing:
                self.note("suspends", name=item["name"], condition=pause.suspend.condition)
            raise
        # A time limit may cut off a delay whose pause holds. The next start leaves that delay out.
        if "may_be_cut" not in item and not (self.ctx._run.pause and "'delay'" in str(item)):
            self.note("got", name=item["name"], value=value, is_in_step=self.ctx.is_in_step)
            if "is_kept" in item:
                self.note("keeps", name=item["name"], value=value)
        return value

    def _see(self, item: Item, whole: Any, value: Any) -> Any:
        """Note all that the task can read of a failure or an answer, and return the item's value."""
        if "may_be_cut" not in item and not self.ctx.is_in_step:
            fields = (
                sorted({**vars(whole), "text": str(whole)}.items())
                if isinstance(whole, StepFailed)
                else whole
            )
            self.note("sees", name=item["name"], whole=repr(fields))
        return value

    async def do_step(self, item: Item) -> Any:
        if "is_renamed" in item and self.version > 1:
            item = item | {"name": item["name"] + NEW_NAME}
        ctx, name = self.ctx, item["name"]
        if "keyed" in item:
            own, former = (name, ()) if self.version == 1 else (f"{name}-renamed", name)
            item = item | {"key": await _result(ctx.step_key(own, formerly=former)), "life": self.life}
        if item.get("undo") == "before":
            await self._promise_undo(item)
        is_blocking = self.is_plain or item.get("blocking")
        steps = ctx
        if "retries" in item:
            limit = {} if self.is_plain else {"timeout": item.get("timeout")}
            steps = ctx.using(retries=item["retries"], backoff=f"{item['backoff']}s", **limit)
        names = [name] if self.version == 1 else [f"{name}-renamed", name]
        if "unique" in item:
            names = [ctx.unique_name("turn")]
        arguments = ctx.execution_id, item, ctx.fencing_token, names
        renamed = {"formerly": name} if name in names[1:] else {}
        History.current.got_before[ctx.execution_id, name, ctx.fencing_token] = len(
            History.current.notes["got"]
        )
        try:
            function = blocking_effect if is_blocking else effect
            value = await _result(steps.step(names[0], function, *arguments, **renamed))
        except StepFailed as failed:
            if not item.get("catch"):
                raise
            return self._see(item, failed, "failed")
        if "unique" in item and not value.startswith(f"{name}#"):
            self.note("swapped", name=name, value=value)
        if item.get("undo") == "after":
            await self._promise_undo(item)
        return value

    async def _promise_undo(self, item: Item) -> None:
        """Workers find a function of a module by its name, and a local one by running the task again."""

        async def local(*args: Any) -> None:
            await undo_effect(*args)

        function = blocking_undo_effect if self.is_plain else local if item.get("local") else undo_effect
        name = item["name"]
        is_renamed = self.version > 1 and item["do"] == "step"
        own, renamed = (name, {}) if not is_renamed else (f"{name}-renamed", {"formerly": name})
        is_due = item["undo"] == "after" and "may_be_cut" not in item and not self.ctx._run.is_leaving
        self.note("promising", name=name, is_due=is_due and not self.ctx._run.is_past)
        drifts = "keyed" in item and function is not local and self.ctx._run.is_past  # as a random key does
        if drifts:
            self.note("drifts")
        arguments = self.ctx.execution_id, name, item["seconds"], item.get("undo_failures", 0), drifts
        await _result(self.ctx.undo(own, function, *arguments, **renamed))
        self.note("promised", name=name, is_past=self.ctx._run.is_past)

    async def do_finally(self, item: Item) -> Any:
        """Clean up with a step. It must not run because the task is suspended or stopped by its worker."""
        first, cleanup = item["items"][0], self.cleanup_of(item)
        try:
            value = await self.do(first)
        except Exception:
            self.note("may_clean", name=cleanup["name"])
            raise
        else:
            self.note("may_clean", name=cleanup["name"])
            return value
        finally:
            await self.do(cleanup)

    async def do_except(self, item: Item) -> Any:
        """Clean up after a failure only: an attempt that succeeds never comes to that step."""
        try:
            return await self.do(item["items"][0])
        except StepFailed:
            await self.do({"do": "step", "name": f"{item['name']}.tidying", "seconds": 0})
            raise

    async def do_hold(self, item: Item) -> Any:
        """Do the second item if the first succeeds, else the third. Then do the fourth, and raise the failure."""
        first, *ways, last = item["items"]
        failure = None
        try:
            await self.do(first)
        except StepFailed as failed:
            failure = failed
            self.note("holds")
        values = [await self.do(ways[failure is not None]), await self.do(last)]
        if failure is not None:
            raise failure
        return values

    async def do_nested(self, item: Item) -> Any:
        """Do steps inside of a step."""

        items = cut(item) if item.get("timeout") else item["items"]
        items = [each | {"depth": item.get("depth", 0) + 1} for each in items]
        if item.get("at_once") and "backoff" in item:  # one's failure restarts the tries of the other
            items = [each | {"may_restart": 1} for each in items]

        async def outer() -> list[Any]:
            if not item.get("at_once") or self.is_plain:
                return [await self.do(each) for each in items]
            return await asyncio.gather(*map(self.do, items))

        steps = self.ctx
        if "backoff" in item:
            limit = {} if self.is_plain else {"timeout": item.get("timeout")}
            steps = self.ctx.using(retries=3, backoff=item["backoff"], **limit)
        return await _result(
            steps.step(item["name"], (lambda: blocking(outer())) if self.is_plain else outer)
        )

    async def do_change(self, item: Item) -> None:
        """Do two things. Version 2 has added, removed or moved the first, or does them together or no longer so."""
        self.note("changes", how=item["how"])
        first, second = item["items"]
        match item["how"], self.version:
            case ("add", 1) | ("remove", 2):
                await self.do(second)
            case "rename", _:  # any value and any race may change
                await self.do_series({"items": cut(item)})
            case "swap", 2:
                await self.do_series({"items": [second, first]})
            case ("join", 2) | ("split", 1):
                await self.do_gather(item)
            case _:
                await self.do_series(item)

    async def do_idle(self, item: Item) -> None:
        self.note("idles")
        await pause(item["seconds"])

    async def do_series(self, item: Item) -> Any:
        return [await self.do(each) for each in item["items"]]

    async def do_delay(self, item: Item) -> None:
        if History.current.count(self.ctx.execution_id, item["name"]) == 1:
            await _result(
                self.ctx.wait_children() if "for_calls" in item else self.ctx.delay(item["seconds"])
            )

    async def do_progress(self, item: Item) -> None:
        if not self.ctx._run.is_leaving:  # a cleanup runs at each wait, too
            self.ctx.log.info(item["name"])
            self.note("logged", name=item["name"], is_in_step=self.ctx.is_in_step)
        await _result(self.ctx.progress(50, item["name"]))

    async def do_back_off(self, item: Item) -> None:
        if not self.ctx._run.is_past and History.current.count(self.ctx.execution_id, item["name"]) == 1:
            until = now() + item["seconds"]
            await _result(self.ctx.back_off(item["seconds"]))
            self.note("backs_off", until=until)
        else:  # each start has to await the same, or a cancelled call frees its number at another moment
            await _result(self.ctx.progress(50))

    async def do_callback(self, item: Item) -> Any:
        """Hand a token to an outside service, which answers after a while."""
        ctx, name = self.ctx, item["name"]
        self.note("waits", name=name, timeout=item["timeout"])
        callback = await _result(ctx.callback(name, timeout=item["timeout"]))

        async def send() -> None:
            self.note("token", name=name, token=callback.token, seconds=item["seconds"])

        await _result(ctx.step(f"send {name}", (lambda: blocking(send())) if self.is_plain else send))
        try:
            return (await _result(callback.wait())).value
        except SignalTimeout:
            return "late"

    async def do_sleep(self, item: Item) -> None:
        self.note("sleeps", name=item["name"], seconds=item["seconds"])
        await _result(self.ctx.sleep(item["name"], item["seconds"]))

    async def do_wait(self, item: Item) -> Any:
        wait = functools.partial(self.ctx.wait_for_signal, item["name"], timeout=item.get("timeout"))
        if "signers" not in item:
            self.note("waits", name=item["name"], timeout=item.get("timeout"))
        try:
            if "signers" not in item:
                signal = await _result(wait())
                return self._see(item, signal, signal.value)
            signers = distinct(item["signers"], **self._links(item))
            verdict = await _result(wait(about={"cents": 5}, signers=signers))
        except SignalTimeout:
            return "late"
        self.note("verdict", approved=verdict.approved, signers=set(verdict.sources), needed=item["signers"])
        return self._see(item, verdict, [verdict.approved, sorted(verdict.sources)])

    def _links(self, item: Item) -> dict[str, Any]:
        """Return the options of an approval that sends links to people. Sending is a step that takes a second."""

        async def tell(person: str, _: str) -> None:
            name = f"{item['name']}: tell {person}"
            await effect(
                self.ctx.execution_id, item | {"name": name, "seconds": 1}, self.about["epoch"], [name]
            )

        send = (lambda *args: blocking(tell(*args))) if self.is_plain else tell
        return {"people": ["xenia", "yann"], "tell": send} if "links" in item else {}

    async def do_inbox(self, item: Item) -> Any:
        inbox, messages = self.ctx.inbox(item["name"]), []
        self.note("waits", name=item["name"], timeout=item["timeout"])
        for _ in range(item["count"]):
            try:
                messages.append((await _result(inbox.get(timeout=item["timeout"]))).value)
                self.note("takes", name=item["name"], value=messages[-1])
            except SignalTimeout:
                messages.append("late")
        if "anew" in item and self.life == 0:  # the conversation goes on in the next life
            self.note("got", name=item["name"], value=messages, is_in_step=False)
            await _result(self.ctx.begin_anew(plan=[item, *self.rest], tenant=self.tenant, life=1))
        return messages

    async def do_call(self, item: Item) -> Any:
        """Each called task ends its result with the name of the call, by which results are told apart."""
        value = await self._call(item, [[*plan, _give("mark", item["name"])] for plan in item["plans"]])
        if item["how"] in ("call", "race", "map"):
            self.note("answered", name=item["name"], values=value if item["how"] == "map" else [value])
        if "undo" in item:
            await self._promise_undo(item)
        return value

    async def _call(self, item: Item, plans: list[list[Item]]) -> Any:
        ctx = self.ctx
        tasks = [app(self.version).find(kind) for kind in item["kinds"]]
        task = tasks[0] if item.get("unnamed") else tasks[0].using(name=item["name"])
        try:
            match item["how"]:
                case "map":
                    found = await _result(ctx.map(task, plans, return_exceptions=bool(item["catch"])))
                    return ["failed" if isinstance(each, StepFailed) else each for each in found]
                case "race":
                    return await _result(ctx.race(tasks, plan=plans[0]))
                case "workflow":
                    flow = app(self.version).workflow("workflow", quota="gate" if len(plans) > 2 else None)
                    task = task.using(tags={GATED_TAG: "1"} if flow.policy else None)
                    parts = [flow.add(task, plan=each) for each in plans]
                    joined = (
                        flow.first(parts).result if item.get("first") else [part.result for part in parts]
                    )
                    plan = [_give("input", joined)]
                    last = flow.add(
                        app(self.version).tasks["simple"].using(name="last", tags=task.options.tags),
                        plan=plan,
                    )
                    return await _result(ctx.call(last))
                case "submit":
                    run = await _result(ctx.submit(task, plan=plans[0]))
                    return run if self.is_plain else run.id
                case _:
                    return await _result(ctx.call(task, plan=plans[0]))
        except StepFailed as failed:
            if not item["catch"]:
                raise
            return self._see(item, failed, "failed")

    async def do_stream(self, item: Item) -> None:
        for number in range(item["count"]):
            await _result(self.ctx.stream([item["name"], number]))
            self.note("streamed", value=[item["name"], number])
        if item["flush"]:
            await _result(self.ctx.flush())

    async def do_spend(self, item: Item) -> Any:
        try:
            return await self._spend(item)
        except BudgetExhausted:
            if not item.get("catch"):
                raise
            return "failed"

    async def _spend(self, item: Item) -> Any:
        ctx, tokens = self.ctx, item["tokens"]

        async def buy() -> str:
            await pause(item["seconds"])
            self.note("spending", tokens=tokens)
            began = now()
            try:
                await _result((ctx.report_usage if self.is_plain else ctx.usage.report)(tokens=tokens))
            except Paused:
                History.current.violate("a pause cuts off a paid step", item, ctx.execution_id)
                raise
            except asyncio.CancelledError:
                self.note("spent_late", tokens=tokens, began=began)
                raise
            self.note("spent", tokens=tokens, began=began, name=item["name"])
            return item["name"]

        if self.is_plain:
            with ctx.reserve(tokens=item["reserve"]) if "reserve" in item else contextlib.nullcontext():
                return ctx.step(item["name"], lambda: blocking(buy()))
        if "reserve" not in item:
            return await ctx.step(item["name"], buy)
        async with ctx.reserve(tokens=item["reserve"]):
            value = await ctx.step(ctx.unique_name("turn") if "unique" in item else item["name"], buy)
        if value != item["name"]:
            self.note("swapped", name=item["name"], value=value)
        return value

    async def do_give(self, item: Item) -> Any:
        return item["value"]

    async def do_fail(self, item: Item) -> None:
        if "times" not in item:
            raise PermanentError("it cannot be done")
        if (self.ctx.attempt_index if "once" in item else self.ctx.retry_count) < item["times"]:
            if not self.is_plain and asyncio.current_task() is not self.ctx._run.own_task:
                self.note("fails")
            raise ConnectionError("not yet")

    async def do_crash(self, item: Item) -> None:
        """Kill the worker, or the child process. An undoing's replay does not, or nothing would be undone."""
        history, process = History.current, PROCESS.get()
        if not self.ctx._run.is_past and history.count(self.ctx.execution_id, item["name"]) <= item["times"]:
            if isinstance(process, Machine):
                faults = ["kill_worker", *["kill_server"] * process.is_embedded]
            else:
                faults, process = ["kill_children"], process.child
            history.faults += [Fault(name, now(), now()) for name in faults]
            history.silenced.add(process.name)
            process.die()
            await pause(1)

    async def do_anew(self, item: Item) -> None:
        if self.life == 0:
            if "repeats" in item:
                self.note("repeats")
            plan = self.plan if "repeats" in item else self.rest
            await _result(self.ctx.begin_anew(plan=plan, tenant=self.tenant, life=1))
