"""The calls of one start of a handler: their names, their runs, and the room that their results take."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Sequence
from typing import Any

import msgspec

from flowfabric.contract.step import UNDOER
from flowfabric.worker.call_pairs import CallPairs


def usable(names: Sequence[str]) -> Sequence[str]:
    """Return a call's name and its former ones. The run that undoes the caller has a name that no call may take."""
    return (f"{UNDOER} (called)", *names) if names[0] == UNDOER else names


class Use(msgspec.Struct, array_like=True):
    """One use of a numbered name."""

    plain: str
    number: str
    """The name with its number."""
    is_first: bool
    """False if a call had the number before, and has given it up."""
    digest: str = ""
    """Of a call's arguments. A step has the error that was being handled."""
    call: str = ""
    """The name under which the run has the call with that digest."""
    items: tuple[str, ...] = ()
    """Short digests of the items of a `map`."""


class CallNames:
    """Belongs to the worker's event loop."""

    def __init__(self, requested: Container[str]) -> None:
        """`requested` has the names of all steps, waits and calls that the handler has begun."""
        self.outer_steps: dict[str, str] = {}
        """By the numbered names of inner steps."""
        self._requested: Container[str] = requested
        self.lock: threading.Lock = threading.Lock()
        """For threads that take names."""
        self._taken: set[str] = set()
        self.first_arguments: dict[str, str] = {}
        """By the names of calls that were given up: the digests of the arguments that they stand for."""
        self.given_up: dict[tuple[str, str], dict[str, BaseException]] = {}
        """By plain name and digest of the arguments: the calls that were given up, each with its cancel."""
        self.times_given_up: Counter[tuple[str, str]] = Counter()
        """By the same keys."""
        self.taken_up: dict[str, str] = {}
        """The calls that others have taken up, by the names of the entries that say so."""
        self.lent: set[str] = set()
        """The ones that are in use. They keep their numbers also while they wait, and so hold no name."""
        self.in_use: set[str] = set()
        """The names of numbered calls that are under way or have ended."""
        self.holders: dict[str, dict[str, tuple[asyncio.Task[Any] | None, int]]] = {}
        """By plain name and numbered one: the task of each open call, and its count of cancels at the beginning."""
        self.pairs: defaultdict[str, CallPairs] = defaultdict(CallPairs)
        """By plain name."""
        self.passed_over: set[str] = set()
        """The notes of this start about numbers that calls have passed over."""
        self.borrowed: set[str] = set()
        """Names that calls have found by their arguments. They do not use up a number."""
        self._lowest: dict[str, int] = {}
        """By name: all lower numbers are taken."""
        self.formerly: dict[str, Sequence[str]] = {}
        """The former names of the called tasks that have any."""
        self.inherited: set[str] = set()
        """Former names that a call has taken over."""
        self.by_key: dict[str, str] = {}
        """The names of the calls that have waited, by the keys of the waitpoints that hear of their ends."""
        self.ended: set[str] = set()
        """The keys whose wait has ended in this start. A call that is cut off after that waits no second time."""
        self.take_failures: set[str] = set()
        """The names of the maps that return the failures of their members."""
        self.sending: set[asyncio.Task[Any]] = set()
        """The requests of calls that are under way, also after their cancel."""
        self.warnings: set[str] = set()
        self.has_any: bool = False
        """Whether the handler has called or submitted a task."""
        self.awaits_rerun: bool = False
        """A call that had its turn runs again. This start gets no further event, and ends with a pause."""
        self.has_gap: bool = False
        """In the replay of an ended run, a call has lost its result. Other branches would take its branch's numbers."""
        self.result_bytes: int = 0
        """Of the results that were stored in this start."""
        self.large_bytes: int = 0
        """Of the large ones among them."""

    def note_tasks(self, tasks: Iterable[Any]) -> None:
        """Note the former names of the tasks of a call."""
        self.formerly.update((task.name, task.formerly) for task in tasks if getattr(task, "formerly", ()))

    def next_free(self, name: str, besides: Container[str] = ()) -> str:
        """Return a name, with a number from its second use on."""
        if self.has_gap:
            raise asyncio.CancelledError("a call before this has lost its result")
        number = self._lowest.get(name, 1)
        while with_number(name, number) in self._taken:
            number += 1
        self._lowest[name] = number
        while (
            (found := with_number(name, number)) in self._taken
            or found in besides
            or found in self.lent
            or (found in self._requested and found not in self.borrowed)
        ):
            number += 1
        return found

    def take(self, name: str) -> str:
        """Use up the next free form of a name."""
        self._taken.add(found := self.next_free(name))
        return found

    def free(self, name: str) -> None:
        """Free a name: the handler has given the call up, and may make it again."""
        self._taken.discard(name)
        self._lowest.clear()


def with_number(name: str, number: int) -> str:
    """Return the form of a name at one of its uses."""
    return name if number == 1 else f"{name} ({number})"
