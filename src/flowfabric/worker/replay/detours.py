"""Numbered names on a detour: the part of an attempt after the failure that ends it, such as an `except` block.

The next attempt may take another way from there, so the same number may stand for other work. A failed attempt notes
the names of its detour. Later attempts find those calls by their arguments, and give other calls a new name.

Branches beside undone work count as a detour too: a rerun does that work again, so they take their numbers in another
order. The undoing's replay notes them, and the rerun copies the notes.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Container, Sequence
from functools import cached_property
from typing import Final

import msgspec

from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import NOTE, StepDone
from flowfabric.worker.attempt import Attempt, handled_error
from flowfabric.worker.call_names import Use
from flowfabric.worker.journal import DETOUR, Journal
from flowfabric.worker.replay.influence import SLOW_CANCEL
from flowfabric.worker.replay.sequencer import Sequencer
from flowfabric.worker.replay.timers import EXPIRED
from flowfabric.worker.step_records import CLEANUP_ENDS

NOTE_BYTES: Final = 256 * 1024
"""A further entry begins after so many."""
DETOURS_MAX: Final = 16
"""Of one plain name: how many the handler comes to with one of them."""
BESIDE_FAILURE: Final = f"{DETOUR}branches "
"""Begins the notes of `failed_branches`."""


class _Earlier:
    """The detours of earlier attempts."""

    def __init__(self, journal: Journal, attempt_index: int) -> None:
        self.times: Final = Counter[str]()
        """How many detours have used each number."""
        self.ahead: Final = defaultdict[str, list[list[Use]]](list)
        """By number: the uses of its plain name on each of those detours."""
        self.calls: Final = set[str]()
        self.digests: Final[dict[str, str]] = {}
        """By number: of its first use."""
        groups = defaultdict[tuple[str, str], list[Use]](list)
        by_plain = defaultdict[str, list[list[Use]]](list)
        for entry in journal.kept.detours if journal.kept is not None else ():
            detour = entry.name.rpartition(".")[0]
            if entry.name.startswith(BESIDE_FAILURE):
                if entry.attempt_index >= attempt_index:
                    continue  # else a call whose arguments vary would be made anew at each start
                detour = f"{BESIDE_FAILURE}{entry.attempt_index}"  # each start has noted a part of it
            for use in msgspec.json.decode(entry.payload.data, type=list[Use]):
                group = groups[detour, use.plain]
                if not group:
                    by_plain[use.plain].append(group)
                group.append(use)
                # Earlier detours may be of other branches, whose numbers move up once this one is left out.
                self.ahead[use.number] += reversed(by_plain[use.plain][-DETOURS_MAX:])
                self.times[use.number] += use.is_first
                self.calls.add(use.call or use.number)
                self.digests.setdefault(use.number, use.digest)
        self.latest: Final = {use.call or use.number for each in by_plain.values() for use in each[-1]}
        """The calls of each plain name's last detour. Only their numbers lead to all detours."""


