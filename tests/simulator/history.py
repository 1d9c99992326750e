"""Everything that happened in one simulation, recorded where it happened, also if no process heard of it."""

from __future__ import annotations

import contextlib
import logging
import re
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, ClassVar, NamedTuple

from tests.simulator.loop import PROCESS, now

HARMLESS = ("_GatheringFuture", "unexpected connection_lost() call", "Await a cancelled branch")
"""asyncpg logs the second one when a connect is cancelled. `do_background` earns the third."""
CRASHES = ("crashed", "could not be written", "never retrieved", "Exception in callback")
"""Words of log lines that no fault excuses."""


_FIELDS = re.compile(r"(?: \w+=\S+)+$", re.MULTILINE)


def _sort(fields: re.Match[str]) -> str:
    """Sort the last fields of a log line. Those from context variables come in the order of their addresses."""
    return "".join(f" {each}" for each in sorted(fields[0].split()))


class Call(NamedTuple):
    """An operation that a server carried out."""

    began: float
    ended: float
    name: str
    command: Any
    reply: Any
    """An exception if it was refused, or failed."""
    by: str

    @property
    def is_ok(self) -> bool:
        return not isinstance(self.reply, Exception)

    @property
    def may_have_worked(self) -> bool:
        """An operation of several transactions may have done a part before the store went away."""
        return self.is_ok or self.reply.code in ("outcome_unknown", "unavailable", "resource_exhausted")


class Fault(NamedTuple):
    name: str
    began: float
    ended: float


class History(logging.Handler):
    """Calls at the servers, notes of tasks and clients, faults, the product's log, and the violations found."""

    current: ClassVar[History]

    def __init__(self) -> None:
        super().__init__()
        History.current = self
        self.calls: list[Call] = []
        self.requests: list[tuple[float, str, Any]] = []
        """Calls as they arrived: a server that dies may have carried out some that are not in `calls`."""
        self._places: dict[str, list[int]] = defaultdict(list)
        """In `requests`, for each operation."""
        self.sent_at: dict[int, float] = {}
        """When each command of `requests` was sent to its server, by its `id`."""
        self.notes: dict[str, list[Any]] = defaultdict(list)
        self.got_before: dict[tuple[str, str, int], int] = {}
        """By run, step and epoch: the number of notes `got` at its last request. Its function may begin later."""
        self.faults: list[Fault] = []
        self.silenced: set[str] = set()
        """The processes that were killed, frozen or cut off."""
        self.stalls: list[tuple[float, float]] = []
        """The beginning and the end of each stall of a statement."""
        self.lines: list[tuple[float, str]] = []
        self.warnings: list[str] = []
        self.violations: list[dict[str, Any]] = []
        self.counts: Counter[tuple[str, str]] = Counter()
        self.on_note: Callable[[Any], None] = lambda note: None
        self.listeners: list[Callable[[str], None]] = []

    def reach(self, moment: str) -> None:
        """Say that the current process has come to a moment at which a fault may strike."""
        for listener in self.listeners:
            listener(moment)

    def note(self, event: str, run: str, **fields: Any) -> None:
        self.notes[event].append(SimpleNamespace(event=event, run=run, t=now(), by=PROCESS.get(), **fields))
        self.on_note(self.notes[event][-1])
        self.reach(event)

    def count(self, run: str, name: str) -> int:
        """Count one more of something in a run, and return its number."""
        self.counts[run, name] += 1
        return self.counts[run, name]

    def violate(self, check: str, details: object = "", run: str = "") -> None:
        self.violations.append({"check": check, "run": run, "details": str(details)[-3_000:]})

    def request(self, at: float, name: str, command: Any) -> None:
        self._places[name].append(len(self.requests))
        self.requests.append((at, name, command))

    def called(self, *names: str) -> Iterator[Call]:
        return (call for call in self.calls if call.name in names)

    def requested(self, *names: str) -> list[Any]:
        return [self.requests[at][2] for at in sorted(at for name in names for at in self._places[name])]

    def submitted_by_tasks(self, outcome: Any) -> set[str]:
        """Also the runs of submits without an answer, such as the losers of `ctx.first`."""
        answered = {
            call.reply.child_id: call.command.outlives for call in self.called("flow.call") if call.is_ok
        }
        submitters = {each.execution_id for each in self.requested("flow.call") if each.outlives}
        below = {name: True for name, run in outcome.runs.items() if run.info.flow_id in submitters}
        return {name for name, outlives in (below | answered).items() if outlives}

    @contextlib.contextmanager
    def during(self, fault: str) -> Iterator[None]:
        index = len(self.faults)
        self.faults.append(Fault(fault, now(), float("inf")))
        yield
        self.faults[index] = self.faults[index]._replace(ended=now())

    def had(self, *names: str, since: float = 0.0, until: float = float("inf")) -> bool:
        """Whether one of these faults was in effect at any time from `since` to `until`."""
        return any(
            fault.name in names and fault.ended >= since and fault.began <= until for fault in self.faults
        )

    def had_throughout(self, *names: str, since: float, until: float) -> bool:
        """Whether a single one of these faults was in effect for the whole time."""
        return any(
            fault.name in names and fault.began <= since and fault.ended >= until for fault in self.faults
        )

    def longest_stall_s(self, since: float, until: float) -> float:
        """Return by how much the time of a decision may be before its commit, from `since` to `until`."""
        return max((end - began for began, end in self.stalls if end >= since and began <= until), default=0)

    def emit(self, record: logging.LogRecord) -> None:
        line = f"{PROCESS.get()} {record.levelname} {_FIELDS.sub(_sort, record.getMessage())[:3_000]}"
        if record.exc_info:
            line += "\n" + "".join(traceback.format_exception(*record.exc_info))[-2_000:]
        self.lines.append((now(), line))
        if record.levelno >= logging.WARNING:
            self.warnings.append(line)
        if not any(word in line for word in HARMLESS) and any(word in line for word in CRASHES):
            self.violate("a crash is logged", line)

    def text(self) -> str:
        """Return all of it in the order of time, a line each."""
        lines = [
            *((c.ended, f"{c.by} {c.name} {c.command} -> {c.reply!r}") for c in self.calls),
            *((note.t, f"[note] {vars(note)}") for notes in self.notes.values() for note in notes),
            *((fault.began, f"[fault] {fault}") for fault in self.faults),
            *((at, f"[log] {line}") for at, line in self.lines),
        ]
        return "".join(f"{at:.6f} {line}\n" for at, line in sorted(lines, key=lambda each: each[0]))
