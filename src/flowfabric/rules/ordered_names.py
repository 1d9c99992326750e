"""The names of a namespace's schedules in order, in pieces, so that a page reads little more than it shows.

Each name has a document of its own as well (`DocumentKind.NAMED`), which is what counts. Versions that do not know the
pieces leave them as they are: then they count other names than there are, and are made anew with the next change.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract.documents import DocumentKey, DocumentKind, Wanted
from flowfabric.rules.view import Subject, View

PIECE_MAX: Final = 100
"""Names in one piece."""
NAMES: Final[Wanted] = (DocumentKind.NAMED, None)
COUNT_KEY: Final[DocumentKey] = (DocumentKind.NAMED, "")
"""Beside the names: how many there are."""
OUTLINE_KEY: Final[DocumentKey] = (DocumentKind.ORDERED, "")


class Outline(msgspec.Struct, frozen=True, array_like=True):
    """Where the pieces are."""

    count: int
    """Names in all pieces."""
    firsts: list[str]
    """The name with which each piece began, in order."""
    numbers: list[int]
    """The key of each piece."""


_DECODE: Final = msgspec.msgpack.Decoder(Outline).decode


def count(view: View, registry: Subject) -> int:
    """Return how many names there are."""
    return int(view.document(registry, COUNT_KEY) or b"0")


def after(view: View, registry: Subject, name: str, most: int) -> list[str]:
    """Return the names that come after one, at most so many."""
    outline = _outline(view, registry)
    if outline is None:
        return [each for each in _all(view, registry) if each > name][:most]
    found: list[str] = []
    for at in range(_place(outline, name), len(outline.firsts)):
        found += [each for each in _piece(view, registry, outline.numbers[at]) if each > name]
        if len(found) >= most:
            break
    return found[:most]


def add(view: View, registry: Subject, name: str) -> None:
    """Add a name that is not there."""
    _change(view, registry, name, 1)
    registry.store((DocumentKind.NAMED, name), b"")


def remove(view: View, registry: Subject, name: str) -> None:
    """Remove a name that is there."""
    _change(view, registry, name, -1)
    registry.remove((DocumentKind.NAMED, name))


def _change(view: View, registry: Subject, name: str, by: int) -> None:
    """Write the piece that a name belongs to with it or without it: as two if it is too long, or not at all."""
    total = count(view, registry) + by
    outline = _outline(view, registry) or _rebuild(view, registry)
    at = _place(outline, name)
    before = outline.numbers[at : at + 1]
    names = {each for number in before for each in _piece(view, registry, number)}
    ordered = sorted(names | {name} if by > 0 else names - {name})
    half = len(ordered) // 2 if len(ordered) > PIECE_MAX else len(ordered)
    pieces = [piece for piece in (ordered[:half], ordered[half:]) if piece]
    unused = max(outline.numbers, default=0) + 1
    numbers = [*before, unused, unused + 1][: len(pieces)]
    for number in before[len(pieces) :]:
        registry.remove((DocumentKind.ORDERED, str(number)))
    for number, piece in zip(numbers, pieces, strict=True):
        _write(registry, number, piece)
    outline.firsts[at : at + 1] = [piece[0] for piece in pieces]
    outline.numbers[at : at + 1] = numbers
    registry.store(OUTLINE_KEY, msgspec.msgpack.encode(replace(outline, count=total)))
    registry.store(COUNT_KEY, b"%d" % total)


def _outline(view: View, registry: Subject) -> Outline | None:
    """Return where the pieces are; None when they do not hold all names there are."""
    document = view.document(registry, OUTLINE_KEY)
    outline = _DECODE(document) if document is not None else None
    return outline if outline is not None and outline.count == count(view, registry) else None


def _place(outline: Outline, name: str) -> int:
    """Return which piece has a name, if any has it."""
    return max(0, bisect_right(outline.firsts, name) - 1)


def _piece(view: View, registry: Subject, number: int) -> list[str]:
    return (view.document(registry, (DocumentKind.ORDERED, str(number))) or b"").decode().split()


def _write(registry: Subject, number: int, names: list[str]) -> None:
    registry.store((DocumentKind.ORDERED, str(number)), " ".join(names).encode())


def _all(view: View, registry: Subject) -> list[str]:
    view.need(NAMES)
    return sorted(name for kind, name in registry.documents if kind is DocumentKind.NAMED and name)


def _rebuild(view: View, registry: Subject) -> Outline:
    """Write the pieces anew."""
    names = _all(view, registry)
    registry.remove((DocumentKind.ORDERED, None))
    size = PIECE_MAX // 2
    pieces = [names[start : start + size] for start in range(0, len(names), size)]
    for number, piece in enumerate(pieces, 1):
        _write(registry, number, piece)
    return Outline(len(names), [piece[0] for piece in pieces], list(range(1, len(pieces) + 1)))
