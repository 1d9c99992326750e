"""The name under which a run has a call: by its order, or by its arguments where the order may differ."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.client.submittable import Submittable
from flowfabric.contract.errors import Misuse, Refused
from flowfabric.contract.flow_graph import FlowMember, digest_of, namings
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.relations import JOIN, end_key
from flowfabric.contract.step import NOTE, StepDone
from flowfabric.contract.transient import suppress_refusal
from flowfabric.deadlines import cancels_of
from flowfabric.payloads.files import comparable
from flowfabric.worker.branches import ROUNDS_BEFORE_PAUSE
from flowfabric.worker.call_names import Use, usable
from flowfabric.worker.calls import Members, call
from flowfabric.worker.changed_calls import check_last_stored, known_call
from flowfabric.worker.changed_steps import is_stored, known_name, unique_name
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.step_records import (
    name_first_arguments,
    name_given_up,
    name_passed_over,
    name_taken_up,
)
from flowfabric.worker.steps import Steps, instantly

MAP: Final = "map:"
"""Begins the name of a `map`."""
HOLDERS_MAX: Final = 256
"""A new call looks for a cancel at so many of the latest open calls of its task."""


async def call_by_name(
    steps: Steps,
    names: Sequence[str],
    members: Members,
    task: Submittable[Any],
    answer: str = "",
    *,
    is_own: bool = False,
    is_workflow: bool = False,
) -> Any:
    """Make a call under a name of its own, or under that of its task with a number. Former names follow the first.

    A call that the handler gives up runs on, and frees its number. A later call waits for the same run if it has the
    same arguments, whatever number it gets. Other arguments become part of the name of the call with that number.
    """
    plain, *formerly = usable(names)
    if is_own:
        return await call(steps, await known_name(steps, plain, formerly), members, task, answer)
    digests, detours = partial(_digests, steps, members, is_workflow=is_workflow), steps.failures.detours
    number, passed = await _take_number(steps, plain, digests)
    numbers = [each + number.removeprefix(plain) for each in (plain, *formerly)]
    name, *former_names = detours.new_names(numbers)
    beside = Use(plain, number, detours.is_first(number))
    use, is_other, used = detours.use(plain, number), False, ""
    holders = steps.calls.holders.setdefault(plain, {})
    # The task is in no variable: its cancel would keep this frame, and make a reference cycle.
    holders[number] = (asyncio.current_task(), cancels_of(asyncio.current_task()))
    try:
        known = detours.find_call((plain, *formerly), numbers, digests, steps.calls.in_use)
        if known is not None:
            is_other = True
            steps.calls.borrowed.add(known)
        else:
            first = await _first_arguments(steps, name, former_names)
            if name in steps.calls.in_use or (first and first not in digests()):
                is_other = True
                marked = [f"{each} ({digest[:16]})" for each in (name, *former_names) for digest in digests()]
                known = await known_call(steps, marked[0], marked[1:])
            else:
                known = await known_call(steps, name, former_names, formerly if name == number else ())
            while known in steps.calls.in_use:  # another call has taken it up
                known += "+"
            if (same := _take_up(steps, plain, (name, *former_names), known, digests)) is not None:
                is_other, known = True, same
                steps.calls.lent.add(same)
        if use is not None:
            _describe(use, known, digests, members)
        steps.failed_branches.note_call(
            known, plain, members, partial(_describe, beside, known, digests, members)
        )
        steps.calls.in_use.add(used := known)
        steps.calls.pairs[plain].begin(known, steps.run.branches)
        if passed:
            await instantly(steps.run, _note_passed(steps, plain, passed, digests()[0]))
        if not is_other:
            await check_last_stored(steps, plain, known, members)
        result = await call(steps, known, members, task, answer)
        steps.calls.pairs[plain].succeed(known)
        return result
    except BaseException as error:
        if not used or used not in steps.names:
            steps.calls.free(number)
            steps.calls.in_use.discard(used)
            steps.calls.lent.discard(used)
            if use is not None and isinstance(error, Refused) and not steps.sequencer.is_ending:
                use.digest = ""  # the next call gets its name
            if used and steps.is_given_up_by(error):
                steps.calls.given_up.setdefault((plain, digests()[0]), {})[used] = error
                steps.calls.times_given_up[plain, digests()[0]] += 1
            if not is_other and steps.is_given_up_by(error):
                _keep_first_arguments(steps, name, digests()[0], error)
        raise
    finally:
        del holders[number]


def _describe(use: Use, name: str, digests: Callable[[], list[str]], members: Members) -> Use:
    use.digest, use.call = digests()[0], name
    use.items = _item_digests(members) if use.plain.startswith(MAP) else ()
    return use


async def _take_number(steps: Steps, plain: str, digests: Callable[[], list[str]]) -> tuple[str, list[str]]:
    """Return the next free form of a name, and the forms of cancelled calls that it passes over.

    A cancel frees a number only when it has reached the call. That takes longer while the call is being sent than at a
    later start, so later starts pass over the same numbers. They wait for a number that was not passed over.
    """
    cancelled, kept = _find_cancelled(steps, plain), steps.journal.kept
    if not (cancelled or steps.calls.passed_over or (kept and kept.passed_over)):
        return unique_name(steps, plain), []
    with suppress_refusal(), suppress(Misuse):  # the call raises it again
        for _ in range(ROUNDS_BEFORE_PAUSE if cancelled and steps.sequencer.is_behind else 0):
            if all([await _has_passed_over(steps, plain, each, digests) for each in cancelled]):
                break
            await asyncio.sleep(0)
            cancelled = _find_cancelled(steps, plain)
    number, passed = unique_name(steps, plain), list[str]()
    with suppress_refusal(), suppress(Misuse):
        while await _has_passed_over(steps, plain, number, digests):
            passed.append(number)
            number = unique_name(steps, plain)
    for each in passed:
        steps.calls.free(each)
    return number, cancelled + passed


def _find_cancelled(steps: Steps, plain: str) -> list[str]:
    latest = islice(reversed(steps.calls.holders.get(plain, {}).items()), HOLDERS_MAX)
    return [each for each, (task, cancels) in latest if cancels_of(task) > cancels]


async def _has_passed_over(steps: Steps, plain: str, number: str, digests: Callable[[], list[str]]) -> bool:
    calls, kept = steps.calls, steps.journal.kept
    if not (calls.passed_over or (kept and kept.passed_over)):  # a digest is costly
        return False
    names = [name_passed_over(number, digest) for digest in digests()]
    notes = (kept.steps[name].payload.data for name in names if kept and name in kept.passed_over)
    times = calls.times_given_up[plain, digests()[0]]
    is_reached = any(times >= (msgspec.json.decode(note, type=int | None) or 0) for note in notes)
    if not is_reached and calls.passed_over.isdisjoint(names):
        return False
    # The cancelled call itself may have the same arguments.
    return number in calls.first_arguments or await _first_arguments(steps, number, ()) not in digests()


async def _note_passed(steps: Steps, plain: str, numbers: Sequence[str], digest: str) -> None:
    """Store how often the call has been given up before: its earlier tries have not passed over these numbers."""
    names = sorted({name_passed_over(number, digest) for number in numbers} - steps.calls.passed_over)
    payload = Payload(msgspec.json.encode(steps.calls.times_given_up[plain, digest]), NOTE)
    steps.calls.passed_over.update(names)
    notes = (StepDone(name=each, payload=payload) for each in names if not steps.journal.had(each))
    await asyncio.gather(*(steps.sequencer.store(note, is_event=False) for note in notes))


async def name_submitted(steps: Steps, names: Sequence[str], member: FlowMember, *, is_own: bool) -> str:
    """Return the name of a task that is submitted. It gets no number, but a detour may have used it."""
    names, detours = usable(names), steps.failures.detours
    if is_own:
        return await known_call(steps, names[0], names[1:])

    def digests() -> list[str]:
        return [f"submit {each}" for each in _digests(steps, lambda: (member,), is_workflow=False)]

    use, new = detours.use(names[0], names[0]), detours.new_names(names)
    known = detours.find_call(names, names, digests, ()) or await known_call(steps, new[0], new[1:])
    if use is not None and known not in steps.names:  # a second use of the name fails
        use.digest, use.call = digests()[0], known
    return known


def split_map(steps: Steps, names: Sequence[str], members: Members) -> list[Sequence[int]]:
    """Group the positions of a map's items: one group for each map of a detour that it contains, and one for the rest.

    Empty without such maps. A retry often adds the items that had failed, and the others must not run twice.
    """
    suffix = steps.calls.next_free(names[0]).removeprefix(names[0])
    earlier = steps.failures.detours.find_maps(names, [name + suffix for name in names], steps.calls.in_use)
    places = defaultdict[str, deque[int]](deque)
    for at, digest in enumerate(_item_digests(members) if earlier else ()):
        places[digest].append(at)
    groups: list[Sequence[int]] = [
        [places[digest].popleft() for digest in items]
        for items in earlier
        if all(len(places[digest]) >= count for digest, count in Counter(items).items())
    ]
    rest = sorted(at for left in places.values() for at in left)
    return [*groups, rest] if rest else groups


def _item_digests(members: Members) -> tuple[str, ...]:
    inputs = (_with_described_files(each).input.data for each in members() if not each.is_flow)
    return tuple(hashlib.sha256(data).hexdigest()[:16] for data in inputs)


def _digests(steps: Steps, members: Members, *, is_workflow: bool) -> list[str]:
    """Return the digest of a call's arguments, and those that it had under former names of its tasks."""
    found = [*map(_with_described_files, members())]
    if is_workflow:
        return [*map(digest_of, namings(found, steps.calls.formerly))]
    # The call's name stands for its tasks, also after they are renamed.
    return [digest_of([replace(each, name="", kind=JOIN, after=()) for each in found])]


