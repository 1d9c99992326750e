"""The faults that a scenario can cause. Each is a function of the cluster, a source of chance and a duration."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Any

from flowfabric.contract.errors import ResourceExhausted, Unavailable
from tests.simulator import real_stores
from tests.simulator.cluster import Cluster
from tests.simulator.history import History
from tests.simulator.loop import PROCESS, Loop, Process, now, pause
from tests.simulator.store import Store

OUTAGE_MAX_S = 8
AMBUSH_PAUSE_S = 1
_TARGET: ContextVar[Process | None] = ContextVar("target", default=None)
"""The process that an ambush has chosen."""


def _any(chance: random.Random, processes: dict[int, Any]) -> Any:
    return _TARGET.get() or processes[chance.randrange(len(processes))]


async def _set_for(seconds: float, target: object, **values: object) -> None:
    """Change attributes for a while. Of faults that overlap, the first one to end ends all."""
    usual = vars(target).setdefault("usual", {})
    for name, value in values.items():
        usual.setdefault(name, getattr(target, name))
        setattr(target, name, value)
    await pause(seconds)
    for name in values:
        setattr(target, name, usual[name])


@contextlib.contextmanager
def _struck(process: Process, chance: random.Random, strike: Callable[[], object]) -> Iterator[None]:
    """Strike a process in the middle of some work."""
    History.current.silenced.add(process.name)
    process.after(chance.randrange(chance.choice([10, 100, 300])), strike)
    yield
    process.after(0, None)


async def _kill(process: Process, chance: random.Random) -> None:
    with _struck(process, chance, process.die):
        await pause(2)
    process.die()


async def _freeze(process: Process, chance: random.Random, seconds: float) -> None:
    with _struck(process, chance, process.freeze):
        await pause(seconds)
    process.thaw()


@contextlib.contextmanager
def _any_worker(cluster: Cluster, chance: random.Random, like: str) -> Iterator[Any]:
    """Choose a worker. The fault of an embedded one also counts as that of a server."""
    machine = _any(chance, cluster.workers)
    with History.current.during(like) if machine.is_embedded else contextlib.nullcontext():
        yield machine


async def kill_worker(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    with _any_worker(cluster, chance, "kill_server") as machine:
        await _kill(machine, chance)


async def kill_children(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    for child in _any(chance, cluster.workers).children:
        child.die()


async def stop_worker(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    _drain(_any(chance, cluster.workers))


def _drain(machine: Any) -> None:
    def stop() -> None:
        if machine.worker is None:  # it is still connecting
            machine.die()
        else:
            if machine.worker._stop_asked.is_set():
                History.current.note("hurried", "")
            machine.worker.request_stop()

    Loop.current.call_soon(stop, context=machine.context())


async def freeze_worker(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    with _any_worker(cluster, chance, "freeze_server") as machine:
        await _freeze(machine, chance, seconds)


async def busy_worker(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """It counts as many short freezes."""
    with _any_worker(cluster, chance, "freeze_server") as machine, History.current.during("freeze_worker"):
        await _set_for(seconds, machine, round_s=chance.choice([0.002, 0.01, 0.05]))


async def busy_server(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    with History.current.during("freeze_server"):
        await _set_for(seconds, _any(chance, cluster.servers), round_s=chance.choice([0.002, 0.01, 0.05]))


async def stutter(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Stop the whole machine between two readings of a clock. Other faults let time pass only between callbacks."""
    share, longest_s = chance.choice([(0.02, 0.002), (0.002, 0.05), (0.000_3, 0.5), (0.000_05, 3)])

    def stall_s() -> float:
        return longest_s * chance.random() if chance.random() < share else 0.0

    history = History.current
    with history.during("freeze_worker"), history.during("freeze_server"), history.during("slow_store"):
        await _set_for(seconds, Loop.current, stall_s=stall_s)


