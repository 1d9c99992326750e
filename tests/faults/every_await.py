"""Runs whose worker, server or store is killed at every point where a run can be cut off, one point after the other.

The process that is to be killed there, or that talks to the store that is, stops and says where it stands. Each run is
hit once, at a point where none was before, until one comes through without meeting any. What must hold: a step that was
finished does not run again, a signal that was accepted is there, once, and the run ends.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from flowfabric import backends
from flowfabric.client.http import HttpStores
from flowfabric.contract.errors import ExecutionNotTerminal
from flowfabric.contract.execution import (
    ExecutionCreate,
    ExecutionReadResult,
    ResultCompleted,
)
from flowfabric.contract.ids import ExecutionId, Kind, Lane
from flowfabric.contract.payloads import Payload
from flowfabric.contract.signal import SignalDeliver
from flowfabric.contract.step import StepList
from tests.faults import stopping
from tests.faults.holder import until_answered
from tests.faults.processes import free_port
from tests.faults.scenes import KILLS, SEED
from tests.faults.stopping import FEW, FORKING, Told
from tests.faults.ten_steps import STEPS

Victim = Literal["worker", "server", "store"]
VICTIMS: Final[tuple[Victim, ...]] = ("worker", "server", "store")
KILLED: Final = Lane("killed")
KEPT: Final = Lane("kept")
LEASE_TTL_S: Final = {KILLED: 0.4, KEPT: 5.0}
"""Of the worker on each lane. Only one is killed, and then its lease is waited for; the other goes on under its own."""
POINTS: Final = 50
"""A run has at least so many."""
SETTLE_S: Final = 30.0
"""How long a run may stand still; never how long it takes."""


class Process:
    """A process that is started again after each kill."""

    def __init__(self, folder: Path, name: str, main: Any, *arguments: Any) -> None:
        self._log = folder / f"{name}.log"
        self._main = main
        self._arguments = arguments

    def start(self) -> None:
        """Start it."""
        self._link, theirs = FORKING.Pipe()
        self._process = FORKING.Process(
            target=stopping.run,
            args=(theirs, self._log, self._main, *self._arguments),
            daemon=True,
        )
        self._process.start()
        theirs.close()

    def kill(self) -> None:
        """Kill it without warning, and wait until it is gone."""
        self._process.kill()
        self._process.join()
        self._process.close()
        self._link.close()

    async def hear(self) -> Told:
        """Wait for what it says next."""
        loop = asyncio.get_running_loop()
        while not self._link.poll():
            heard = loop.create_future()
            loop.add_reader(self._link.fileno(), heard.set_result, None)
            try:
                await heard
            finally:
                loop.remove_reader(self._link.fileno())
        try:
            return self._link.recv()
        except EOFError:
            raise AssertionError(f"it ended by itself:\n{self.log()}") from None

    def go_on(self) -> None:
        """Let it go on from where it stands."""
        self._link.send(None)

    def log(self) -> str:
        """Return the end of what it wrote."""
        return self._log.read_text(errors="replace")[-4_000:] if self._log.exists() else ""


class Hunt:
    """A server and a worker that are killed in one run after another, and the store behind them."""

    def __init__(self, url: str, folder: Path, kill_store: Callable[[], Awaitable[None]] | None) -> None:
        port = free_port()
        server_url = f"http://127.0.0.1:{port}"
        self.runs = 0
        self.kills: Final[Counter[Victim]] = Counter()
        self._victim: Victim = "worker"
        self._kill_store = kill_store
        self._server = Process(folder, "server", stopping.serve, url, port)
        self._workers = {
            lane: Process(folder, lane, stopping.work, server_url, lane, ttl_s)
            for lane, ttl_s in LEASE_TTL_S.items()
        }
        self._stores = HttpStores(server_url)
        self._hit: set[tuple[Victim, str]] = set()
        """Who was killed where."""
        self._passes = 0
        """How many points the present run passes before somebody is killed; below 0 it was."""
        self._ran: defaultdict[str, list[str]] = defaultdict(list)
        self._accepted: set[str] = set()

    async def go(self) -> None:
        """Kill each victim at every point, or at some when few kills are wanted."""
        processes = (self._server, *self._workers.values())
        for process in processes:
            process.start()
        works = (self._run_all(), *(self._attend(process) for process in processes))
        tasks = [asyncio.create_task(work) for work in works]
        try:
            # Only the runs come to an end.
            for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
                await task
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._stores.close()
            for process in processes:
                process.kill()
        print(f"{self.runs} runs, kills: {dict(self.kills)}")

    async def _run_all(self) -> None:
        chance = random.Random(SEED)
        await self._round(chance)
        while POINTS <= KILLS // 5 and self.kills.total() < KILLS:
            await self._round(chance)

    async def _round(self, chance: random.Random) -> None:
        """Kill each victim, at some of the awaits or at all of them."""
        for victim in VICTIMS if self._kill_store is not None else VICTIMS[:2]:
            self._victim = victim
            few = max(1, KILLS // 5)
            if few < POINTS:
                for self._passes in chance.sample(range(POINTS), few):
                    await self._run()
                continue
            kills = -1
            while kills < self.kills[self._victim]:
                kills, self._passes = self.kills[self._victim], 0
                await self._run()

    async def _run(self) -> None:
        """Have one run, whatever is killed meanwhile, and judge it."""
        self._ran.clear()
        self._accepted.clear()
        self.runs += 1
        lane = KILLED if self._victim == "worker" else KEPT
        create = ExecutionCreate(
            kind=Kind("ten_steps"), lane=lane, input=Payload(b"{}"), idempotency_key=str(self.runs)
        )
        created = await until_answered(lambda: self._stores.execution.create(create))
        read = ExecutionReadResult(execution_id=created.execution_id, wait_ms=int(SETTLE_S * 1_000))
        try:
            async with asyncio.timeout(SETTLE_S):
                result = await until_answered(lambda: self._stores.execution.read_result(read))
            assert isinstance(result, ResultCompleted), result
            await self._judge(created.execution_id, result)
        except (AssertionError, TimeoutError, ExecutionNotTerminal) as error:
            error.add_note(f"run {self.runs}, kills: {list(self._hit)[-1:]}")
            error.add_note(f"{self._server.log()}\n{self._workers[lane].log()}")
            raise

    async def _judge(self, execution_id: ExecutionId, result: ResultCompleted) -> None:
        assert result.result is not None
        found: dict[str, Any] = msgspec.json.decode(result.result.data)
        journal = await until_answered(lambda: self._stores.step.list(StepList(execution_id=execution_id)))
        kept = {step.name: msgspec.json.decode(step.payload.data) for step in journal.steps}
        latest = {name: marks[-1] for name, marks in self._ran.items()}
        assert found["answer"] == "yes"
        assert found["marks"] == [kept[name] for name in STEPS]
        assert found["marks"] == [latest[name] for name in STEPS], "a finished step ran again"
        assert {signal.signal_id for signal in journal.signals} == self._accepted
        assert len(self._accepted) == 1

    # What processes say -------------------------------------------------------------------------------------------

    async def _attend(self, process: Process) -> None:
        """Let a process go on at each point, or kill the victim there."""
        async with asyncio.TaskGroup() as group:
            while True:
                what, name, more = await process.hear()
                if what == "ran":
                    self._ran[name].append(more)
                elif what == "asked":
                    group.create_task(self._answer(more))
                elif (process is self._server) == (self._victim == "worker") or not self._is_hit(name):
                    process.go_on()
                elif self._victim == "store":
                    assert self._kill_store is not None
                    await self._kill_store()
                    process.go_on()
                else:
                    process.kill()
                    process.start()

    def _is_hit(self, point: str) -> bool:
        """Say whether the victim is killed at this point."""
        if self._passes < 0 or (self._victim, point) in self._hit:
            return False
        self._passes -= 1
        if self._passes >= 0:
            return False
        self._hit.add((self._victim, point))
        self.kills[self._victim] += 1
        return True

    async def _answer(self, token: str) -> None:
        """Be somebody outside, who is sometimes quicker than the run is to wait."""
        await asyncio.sleep(self.runs % 2 * 0.1)  # sleeps: somebody takes a while
        signal = SignalDeliver(waitpoint_token=token, payload=Payload(b'"yes"'), idempotency_key="answer")
        answer = await until_answered(lambda: self._stores.signal.deliver(signal))
        self._accepted.add(answer.signal_id)


async def kill_at_every_await(
    url: str, folder: Path, kill_store: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Kill the worker, the server and the store, if it is one, and hold it to what became of all runs."""
    print(f"FLOWFABRIC_FAULT_SEED={SEED}")
    hunt = Hunt(url, folder, kill_store)
    await hunt.go()
    backend = await backends.connect(url, partitions=FEW)
    try:
        report = await backend.maintenance.fsck()
        assert not report.findings, report.findings
        assert report.executions == hunt.runs
    finally:
        await backend.close()
