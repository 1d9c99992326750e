"""The dashboard's cost: the time of its pages on a full store, and its effect on a drain."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from http.client import HTTPConnection
from typing import Any, Final
from urllib.parse import quote, urlsplit

from bench.drain import KIND, Work, claim_command, fill, payload, run_slots
from bench.measure import percentile, process_cpu_s
from bench.processes import serving
from bench.stores import place
from flowfabric.backends import connect
from flowfabric.contract.backend import Backend
from flowfabric.contract.execution import (
    ExecutionComplete,
    ExecutionCreate,
    ExecutionCreateMany,
    ExecutionFail,
)
from flowfabric.contract.ids import Kind, Lane
from flowfabric.contract.lease import Lease
from flowfabric.contract.payloads import Payload

BATCH: Final = 1_000
ENDED_OF: Final = 50
"""One in so many has ended, and one in ten of these has failed."""
LANES: Final = tuple(Lane(f"lane-{number}") for number in range(4))
KINDS: Final = (KIND, *(Kind(f"kind-{number}") for number in range(9)))
SAMPLES: Final = 40
LOOK_S: Final = 3.0

ROWS: Final = 50
RUNS: Final = f"/v1/executions?limit={ROWS}"
ENDS: Final = (
    "/v1/executions/history?from_ms={hour}&slice_ms=60000",
    "/v1/executions/history?from_ms={day}&slice_ms=1800000",
)
PAGES: Final = {
    "now": (
        *ENDS,
        "/v1/executions/counts",
        "/v1/executions/held",
        "/v1/executions/causes?from_ms={day}&limit=5",
        RUNS,
    ),
    "runs": (RUNS, "/v1/executions/counts", "/v1/executions?state=completed&limit=100"),
    "runs with inputs": (RUNS, "/v1/lanes", "/v1/workers", *(f"{{row{n}}}/context" for n in range(ROWS))),
    "runs of a state": (f"{RUNS}&state=waiting", "/v1/executions/counts"),
    "runs of a task": (f"{RUNS}&kind=kind-3", "/v1/executions/counts?kind=kind-3"),
    "runs with a tag": (f"{RUNS}&tag=bench.number%3D7",),
    "failures": (f"{RUNS}&states=failed%2Cexpired", "/v1/executions/causes?limit=50"),
    "search": ("/v1/executions/tags?text=42", "/v1/executions?limit=10&id_prefix={id}"),
    "search for an input": ("/v1/executions/tags?text=4201&limit=5", f"{RUNS}&tag=input.order%3D4201"),
    "lanes and workers": ("/v1/lanes", "/v1/executions/counts", "/v1/workers"),
    "a run": ("{run}/describe", "{run}/attempts", "{run}/leases", "{run}/context"),
    "an id": ("/v1/executions?limit=10&id_prefix={id}",),
}
"""The requests of each page, made one after the other. A row without `show` costs a request for its input."""


def times() -> dict[str, int]:
    """Return the start of the last hour and of the last day."""
    now_ms = int(time.time() * 1_000)
    return {"hour": now_ms - 3_600_000, "day": now_ms - 86_400_000}


async def pages(store: str, runs: int) -> dict[str, Any]:
    """Load each page of the dashboard again and again with `runs` executions in the store."""
    async with place(store) as where:
        backend = await connect(where.url)
        began = time.perf_counter()
        await _fill(backend, runs)
        loaded_s = time.perf_counter() - began
        execution_id = await _end_some(backend, runs // ENDED_OF)
        async with serving(where.url) as server:
            took_ms, cpu_ms = await asyncio.to_thread(
                _load_all, server.url, execution_id, lambda: process_cpu_s(server.pid) + where.cpu_s()
            )
        await backend.close()
    slowest = max(took_ms, key=lambda name: percentile(took_ms[name], 0.95))
    return {
        "loaded_per_s": runs / loaded_s,
        "slowest": slowest,
        "p95_ms": percentile(took_ms[slowest], 0.95),
        **{name: percentile(found, 0.95) for name, found in took_ms.items()},
        **{f"{name}, cpu_ms": spent for name, spent in cpu_ms.items()},
    }


async def _fill(backend: Backend, runs: int) -> None:
    for start in range(0, runs, BATCH):
        numbers = range(start, min(start + BATCH, runs))
        batch = tuple(
            ExecutionCreate(
                kind=KINDS[number % len(KINDS)],
                lane=LANES[number // BATCH % len(LANES)],
                input=Payload(b'{"order": %d, "customer": "customer-%d"}' % (number, number % 1_000)),
                tags=_tags(number),
            )
            for number in numbers
        )
        await backend.execution.create_many(ExecutionCreateMany(executions=batch))


def _tags(number: int) -> dict[str, str]:
    """One task in ten has `show=["order"]`, and one run in a hundred has a tag of its own."""
    if number % len(KINDS) == 1:
        return {"input.order": str(number)}
    return {"bench.number": str(number // 10_000)} if number % 100 == 0 else {}


async def _end_some(backend: Backend, count: int) -> str:
    """Complete some and fail a few; return the id of the last."""
    ended = 0
    last = ""

    async def end(lease: Lease, number: int) -> None:
        if number % 10:
            command = ExecutionComplete(
                execution_id=lease.execution_id, fence=lease.fence, result=payload(64)
            )
            await backend.execution.complete(command)
        else:
            failure = ExecutionFail(execution_id=lease.execution_id, fence=lease.fence, message="no")
            await backend.execution.fail(failure)

    while ended < count:
        leases = (
            await backend.lease.claim(claim_command(0, 64, lane=LANES[ended // 64 % len(LANES)]))
        ).leases
        await asyncio.gather(*(end(lease, ended + at) for at, lease in enumerate(leases)))
        ended += max(len(leases), 1)
        last = leases[-1].execution_id if leases else last
    return last


def _load_all(
    url: str, execution_id: str, cpu_s: Callable[[], float]
) -> tuple[dict[str, list[float]], dict[str, float]]:
    """Return by page the elapsed times, and the mean processor time of server and store, in milliseconds."""
    connection = HTTPConnection(urlsplit(url).netloc)

    def get(request: str) -> bytes:
        connection.request("GET", request)
        answer = connection.getresponse()
        body = answer.read()
        if answer.status != 200:
            raise RuntimeError(f"{request}: {body[:300]!r}")
        return body

    names = {"run": _path(execution_id), "id": execution_id[-36:-28]}
    for number, row in enumerate(json.loads(get(RUNS))["executions"]):
        names[f"row{number}"] = _path(row["execution_id"])
    took_ms: dict[str, list[float]] = {name: [] for name in PAGES}
    cpu_ms = dict.fromkeys(PAGES, 0.0)
    for _ in range(SAMPLES):
        for name, requests in PAGES.items():
            spent_s, began = cpu_s(), time.perf_counter()
            for request in requests:
                get(request.format(**names, **times()))
            took_ms[name].append((time.perf_counter() - began) * 1_000)
            cpu_ms[name] += (cpu_s() - spent_s) * 1_000 / SAMPLES
    connection.close()
    return took_ms, cpu_ms


def _path(execution_id: str) -> str:
    return f"/v1/executions/{quote(execution_id, safe='')}"


async def watched_drain(store: str, tasks: int, slots: int, size: int, most: int) -> dict[str, Any]:
    """Claim and complete everything while the dashboard is open, with its counts and the feed of changes."""
    async with place(store) as where:
        backend = await connect(where.url)
        await fill(backend, tasks, size)
        async with serving(where.url) as server, _watching(server.url):
            work = Work(tasks)
            meter = where.meter().start()
            await run_slots(backend, work, slots, most, size)
            meter.stop()
        await backend.close()
    return meter.figures(tasks, empty_claims=work.empty)


@asynccontextmanager
async def _watching(url: str) -> AsyncIterator[None]:
    """Keep a dashboard open, in a process of its own."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench.child", "watcher", json.dumps({"url": url})),
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    await process.stdout.readline()  # it has seen the first page
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def watcher(url: str) -> None:
    """Act as the dashboard: wait for a change, read the list of runs, and listen again, until the process ends."""
    netloc = urlsplit(url).netloc
    connection = HTTPConnection(netloc)
    print("watching", flush=True)
    while True:
        feed = HTTPConnection(netloc)
        feed.request("GET", "/v1/changes", headers={"Accept": "text/event-stream"})
        changes = feed.getresponse()
        while (line := await asyncio.to_thread(changes.readline)) and not line.startswith(b"data:"):
            pass
        feed.close()
        for request in PAGES["now"]:
            connection.request("GET", request.format(**times()))
            connection.getresponse().read()
        await asyncio.sleep(LOOK_S)  # sleeps: a page is drawn anew every few seconds at most
