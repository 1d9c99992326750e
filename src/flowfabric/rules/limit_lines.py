"""Lines: runs that wait for a limit outside their queue, such as for one value of a `per` argument.

A denied run usually goes back to its queue, behind a gate that claims skip. Where that gate would hold up runs with
room, the run is delayed and joins a line. It is called when there is room: a slot is kept for it, and it is woken.
What must stay true: after a decision about a limit, no run with room is left in its lines; and every delay ends by
itself, so that a lost call only makes a run late.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.documents import DocumentKey, DocumentKind
from flowfabric.contract.execution import Loaded
from flowfabric.contract.ids import ExecutionId, execution_uuid
from flowfabric.contract.limit import Held, Holder, Line, Share, Waiter, size_of
from flowfabric.contract.states import EligibilityState
from flowfabric.rules import limit as rules
from flowfabric.rules.decision import Decision
from flowfabric.rules.execution import hurry

if TYPE_CHECKING:
    from flowfabric.rules.limit_book import Book

CHECKED_AFTER_MS: Final = 2_000
"""How long the first run of a line has to use new room, before the timers check the line."""
_PIECE: Final = msgspec.msgpack.Decoder(tuple[Waiter, ...])


class Call(msgspec.Struct, frozen=True):
    """A run in line that is to be woken."""

    waiter: Waiter
    at_ms: int = 0
    """When; 0: now, as a slot is kept for it."""


def name_of(priority: int, estimate: Mapping[str, int]) -> str:
    """Name a line: the most urgent one comes first, and large estimates do not hold up small ones."""
    return f"{priority:04}{size_of(estimate)}"


def _piece(key: str, name: str, number: int) -> DocumentKey:
    return DocumentKind.LINE, f"{key}/{name}/{number // limits.LINE_PIECE}"


def head(book: Book, key: str, name: str) -> Waiter | None:
    """Return the first run in a line; None when it is empty."""
    line = book.standing(key).lines.get(name)
    if line is None:
        return None
    piece = book.read(_piece(key, name, line.first), _PIECE)
    assert piece is not None, f"line {key}/{name} has lost a part"
    return piece[line.first % limits.LINE_PIECE]


def _set_line(book: Book, key: str, name: str, line: Line | None) -> None:
    standing = book.standing(key)
    others = {each: kept for each, kept in standing.lines.items() if each != name}
    book.stand(key, replace(standing, lines=others | ({name: line} if line is not None else {})))


def _step_out(book: Book, key: str, name: str) -> None:
    """Take the first one out of a line."""
    line = book.standing(key).lines[name]
    following = Line(line.first + 1, line.end)
    is_empty = following.first == following.end
    if is_empty or following.first % limits.LINE_PIECE == 0:
        book.put(_piece(key, name, line.first), None)
    _set_line(book, key, name, None if is_empty else following)


def join(book: Book, key: str, name: str, waiter: Waiter) -> None:
    """Put a run at the end of a line; the first one keeps its place.

    Joins may overtake each other, and a call wakes only the delay that it names. So an entry that is replaced moves
    to the end, unless its delay is over.
    """
    first = head(book, key, name)
    is_first = first is not None and first.execution_id == waiter.execution_id
    _put(book, key, name, waiter, is_first=is_first)
    if is_first and first is not None and book.now_ms < first.until_ms != waiter.until_ms:
        _put(book, key, name, first, is_first=False)


def _put(book: Book, key: str, name: str, waiter: Waiter, *, is_first: bool) -> None:
    line = book.standing(key).lines.get(name, Line())
    at = line.first if is_first else line.end
    place = _piece(key, name, at)
    index = at % limits.LINE_PIECE
    piece = (book.read(place, _PIECE) if index or is_first else None) or ()
    book.put(place, (*piece[:index], waiter, *piece[index + 1 :]))
    if not is_first:
        _set_line(book, key, name, Line(line.first, line.end + 1))


def is_behind(book: Book, key: str, name: str, execution_id: ExecutionId) -> bool:
    """Say whether others of the same line go first."""
    first = head(book, key, name)
    return first is not None and first.execution_id != execution_id


def remove_head(book: Book, key: str, name: str, execution_id: ExecutionId) -> None:
    """Take an admitted run out of a line, if it is first there."""
    first = head(book, key, name)
    if first is not None and first.execution_id == execution_id:
        _step_out(book, key, name)


def delay_until_ms(book: Book, key: str, held: Held | None) -> int:
    """Return the end of the delay of a run that joins the lines of a standing."""
    waiting = sum(line.end - line.first for line in book.standing(key).lines.values())
    if not waiting and held is not None and held.until_ms is not None:
        return max(held.until_ms, book.now_ms + 1)
    return book.now_ms + limits.LINE_LOOKS_AFTER_MS + waiting * limits.LINE_LOOKS_LATER_MS


# Calling ------------------------------------------------------------------------------------------------------------


def load_ends(book: Book, keys: Iterable[str]) -> list[Waiter]:
    """Load the first and last pieces of all lines of some standings together; return the runs of the first pieces."""
    found = [(key, name, line) for key in keys for name, line in book.standing(key).lines.items()]
    book.need(_piece(key, name, number) for key, name, line in found for number in (line.first, line.end))
    return [
        waiter
        for key, name, line in found
        for waiter in (book.read(_piece(key, name, line.first), _PIECE) or ())[
            line.first % limits.LINE_PIECE :
        ]
    ]


def call_up(book: Book) -> tuple[tuple[Call, ...], Sequence[str]]:
    """Keep slots for the first runs in the lines of the touched standings, as far as there is room.

    Returns the calls, whose number is bounded, and the standings that may have more runs to call.
    """
    keys = sorted(key for key in book.touched if book.standing(key).lines)
    if not keys:
        return (), ()
    calls: list[Call] = []
    first_ones = load_ends(book, keys)[: limits.CALLED_AT_ONCE_MAX]
    book.need((DocumentKind.HOLDER, execution_uuid(each.execution_id)) for each in first_ones)
    for at, key in enumerate(keys):
        if len(calls) >= limits.CALLED_AT_ONCE_MAX:
            return tuple(calls), keys[at - 1 :]
        for name in sorted(book.standing(key).lines, reverse=True):
            while len(calls) < limits.CALLED_AT_ONCE_MAX and (first := head(book, key, name)) is not None:
                if _has_place(book, key, first.execution_id):
                    _step_out(book, key, name)
                    calls.append(Call(first))
                    continue
                held = _refusal(book, key, first)
                is_to_act = held is not None and _is_to_act(book, key, held)
                if held is None or is_to_act:
                    _step_out(book, key, name)
                    _keep_slot(book, key, replace(first, estimate={}) if is_to_act else first)
                    calls.append(Call(first))
                    continue
                at_ms = held.until_ms
                if at_ms is None:
                    break
                # Room comes by itself: the first run wakes then. If it has gone meanwhile, the timers call the next.
                book.check_by(at_ms + CHECKED_AFTER_MS)
                if at_ms != first.until_ms:
                    _put(book, key, name, replace(first, until_ms=at_ms), is_first=True)
                    calls.append(Call(first, at_ms))
                break
    return tuple(calls), keys[-1:] if len(calls) >= limits.CALLED_AT_ONCE_MAX else ()


def _refusal(book: Book, key: str, waiter: Waiter) -> Held | None:
    """Say why there is no room for a run in line; None if there is."""
    limit, standing = book.limit_of(key), book.standing(key)
    if limit is None:
        # One is enough to define a task's quota again. Other limits are created explicitly.
        is_in_vain = standing.called > 0 or key.startswith("b") or waiter.misses_limit
        return rules.missing(key) if is_in_vain else None
    return rules.refusal(limit, standing, waiter.estimate, book.now_ms, is_new=waiter.is_new)


def _is_to_act(book: Book, key: str, held: Held) -> bool:
    """Say whether a run at a spent budget fails or asks a person, instead of waiting."""
    limit, standing = book.limit_of(key), book.standing(key)
    if limit is None or held.on_hard_limit != "ask":
        return held.on_hard_limit == "fail"
    return standing.asked_for != rules.asks_for(limit, standing, held.dimension) and not standing.called


def _has_place(book: Book, key: str, execution_id: ExecutionId) -> bool:
    """Say whether a run in line is already called or admitted; one whose delay ended may have joined again."""
    known = book.holder(execution_id)
    if known is None:
        return False
    return key in known.shares or (known.lease_epoch > 0 and (bool(known.shares) or known.is_over))


def _keep_slot(book: Book, key: str, waiter: Waiter) -> None:
    standing, limit = book.standing(key), book.limit_of(key)
    reserved = rules.of_budget(limit, waiter.estimate) if limit is not None else {}
    after = replace(
        standing,
        running=standing.running + 1,
        called=standing.called + 1,
        reserved=rules.add(standing.reserved, reserved),
    )
    book.stand(key, after)
    share = Share(runs=True, is_called=True, reserved=reserved)
    known = book.holder(waiter.execution_id)
    holder = Holder(
        execution_id=waiter.execution_id,
        lease_epoch=0,
        kind="",
        since_ms=book.now_ms,
        check_at_ms=book.now_ms + limits.HOLDERS_CHECKED_WITHIN_MS,
        shares={**(known.shares if known is not None else {}), key: share},
        wanted=known.wanted if known is not None else {},
        refused_by=known.refused_by if known is not None else "",
    )
    book.hold(waiter.execution_id, holder)


def find_leavers(calls: Sequence[Call], found: Sequence[bool]) -> list[ExecutionId]:
    """Return the runs that do not need their kept slots; `found` says for each call whether it still waited."""
    results = list(zip(calls, found, strict=True))
    woken = {call.waiter.execution_id for call, waits in results if waits and not call.at_ms}
    return [each for call, waits in results if not waits and (each := call.waiter.execution_id) not in woken]


def wake(loaded: Loaded, call: Call, now_ms: int) -> Decision[Any]:
    """Wake a called run, unless it no longer waits; the reply says whether it does."""
    record = loaded.record
    is_delayed = record.state.eligibility_state is EligibilityState.NOT_ELIGIBLE_UNTIL_TIME
    if not is_delayed or record.not_before_ms != call.waiter.until_ms:
        return Decision(reply=False)
    if call.at_ms > now_ms:
        later = replace(record, not_before_ms=call.at_ms, last_mutation_at_ms=now_ms)
        return Decision(reply=True, record=later)
    return replace(hurry(loaded, now_ms), reply=True)