class Detours:
    """The numbered names of one start of a handler."""

    def __init__(self, run: Attempt, journal: Journal, sequencer: Sequencer) -> None:
        self._run: Final = run
        self._journal: Final = journal
        self._sequencer: Final = sequencer
        self._numbers: Final[set[str]] = set()
        self._uses: Final[list[tuple[Use, BaseException | None]]] = []
        """Since the first error, each with the exception that was being handled."""
        self._behind: Final[dict[str, Collection[str]]] = {}
        """By number: the failures that its branch knows. It keeps its order unless one or a timer is forgotten."""
        self._forks: Final[dict[str, int]] = {}
        """By the names of failures, timeouts and cancels: the number of uses before."""
        self._in_branches: Final[dict[str, int]] = {}
        """The same for the names that an undoing's replay has requested while it had branches."""
        self._last_in_branch: Final[dict[str, int]] = {}
        """By plain name: the position of its last use in a branch."""
        self._reached: Final[dict[tuple[str, str], list[str]]] = {}
        """By plain name and digest: the calls of the detours that the handler has come to."""
        self._maps: Final[list[Use]] = []
        self.has_warned: bool = False

    @cached_property
    def _earlier(self) -> _Earlier:
        return _Earlier(self._journal, self._run.lease.attempt_index)

    def __contains__(self, number: object) -> bool:
        """Say whether the detour of an earlier attempt has used a numbered name."""
        return bool(self._earlier.times[str(number)])

    def has_called(self, name: str) -> bool:
        """Say whether the detour of an earlier attempt has made a call."""
        return name in self._earlier.calls

    def had_cause(self, number: str, cause: str) -> bool:
        """Say whether a detour may have taken a step's number while it handled this error. Older notes name none."""
        return bool(cause) and self._earlier.digests.get(number) in ("", cause)

    def is_first(self, number: str) -> bool:
        """Say whether this start has not taken a numbered name before."""
        return number not in self._numbers

    def fork(self, name: str) -> None:
        """Note that the handler gets a failure, timeout or cancel, at which a detour may begin."""
        self._forks.setdefault(name, len(self._uses))

    def note_request(self, name: str) -> None:
        """Note that an undoing's replay comes to a step or call."""
        if self._run.is_branched:
            self._in_branches.setdefault(name, len(self._uses))

    def find_beside(self, undone: Container[str]) -> list[Use]:
        """Return the uses since undone work began in a branch, of the plain names that branches have used since."""
        start = min((at for name, at in self._in_branches.items() if name in undone), default=len(self._uses))
        return [use for use, _ in self._uses[start:] if self._last_in_branch.get(use.plain, -1) >= start]

    def use(self, plain: str, number: str, *, failures: Collection[str] | None = None) -> Use | None:
        """Note that the handler takes a numbered name. None before any error: digests take time."""
        is_first, handled = self.is_first(number), handled_error()
        self._numbers.add(number)
        if handled is None and not (self._forks or self._uses or self._in_branches):
            return None
        if self._run.is_branched:
            self._last_in_branch[plain] = len(self._uses)
        if self._sequencer.is_ending:  # a leftover branch begins nothing, and may get another one's number
            return None
        if failures is not None:
            self._behind[number] = failures
        self._uses.append((use := Use(plain, number, is_first), handled))
        return use

    def new_names(self, numbers: Sequence[str]) -> Sequence[str]:
        """Return a call's numbered name and its former ones, marked if a detour has used any of them."""
        times = self._earlier.times and sum(self._earlier.times[number] for number in numbers)
        return [f"{number} (retry {times})" for number in numbers] if times else numbers

    def find_call(
        self,
        plains: Sequence[str],
        numbers: Sequence[str],
        digests: Callable[[], list[str]],
        in_use: Container[str],
    ) -> str | None:
        """Return the name of a call that a detour has made with the same arguments."""
        self._reach(numbers)
        keys = [(plain, digest) for digest in digests() for plain in plains] if self._reached else ()
        return next((call for key in keys for call in self._reached.get(key, ()) if call not in in_use), None)

    def find_maps(
        self, plains: Sequence[str], numbers: Sequence[str], in_use: Container[str]
    ) -> list[Sequence[str]]:
        """Return the items of the detours' maps of a task, the largest first."""
        self._reach(numbers)
        found = {use.call: use.items for use in self._maps if use.plain in plains and use.call not in in_use}
        return sorted(found.values(), key=len, reverse=True)

    def _reach(self, numbers: Sequence[str]) -> None:
        for number in numbers:
            for group in self._earlier.ahead.pop(number, ()):
                for use in group:
                    self._reached.setdefault((use.plain, use.digest), []).append(use.call)
                self._maps.extend(use for use in group if use.items)
                group.clear()

    def notes(
        self, epoch: int, forgotten: set[str], errors: Sequence[BaseException | None]
    ) -> list[StepDone]:
        """Return the entries for the detour that began at a forgotten name, or in handling one of the errors."""
        ids = {id(each) for each in errors if each is not None}
        starts = [self._forks[name] for name in forgotten if name in self._forks]
        starts += [at for at, (_, handled) in enumerate(self._uses) if id(handled) in ids]
        uses = [use for use, _ in self._uses[min(starts) :]] if starts else []
        if not any(name.startswith(EXPIRED) for name in forgotten):
            causes = forgotten | {SLOW_CANCEL for name in forgotten if name.endswith(CLEANUP_ENDS)}
            aside = {number for number, got in self._behind.items() if causes.isdisjoint(got)}
            first = {use.plain: at for at, use in reversed([*enumerate(uses)]) if use.number not in aside}
            # A number of the detour is taken later at the retry, so all after it move up.
            uses = [use for at, use in enumerate(uses) if at >= first.get(use.plain, len(uses))]
        return self.encode(f"{DETOUR}{epoch}", uses)

    def encode(self, name: str, uses: Sequence[Use]) -> list[StepDone]:
        """Return the entries of a detour, unless the latest ones have all its names."""
        if all((use.call or use.number) in self._earlier.latest for use in uses):
            return []
        notes, size = defaultdict[int, list[Use]](list), 0
        for use in uses:
            notes[size // NOTE_BYTES].append(use)
            size += len(msgspec.json.encode(use))
        return [
            StepDone(name=f"{name}.{number}", payload=Payload(msgspec.json.encode(note), NOTE))
            for number, note in notes.items()
        ]