def _with_described_files(member: FlowMember) -> FlowMember:
    data = comparable(member.input)
    return member if data is member.input.data else replace(member, input=Payload(data, JSON_CONTENT_TYPE))


def _take_up(
    steps: Steps, plain: str, names: Sequence[str], known: str, digests: Callable[[], list[str]]
) -> str | None:
    """Return a call with the same arguments that was given up under another name than `known`.

    The choice is stored: a later start may cancel that call before it begins.
    """
    calls, kept = steps.calls, steps.journal.kept
    if kept is None or not (calls.given_up or kept.has_taken_up):
        return None
    own = digests()
    entries = [name_taken_up(name, digest) for name in names for digest in own]
    stored = (
        msgspec.json.decode(kept.steps[each].payload.data, type=str) for each in entries if each in kept.steps
    )
    if (chosen := next(stored, calls.taken_up.get(entries[0]))) is not None:
        return chosen if chosen not in calls.in_use else None
    alike = calls.given_up.get((plain, own[0]), {})
    chosen = next((each for each in alike if each not in calls.in_use), None)
    if chosen is None or known in alike or is_stored(steps, kept, known):  # earlier versions have called anew
        return None
    calls.taken_up[entries[0]] = chosen
    entry = StepDone(name=entries[0], payload=Payload(msgspec.json.encode(chosen), NOTE))
    steps.failures.keep_later(alike[chosen], entry.name, lambda: entry)
    return chosen