async def cut_worker(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    machine = _any(chance, cluster.workers)
    History.current.silenced.add(machine.name)
    cluster.network.cut[machine] = chance.choice(["refused", "silent"])
    await pause(seconds)
    cluster.network.cut.pop(machine, None)


async def deploy(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Replace one worker after the other by one with changed code."""
    cluster.version = 2
    for machine in tuple(cluster.workers.values()):
        _drain(machine)
        await pause(seconds / len(cluster.workers))


async def canary(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Replace one worker by one with changed code."""
    cluster.version = 2
    _drain(_any(chance, cluster.workers))


async def kill_server(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    cluster.server_restart_s = min(seconds, OUTAGE_MAX_S)
    await _kill(_any(chance, cluster.servers), chance)
    await pause(cluster.server_restart_s + 0.1)


async def freeze_server(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    await _freeze(_any(chance, cluster.servers), chance, seconds)


async def lossy_network(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    requests, answers = chance.choice([(0.02, 0.1), (0.1, 0.2), (0.0, 0.05), (0.0, 0.5)])
    rejected = chance.choice([0.0, 0.05, 0.3])
    await _set_for(seconds, cluster.network, lost_requests=requests, lost_answers=answers, rejected=rejected)


async def slow_network(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    await _set_for(seconds, cluster.network, latency_s=chance.choice([0.02, 0.1, 0.5]))


async def stray_requests(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Break connections whose requests still arrive, long after their repetitions."""
    share, late_s = chance.choice([0.02, 0.05, 0.2]), chance.choice([0.02, 1, 8])
    with History.current.during("lossy_network"):
        await _set_for(seconds, cluster.network, strays=share, stray_s=late_s)
        await pause(late_s)


async def echoes(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Let each request of a lease's holder arrive a second time. It counts as stray requests."""
    late_s = chance.choice([0.02, 1, 8])
    with History.current.during("stray_requests"):
        await _set_for(seconds, cluster.network, echo_s=late_s)
        await pause(late_s)


async def late_timers(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Serve each timer late, as behind a backlog. Requests go on, and meet runs whose due work is not done."""
    lag_s = chance.choice([0.05, 1, 4])
    await _set_for(seconds, cluster, timer_lag_s=lag_s)
    await pause(lag_s)


async def new_key(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    cluster.payloads.add_key()


async def payloads_away(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    await _set_for(min(seconds, OUTAGE_MAX_S), cluster.payloads, is_away=True)


async def payloads_missing(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Workers miss large values, as in a place that is mounted late."""
    await _set_for(seconds, cluster.payloads, missing_for=chance.choice(["worker", "worker0", "worker1"]))


async def wrong_worker_clock(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    machine = _any(chance, cluster.workers)
    if not machine.is_embedded or cluster.url:  # processes that share a file share a clock
        await _set_for(seconds, machine, skew_s=chance.choice([-3_600, 3_600]))


async def wrong_server_clock(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    await _set_for(seconds, _any(chance, cluster.servers), skew_s=chance.choice([-60, -5, 5, 60]))


async def clock_jump(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Set all clocks forward or back, for good."""
    Loop.current.epoch_s += chance.choice([-40, -3, 3, 40])


async def slow_store(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    await _set_for(seconds, cluster.store, latency_s=chance.choice([0.01, 0.05, 0.3]))


async def stalled_statements(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Hold single statements or their answers back, as locks do. Others of the same process overtake them."""
    share, stall_s = chance.choice([(0.2, 0.02), (0.03, 0.3), (0.01, 3)])
    with History.current.during("slow_store"):
        await _set_for(seconds, cluster.store, stalled=share, stall_s=stall_s)
        await pause(stall_s)


async def store_away(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    await _set_for(min(seconds, OUTAGE_MAX_S), cluster.store, is_away=True)


async def locked_store(cluster: Cluster, seconds: float) -> None:
    """Hold all writes up for about a lease or longer."""
    with History.current.during("slow_store"), History.current.during("store_away"):
        cluster.store.locked_until = now() + seconds
        await pause(seconds)


async def overloaded_store(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Refuse single statements, as a full pool of connections does. It counts as many short outages."""
    share, refusal = chance.choice([0.03, 0.1, 0.3]), chance.choice([*[ResourceExhausted] * 3, Unavailable])
    with History.current.during("store_away"):
        await _set_for(seconds, cluster.store, refused=share, refusal=refusal)


async def hiccups(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Refuse a statement or lose an answer now and then. That excuses hardly any check: it happens every day."""
    rare = {"refused": 0.02, "refusal": chance.choice([ResourceExhausted, Unavailable]), "unknown": 0.02}
    await asyncio.gather(
        _set_for(seconds, cluster.store, **rare),
        _set_for(seconds, cluster.network, lost_answers=0.02, rejected=0.02),
    )


async def unknown_commits(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    await _set_for(seconds, cluster.store, unknown=chance.choice([0.01, 0.1, 0.3]))


async def lost_wakeups(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    await _set_for(seconds, cluster.store, lost_wakeups=chance.choice([0.3, 1.0]))


async def full_disk(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    await _set_for(seconds, cluster.store, full=chance.choice([0.2, 1.0]))


async def failover(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Forget the writes of the last moments. Servers and workers go on with all that they remember."""
    async with cluster.store_fault:
        if chance.random() < 0.5:
            snapshot = cluster.store.snapshot()
            await pause(chance.choice([0.005, 0.05, 1.0]))
            cluster.store.fail_over(snapshot)
            await store_away(cluster, chance, seconds)
        else:
            await _lose_commits(cluster.store, chance)


async def _lose_commits(store: Store, chance: random.Random) -> None:
    """Calls wait for a quick failover and go on, also between the commits of one operation."""
    for _ in range(chance.choice([1, 10])):
        await store.wait_for_commits(chance.randint(1, 20))
        snapshot = store.snapshot()
        await store.wait_for_commits(chance.choice([1, 1, 2, 5]))
        store.fail_over(snapshot)


AIMED_FAILOVERS = {
    "lose_admission": ("SELECT 1 FROM execution WHERE kind = 'paid' AND public_state = 'active'", 0.02),
    "lose_frames": ("SELECT 1 FROM frame", 0.6),
    "lose_batch": ("SELECT 1 FROM document JOIN definition USING (seq) WHERE instr(input, 'batched')", 0),
}


async def _lose_after(store: Store, query: str, seconds: float) -> None:
    """Lose the writes of some seconds, or else one commit, from the moment at which a query finds a row."""
    for _ in range(200):
        await store.wait_for_commits(1)
        if store.connection.execute(query).fetchone():
            with History.current.during("failover"):
                snapshot = store.snapshot()
                await (pause(seconds) if seconds else store.wait_for_commits(1))
                return store.fail_over(snapshot)


async def ambush(cluster: Cluster, chance: random.Random, seconds: float) -> None:
    """Strike processes just as a task notes something, or a request or timer is served. Rare moments come first."""
    history, own, seen, strikes = History.current, PROCESS.get(), Counter[str](), []
    on_workers = chance.choice([[kill_worker], [stop_worker], [freeze_worker, cut_worker], []])
    on_servers = chance.choice([[kill_server], [freeze_server], *[[]] * 2 * bool(on_workers)])
    ready_at = 0.0

    async def strike(fault: Cause, process: Process) -> None:
        _TARGET.set(process)
        with history.during(fault.__name__):
            await fault(cluster, chance, chance.choice([0.2, 0.2, 3, 12]))

    def hear(moment: str) -> None:
        nonlocal ready_at
        process = PROCESS.get()
        is_worker, is_server = process in cluster.workers.values(), process in cluster.servers.values()
        if faults := on_workers * is_worker or on_servers * is_server:
            seen[moment] += 1
            if now() >= ready_at and chance.random() < 0.3 / seen[moment]:
                ready_at = now() + AMBUSH_PAUSE_S
                strikes.append(own.start(strike(chance.choice(faults), process)))

    history.listeners.append(hear)
    await pause(seconds)
    history.listeners.remove(hear)
    await asyncio.gather(*strikes)


Cause = Callable[[Cluster, random.Random, float], Awaitable[None]]

ON_ANY_STORE: tuple[Cause, ...] = (
    *(kill_worker, kill_children, stop_worker, freeze_worker, busy_worker, cut_worker, deploy, canary),
    *(
        kill_server,
        freeze_server,
        busy_server,
        lossy_network,
        slow_network,
        wrong_worker_clock,
        new_key,
        *(payloads_away, payloads_missing, stray_requests, echoes, late_timers),
    ),
)
ON_SIMULATED_STORE: tuple[Cause, ...] = (
    *(wrong_server_clock, clock_jump, slow_store, store_away, overloaded_store, hiccups),
    *(unknown_commits, lost_wakeups, full_disk, failover, stalled_statements),
)
FAULTS = {each.__name__: each for each in (*ON_ANY_STORE, *ON_SIMULATED_STORE)}
"""The faults that are drawn with a time and a duration. An ambush causes some of them."""


async def cause(cluster: Cluster, event: dict[str, Any]) -> None:
    """Cause the fault of an event at its time, and return when it is over."""
    name = event["fault"]
    if name == "ambush":
        return await ambush(cluster, random.Random(event["x"]), event["seconds"])
    if name == "stutter":
        return await stutter(cluster, random.Random(event["x"]), event["seconds"] * (not cluster.url))
    await pause(event["t"])
    if name in AIMED_FAILOVERS:
        return None if cluster.url else await _lose_after(cluster.store, *AIMED_FAILOVERS[name])
    if name == "locked_store":
        return None if cluster.url else await locked_store(cluster, event["seconds"])
    chance = random.Random(event["x"])
    if not (cluster.url and FAULTS[name] in ON_SIMULATED_STORE):
        with History.current.during(name):
            await FAULTS[name](cluster, chance, event["seconds"])
    elif name in real_stores.FAULTS:
        async with cluster.store_fault:
            with History.current.during(name):
                await real_stores.FAULTS[name](cluster.url, chance, min(event["seconds"], OUTAGE_MAX_S))
