"""What is measured: one row per scenario and store, with what it should come to.

Targets are stated next to the figures and decide nothing: a benchmark fails only when a scenario cannot be run.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from bench.flows import CHAIN, SHAPES
from bench.measure import ROUND_S
from bench.stores import CLUSTER, POSTGRES, SQLITE, VALKEY

Figures = dict[str, Any]


@dataclass(frozen=True)
class Row:
    """One scenario on some stores. Rows of one group are measured in turn, round by round."""

    name: str
    title: str
    scenario: str
    options: Mapping[str, Any]
    show: Callable[[Figures], str]
    targets: Mapping[str, str]
    """The stores it is measured on, and for each what it should come to."""
    group: str = ""
    once: bool = False
    """Long: one round is enough."""
    limit_s: float = ROUND_S


@dataclass(frozen=True)
class Ratio:
    """Two rows set against each other."""

    title: str
    one: tuple[str, str]
    """Name of a row, and a store."""
    other: tuple[str, str]
    value: Callable[[Figures, Figures], float]
    target: str


# How figures are shown --------------------------------------------------------------------------------------------


def rate(figures: Figures) -> str:
    """Show a rate and CPU."""
    text = f"{figures['per_s']:,.0f}/s · {figures['cpu_us']:.0f} us CPU"
    if "http_us" in figures:
        text += f" · server {figures['http_us']:.0f} us"
    if "server_us" in figures:
        text += f" · store {figures['server_us']:.0f} us"
    if "http_mb" in figures:
        text += f" · memory: worker {figures['worker_mb']:.0f} MB, server {figures['http_mb']:.0f} MB"
    if "share_least" in figures:
        text += f" · shares {figures['share_least']:.0f} to {figures['share_most']:.0f} %"
    if figures.get("empty_claims"):
        text += f" · {figures['empty_claims']:.0f} empty claims"
    if "commands_per_task" in figures:
        text += f" · {figures['commands_per_task']:.1f} commands a task"
    if "fsck_s" in figures:
        text += f" · fsck {figures['fsck_s']:.0f} s, nothing found"
    return text


def _freed(figures: Figures) -> str:
    ratio = figures["freed_ms"] / figures["submitted_ms"]
    return f"{figures['freed_ms']:.1f} ms · submit to start {figures['submitted_ms']:.1f} ms · {ratio:.1f}x"


def _retention(figures: Figures) -> str:
    return (
        f"claim p50 {figures['p50_ms']:.1f} ms, p99 {figures['p99_ms']:.1f} ms, most {figures['longest_ms']:.0f} ms · "
        f"before p50 {figures['before_p50_ms']:.1f} ms, p99 {figures['before_p99_ms']:.1f} ms · "
        f"{figures['deleted_per_s']:,.0f} deleted/s"
    )


def _order(figures: Figures) -> str:
    errors = f"{figures['overtakes']:.0f} overtaken by priority, {figures['age_error_ms']:.0f} ms by age"
    return f"{rate(figures)} · {errors}"


def _wake(figures: Figures) -> str:
    return f"p50 {figures['p50_ms']:.2f} ms · p99 {figures['p99_ms']:.2f} ms"


def _whole_way(figures: Figures) -> str:
    return f"{rate(figures)} · to start {_wake(figures)}"


def _steady(figures: Figures) -> str:
    return f"{rate(figures)} · submitter {figures['client_us']:.0f} us · to result {_wake(figures)}"


def _burst(figures: Figures) -> str:
    return f"{_wake(figures)} · {figures['stranded']:.0f} stranded · {figures['commands_per_task']:.1f} commands a task"


def _routing(figures: Figures) -> str:
    return (
        f"{figures['matched']:.0f} of {figures['of']:.0f} matched, {figures['wrong']:.0f} wrong · p99 "
        f"{figures['p99_ms']:.0f} ms · {figures['unmatched']:.0f} waiting cost "
        f"{figures['waiting_commands_per_s']:.0f} commands/s, {figures['waiting_core_percent']:.2f} % of a core"
    )


def _idle(figures: Figures) -> str:
    return f"{figures['core_percent']:.2f} % of a core · {figures['resident_mb']:.0f} MB"


def _idle_system(figures: Figures) -> str:
    inside = (
        f" ({figures['commands_per_s']:.0f} with those in functions)" if "commands_per_s" in figures else ""
    )
    return (
        f"{figures['calls_per_s']:.0f} commands/s{inside} · store "
        f"{figures['store_core_percent']:.2f} %, processes {figures['processes_core_percent']:.1f} % of a core"
    )


def _resume(figures: Figures) -> str:
    ratio = figures["again_p50_ms"] / figures["start_p50_ms"]
    return (
        f"{ratio:.2f}x · submit to start p50 {figures['start_p50_ms']:.2f} ms, p99 {figures['start_p99_ms']:.2f} ms · "
        f"signal to running again p50 {figures['again_p50_ms']:.2f} ms, p99 {figures['again_p99_ms']:.2f} ms · "
        f"to its answer p50 {figures['answered_p50_ms']:.2f} ms"
    )


def _at_rest(figures: Figures) -> str:
    return (
        f"{figures['core_percent']:.2f} % of a core, without them {figures['empty_core_percent']:.2f} % · "
        f"{figures['per_s']:,.0f} suspended/s"
    )


def _change(figures: Figures) -> str:
    return f"{_wake(figures)} · {rate(figures)}"


def _chain(figures: Figures) -> str:
    ratio = figures["chain_p50_ms"] / figures["start_p50_ms"]
    return (
        f"{ratio:.1f}x · submit to start p50 {figures['start_p50_ms']:.2f} ms · submit to the last start p50 "
        f"{figures['chain_p50_ms']:.1f} ms, p99 {figures['chain_p99_ms']:.1f} ms"
    )


def _chains(figures: Figures) -> str:
    return f"{figures['flows_per_s']:.0f} flows/s · {rate(figures)}"


def _price(figures: Figures) -> str:
    plain = figures["plain_ms"]
    return f"plain {plain:.1f} ms CPU · " + " · ".join(
        f"{shape} {figures[f'{shape}_ms'] / plain:.1f}x" for shape in SHAPES if shape != "plain"
    )


def _fan(figures: Figures) -> str:
    return f"{rate(figures)} · written in {figures['written_s']:.1f} s"


def _losers(figures: Figures) -> str:
    return (
        f"last one told after {figures['told_s']:.2f} s · winner answered after {figures['answered_s']:.2f} s"
    )


def _large(figures: Figures) -> str:
    return f"{figures['wall_s']:.1f} s · {rate(figures)}"


def _pages(figures: Figures) -> str:
    return f"slowest: {figures['slowest']} · p95 {figures['p95_ms']:.0f} ms"


def _memory(figures: Figures) -> str:
    return f"+{figures['grown_mb']:.1f} MB on {figures['resident_mb']:.0f} MB · {figures['per_s']:,.0f}/s"


def _room(figures: Figures) -> str:
    return f"waiting {figures['waiting']:,.0f} · finished {figures['finished']:,.0f}"


# The rows ---------------------------------------------------------------------------------------------------------

BOTH_VALKEY: Final = {VALKEY: "", CLUSTER: ""}
ALL: Final = {SQLITE: "", **BOTH_VALKEY, POSTGRES: ""}


def rows(*, quick: bool) -> list[Row]:
    """Return every row; `quick` ones have small counts and only show that everything runs."""
    return [
        *_throughput(quick=quick),
        *_latency(quick=quick),
        Row(
            "freed_slot",
            "start behind a full quota, from the end before it",
            "freed_slot",
            {"tries": 11 if quick else 101},
            _freed,
            dict.fromkeys((SQLITE, VALKEY, POSTGRES), "<= 3x"),
        ),
        *_turns(quick=quick),
        *_waits(quick=quick),
        *_flows(quick=quick),
        *_depth(quick=quick),
        *_rest(quick=quick),
    ]


def _throughput(*, quick: bool) -> list[Row]:
    tasks = 1_000 if quick else 10_000
    drain = {"tasks": tasks, "slots": 16, "size": 4096}
    over_http = {"tasks": tasks // 64 * 64, "connections": 64, "size": 4096}
    return [
        Row("drain_1", "claim+complete, 4 KiB, 16 slots, 1 a claim", "drain", {**drain, "most": 1}, rate,
            {SQLITE: ">= 4,000/s", **BOTH_VALKEY, POSTGRES: ">= 4,000/s"}, group="drain"),
        Row("drain_8", "claim+complete, 4 KiB, 16 slots, 8 a claim", "drain", {**drain, "most": 8}, rate,
            {VALKEY: ">= 10,000/s · <= 90 us CPU · store <= 70 us", CLUSTER: "", POSTGRES: ">= 4,000/s"},
            group="drain"),
        Row("watched_1", "the same, 1 a claim, with the dashboard open", "watched_drain",
            {**drain, "most": 1}, rate, {SQLITE: "", VALKEY: "", POSTGRES: ""}, group="drain"),
        Row("limited_1", "the same, 1 a claim, with a budget and a quota on everything", "drain_limited",
            {**drain, "most": 1}, rate, {SQLITE: "", VALKEY: "", POSTGRES: ""}, group="drain"),
        Row("reports", "usage reports on one budget, 64 callers", "report_usage",
            {"reports": tasks, "callers": 64}, rate, {SQLITE: "", VALKEY: "", POSTGRES: ""}, group="drain"),
        Row("bare_sqlite", "bare sqlite3 loop, same rows, groups of 16", "bare_sqlite",
            {"tasks": tasks, "group": 16, "size": 4096}, rate, {SQLITE: ""}, group="drain"),
        Row("bare_1", "bare pipeline of the same writes, 1 a claim", "bare_valkey", {**drain, "most": 1}, rate,
            {VALKEY: ""}, group="drain"),
        Row("bare_8", "bare pipeline of the same writes, 8 a claim", "bare_valkey", {**drain, "most": 8}, rate,
            {VALKEY: ""}, group="drain"),
        Row("bare_postgres", "bare asyncpg loop, same rows, groups of 16", "bare_postgres",
            {"tasks": tasks, "group": 16, "size": 4096}, rate, {POSTGRES: ""}, group="drain"),
        Row("order_1", "the same, random priorities, 1 a claim", "order", {**drain, "most": 1, "priorities": 10},
            _order, {VALKEY: "0 · age <= 250 ms · no empty claims", CLUSTER: ""}),
        Row("order_8", "the same, random priorities, 8 a claim", "order", {**drain, "most": 8, "priorities": 10},
            _order, {VALKEY: "0 · age <= 250 ms · no empty claims", CLUSTER: ""}),
        Row("worker", "the same through the worker SDK", "worker", drain, rate, ALL, group="worker"),
        Row("worker_nothing", "the same, tasks that return nothing", "worker", {**drain, "returns": False}, rate, ALL,
            group="worker"),
        Row("worker_timed", "the same, tasks with a time limit", "worker", {**drain, "timeout": "5m"}, rate, ALL,
            group="worker"),
        Row("worker_limited", "the same, tasks with a budget and a quota", "worker", {**drain, "limited": True}, rate,
            ALL, group="worker"),
        Row("worker_100", "the same without limits, 100 slots, 64 B", "worker", {**drain, "slots": 100, "size": 64},
            rate, ALL, group="worker"),
        Row("worker_steps", "the same, tasks with three steps", "worker",
            {**drain, "tasks": tasks // 5, "steps": 3}, rate, ALL, group="worker"),
        Row("http_workers", "the same through a server and HTTP workers", "http_workers", {**drain, "workers": 2},
            rate, {SQLITE: "", VALKEY: ">= 3,000/s", POSTGRES: ""}),
        *(
            Row(f"steady_{steps}", f"a million runs an hour through a server, {steps} steps each", "steady",
                {"per_s": 280, "seconds": 2 if quick else 15, "steps": steps}, _steady,
                dict.fromkeys((SQLITE, VALKEY, POSTGRES), "280/s"), once=True)
            for steps in (0, 3)
        ),
        Row("create_many", "create_many", "create_many", {"tasks": tasks, "size": 4096}, rate,
            {SQLITE: ">= 15,000/s", VALKEY: ">= 30,000/s", CLUSTER: "", POSTGRES: ">= 15,000/s"}),
        Row("create", "create, 64 callers", "create_single", {"tasks": tasks, "callers": 64, "size": 4096}, rate,
            {SQLITE: ">= 6,000/s", VALKEY: ">= 15,000/s", CLUSTER: "", POSTGRES: ">= 5,000/s"}, group="create"),
        Row("create_keyed", "the same, with one of 100 fairness keys each", "create_single",
            {"tasks": tasks, "callers": 64, "size": 4096, "keys": 100}, rate, ALL, group="create"),
        Row("http_create", "create over HTTP, 64 connections, a request each", "http_create",
            {**over_http, "joined": False}, rate,
            {SQLITE: ">= 4,000/s", VALKEY: ">= 8,000/s", CLUSTER: "", POSTGRES: ""}),
        Row("http_joined", "create over HTTP, 64 callers of one client", "http_create",
            {**over_http, "joined": True}, rate, ALL),
    ]  # fmt: skip


def _latency(*, quick: bool) -> list[Row]:
    samples = 30 if quick else 300
    crowd = {"workers": 20 if quick else 100, "count": 3 if quick else 20, "takes_ms": 50}
    full = 100 if not quick else 20
    routed = {"workers": full, "connections": 10, "tasks": 10 * full, "capabilities": 10}
    return [
        Row("wake_one", "idle worker woken, one process", "wake_one_process", {"count": samples}, _wake,
            {SQLITE: "p50 < 5 ms", VALKEY: "p50 < 3 ms, p99 < 10 ms", CLUSTER: "", POSTGRES: "p50 < 5 ms"}),
        Row("wake_across", "idle worker woken, across processes", "wake_across", {"count": samples}, _wake,
            {SQLITE: "p50 < 8 ms", VALKEY: "p50 < 3 ms, p99 < 10 ms", CLUSTER: "", POSTGRES: "p50 < 5 ms"}),
        Row("wake_http", "idle worker woken, through HTTP", "wake_http", {"count": samples}, _wake,
            {SQLITE: "p50 < 15 ms", VALKEY: "p50 < 8 ms", CLUSTER: "", POSTGRES: ""}),
        *(
            Row(f"whole_way_{workers}_{stores}", f"create, claim, renew, complete: {workers} at once, {processes}",
                "whole_way", {"tasks": samples * 10, "workers": workers, "stores": stores}, _whole_way, ALL)
            for workers, stores, processes in (
                (1, 1, "one process"), (16, 1, "one process"), (100, 1, "one process"), (20, 20, "each in a process"))
        ),
        Row("burst_50", "bursts of 50 tasks of 50 ms, 100 idle workers", "bursts", {**crowd, "size": full // 2},
            _burst, {VALKEY: "0 stranded · p99 < 15 ms · < 10", CLUSTER: "", POSTGRES: ""}),
        Row("burst_100", "bursts of 100, 100 idle workers, 100 connections", "bursts", {**crowd, "size": full},
            _burst, {VALKEY: "0 stranded · p99 < 15 ms · < 10", CLUSTER: "", POSTGRES: ""}),
        Row("routing", "routing: 100 workers, 1,000 tasks, 10 capabilities", "routing", {**routed, "present": 10},
            _routing, {VALKEY: "0 wrong · p99 < 1 s", CLUSTER: "", POSTGRES: ""}, once=True),
        Row("routing_5", "the same, 5 of the capabilities present", "routing", {**routed, "present": 5}, _routing,
            {VALKEY: "0 wrong · p99 < 1 s", CLUSTER: "", POSTGRES: ""}, once=True),
    ]  # fmt: skip


def _turns(*, quick: bool) -> list[Row]:
    much, little = (2_000, 100) if quick else (100_000, 100)
    options = {"little": little, "slots": 16}
    return [
        Row("turns_alone", f"{little} of one tenant, from submit to start", "turns", {**options, "much": 0}, _wake,
            ALL, group="turns"),
        Row("turns", f"the same behind {much:,} of another", "turns", {**options, "much": much}, _wake, ALL,
            group="turns"),
    ]  # fmt: skip


def _waits(*, quick: bool) -> list[Row]:
    rounds, many = (5, 100) if quick else (50, 500)
    steps, suspended = (200, 2_000) if quick else (2_000, 100_000)
    # Two sweeps fall into a minute.
    seconds = 5 if quick else 60
    return [
        Row("resume", "signal to handler running again / submit to start", "resume", {"count": 20 if quick else 200},
            _resume, dict.fromkeys(ALL, "<= 1.5x")),
        Row("naps", f"{2 * many:,} runs that sleep until the same instant: how late they go on", "naps",
            {"count": 2 * many, "sleeps_s": 3 if quick else 10}, _change, dict.fromkeys(ALL, "p50 < 1,000 ms")),
        Row("at_rest", f"server and store, {suspended:,} executions suspended", "at_rest",
            {"suspended": suspended, "seconds": seconds}, _at_rest, dict.fromkeys(ALL, "as without them"), once=True),
        Row("steps_1", "steps of one handler", "steps", {"handlers": 1, "each": steps}, rate, ALL, group="steps"),
        Row("steps_64", "steps of 64 handlers", "steps", {"handlers": 64, "each": steps // 10}, rate, ALL,
            group="steps"),
        *(
            Row(f"{operation}_{callers}", f"{operation} of one execution, {who}", "change",
                {"operation": operation, "callers": callers, "rounds": count}, _change, ALL, group=operation)
            for operation in ("set_tags", "cancel")
            for callers, who, count in ((1, "one caller", many), (64, "64 callers at once", rounds))
        ),
    ]  # fmt: skip


def _flows(*, quick: bool) -> list[Row]:
    width = 100 if quick else 1_000
    layers = {"width": width // 10, "layers": 11 if quick else 100, "after": 5}
    return [
        Row("lone_chain", f"a chain of {CHAIN} / submit to start", "lone_chain", {"count": 10 if quick else 50}, _chain,
            {SQLITE: "<= 15x", **dict.fromkeys(BOTH_VALKEY, "<= 20x"), POSTGRES: "<= 15x"}),
        Row("chains", f"chains of {CHAIN} at once, 16 slots", "chains", {"count": 10 if quick else 100, "slots": 16},
            _chains, dict.fromkeys(ALL, ">= 138 flows/s")),
        Row("price", f"workflows and calls of {CHAIN} tasks / {CHAIN + 1} plain tasks", "price",
            {"count": 1 if quick else 15, "at_once": 1}, _price, dict.fromkeys(ALL, "map, chain, join <= 3x")),
        Row("fan", f"1 -> {width:,} -> 1, 16 slots", "fan", {"width": width, "slots": 16}, _fan, ALL, once=True),
        Row("losers", f"the first of {width:,} that run", "losers", {"width": width}, _losers, ALL, once=True),
        Row("large_flow", f"submit a flow of {layers['width'] * layers['layers']:,} members", "large_flow", layers,
            _large, ALL, once=True),
    ]  # fmt: skip


def _depth(*, quick: bool) -> list[Row]:
    few, many, lanes = (1_000, 5_000, 50) if quick else (1_000, 1_000_000, 1_000)
    claims = {"claims": 800 if quick else 3_200, "slots": 16}
    alone = {SQLITE: "", VALKEY: "", POSTGRES: ""}
    finished, old = (100_000, 20_000) if quick else (10_000_000, 1_000_000)
    return [
        Row("few", f"claim+complete, {few:,} waiting, 64 B", "flat", {**claims, "waiting": few}, rate, alone,
            group="depth"),
        Row("lanes", f"the same, {lanes:,} lanes in the store", "flat", {**claims, "waiting": few, "lanes": lanes},
            rate, alone, group="depth"),
        Row("many", f"claim+complete, {many:,} waiting, 64 B", "flat", {**claims, "waiting": many}, rate, alone,
            once=True),
        Row("pages", f"pages of the dashboard, {many:,} executions", "pages", {"runs": many}, _pages,
            dict.fromkeys(alone, "<= 300 ms"), once=True, limit_s=4 * ROUND_S),
        Row("kept", f"claim+complete, {few:,} waiting, {finished:,} finished kept", "kept",
            {**claims, "waiting": few, "finished": finished, "checked": True}, rate, {POSTGRES: ""}, once=True,
            limit_s=4 * ROUND_S),
        Row("retention", f"claims while {old:,} old executions are deleted", "retention", {"old": old}, _retention,
            {POSTGRES: "no stall"}, once=True),
    ]  # fmt: skip


def _rest(*, quick: bool) -> list[Row]:
    seconds = 5 if quick else 20
    # Two sweeps fall into a minute.
    system = {"seconds": 5 if quick else 60, "workers": 3 if quick else 10}
    return [
        Row("idle_dev", "idle dev process", "idle_dev", {"seconds": seconds}, _idle, {SQLITE: "< 1 %"}, once=True),
        Row("idle_http", "idle system: server, 10 workers of the server", "idle_system",
            {**system, "through_server": True}, _idle_system,
            {VALKEY: "< 300/s · < 2 %", CLUSTER: "", POSTGRES: "< 20/s"}, once=True),
        Row("idle_direct", "idle system: server, 10 workers of the store", "idle_system",
            {**system, "through_server": False}, _idle_system,
            {VALKEY: "< 300/s · < 2 %", CLUSTER: "", POSTGRES: "< 20/s"}, once=True),
        Row("memory", "serve, 100,000 executions passed", "memory", {"tasks": 5_000 if quick else 100_000}, _memory,
            {SQLITE: "< 20 MB", VALKEY: "< 20 MB"}, once=True),
        *(
            Row(f"room_{size}", f"bytes of an execution, {size:,} B each way", "room",
                {"tasks": 200 if quick else 4_000, "size": size}, _room, {SQLITE: ""}, once=True)
            for size in (64, 1_024, 4_096, 16_384)
        ),
    ]  # fmt: skip


def _rate_ratio(one: Figures, other: Figures) -> float:
    return one["per_s"] / other["per_s"]


def _cpu_ratio(one: Figures, other: Figures) -> float:
    return _cpu_of_all(other) / _cpu_of_all(one)


def _cpu_of_all(figures: Figures) -> float:
    return figures["cpu_us"] + figures.get("server_us", 0)


def _more_cpu(one: Figures, other: Figures) -> float:
    return _cpu_of_all(one) / _cpu_of_all(other)


RATIOS: Final = (
    *(
        Ratio(f"drain with a budget and a quota / without, {store}", ("limited_1", store), ("drain_1", store),
              _rate_ratio, ">= 0.8x")
        for store in (SQLITE, VALKEY, POSTGRES)
    ),
    *(
        Ratio(f"the same through the worker SDK, {store}", ("worker_limited", store), ("worker", store), _rate_ratio,
              ">= 0.8x")
        for store in (SQLITE, VALKEY, POSTGRES)
    ),
    *(
        Ratio(f"reports on one budget / drain, {store}", ("reports", store), ("drain_1", store), _rate_ratio, ">= 1x")
        for store in (SQLITE, VALKEY, POSTGRES)
    ),
    *(
        Ratio(f"chains at once / drain, {store}", ("chains", store), ("drain_1", store), _rate_ratio, ">= 0.35x")
        for store in ALL
    ),
    *(
        Ratio(f"a tenant's wait beside another's flood / alone, {store}", ("turns", store), ("turns_alone", store),
              lambda one, other: one["p50_ms"] / other["p50_ms"], "<= 3x")
        for store in ALL
    ),
    *(
        Ratio(f"create with a fairness key / without: processor time, {store}", ("create_keyed", store),
              ("create", store), _more_cpu, "")
        for store in ALL
    ),
    Ratio("drain / bare loop, sqlite", ("drain_1", SQLITE), ("bare_sqlite", SQLITE), _rate_ratio, ">= 0.5x"),
    *(
        Ratio(f"drain with the dashboard open / without, {store}", ("watched_1", store), ("drain_1", store),
              _rate_ratio, ">= 0.9x")
        for store in (SQLITE, VALKEY, POSTGRES)
    ),
    Ratio("drain / bare loop, postgres, 1 each", ("drain_1", POSTGRES), ("bare_postgres", POSTGRES), _rate_ratio,
          ">= 0.5x"),
    Ratio("drain / bare loop, postgres, 8 each", ("drain_8", POSTGRES), ("bare_postgres", POSTGRES), _rate_ratio,
          ">= 0.5x"),
    Ratio("drain / bare pipeline, valkey, 1 a claim", ("drain_1", VALKEY), ("bare_1", VALKEY), _rate_ratio, ""),
    Ratio("drain / bare pipeline, valkey, 8 a claim", ("drain_8", VALKEY), ("bare_8", VALKEY), _rate_ratio, ">= 0.6x"),
    Ratio("cluster / single: tasks per CPU-second of all, 8 a claim", ("drain_8", CLUSTER), ("drain_8", VALKEY),
          _cpu_ratio, ">= 0.7x"),
    Ratio("cluster / single: the same, 1 a claim", ("drain_1", CLUSTER), ("drain_1", VALKEY), _cpu_ratio, ">= 0.7x"),
    Ratio("few waiting / many, sqlite", ("few", SQLITE), ("many", SQLITE), _rate_ratio, "<= 1.5x"),
    Ratio("few waiting / many, valkey", ("few", VALKEY), ("many", VALKEY), _rate_ratio, "<= 1.5x"),
    Ratio("few waiting / many, postgres", ("few", POSTGRES), ("many", POSTGRES), _rate_ratio, "<= 1.5x"),
    Ratio("none finished / many kept, postgres", ("few", POSTGRES), ("kept", POSTGRES), _rate_ratio, "<= 1.5x"),
    Ratio("one lane / many lanes, sqlite", ("few", SQLITE), ("lanes", SQLITE), _rate_ratio, "<= 1.5x"),
    Ratio("one lane / many lanes, valkey", ("few", VALKEY), ("lanes", VALKEY), _rate_ratio, "<= 1.5x"),
    Ratio("one lane / many lanes, postgres", ("few", POSTGRES), ("lanes", POSTGRES), _rate_ratio, "<= 1.5x"),
)  # fmt: skip