async def _first_arguments(steps: Steps, name: str, formerly: Sequence[str]) -> str:
    """Return the digest of a call that was given up. It is stored: a later start may cancel that before it begins."""
    for each in (name, *formerly) if steps.run.lease.lease_epoch > 1 else ():
        if (stored := await steps.read(name_first_arguments(each))) is not None:
            return msgspec.json.decode(stored.payload.data, type=str)
    return steps.calls.first_arguments.get(name, "")


def _keep_first_arguments(steps: Steps, name: str, digest: str, cancel: BaseException) -> None:
    if name not in steps.calls.first_arguments and not _has_served_later_call(steps.journal.kept, name):
        steps.calls.first_arguments[name] = digest
        entry = StepDone(name=name_first_arguments(name), payload=Payload(msgspec.json.encode(digest), NOTE))
        steps.failures.keep_later(cancel, entry.name, lambda: entry)


def _has_served_later_call(kept: StoredJournal | None, name: str) -> bool:
    """Say whether an earlier version has given the name to a later call, and stored that one's result. This stays."""
    if kept is None or name not in kept.steps or name_first_arguments(name) in kept.steps:
        return False
    result = kept.steps[name]
    keys = (end_key(name, index) for index in range(result.attempt_index + 1))
    return any(
        kept.steps.get(name_given_up(each, 1), result).number < result.number for each in (name, *keys)
    )
