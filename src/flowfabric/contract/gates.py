"""Gates: how work with limits is kept apart from all other work while it waits.

Work that quotas or budgets hold down requires a capability that no worker has: it names the gate of each of its limits.
So it waits on a route of its own, and a claim is let in unless it shuns one of these gates. Which claims do, and who
may start in the end, is decided by `backends.composed.limits`. What must stay true: a claim that says nothing about
gates is let through all of them, and is admitted afterwards.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from flowfabric.contract import tracks

GATE: Final = "@limits:"
"""Begins the capability that names the gates of an execution: the book they are in, then each gate."""
ENTERS: Final = "@enters:"
"""Among a claim's capabilities: it takes only work behind this gate."""
SHUNS: Final = "@shuns:"
"""Likewise: it takes no work behind this gate."""
_JOINT: Final = "+"


def is_note(capability: str) -> bool:
    """Say whether a capability only says something about gates or tracks."""
    return capability.startswith((GATE, ENTERS, SHUNS, tracks.LEAVES))


def join(book: str, gates: Iterable[str]) -> str:
    """Return the capability that work behind these gates requires."""
    return GATE + _JOINT.join((book, *sorted(set(gates))))


def book_of(route: str) -> str | None:
    """Return the book that has the limits of a route's work; None when it has none."""
    _, found, rest = route.partition(GATE)
    return rest.partition(",")[0].partition(_JOINT)[0] if found else None


def gates_of(route: str) -> list[str]:
    """Return the gates that a route's work waits behind."""
    return route.partition(GATE)[2].partition(",")[0].split(_JOINT)[1:]


def is_limited(route: str) -> bool:
    """Say whether work of this route has limits."""
    return GATE in route


def plain(capabilities: Iterable[str]) -> tuple[str, ...]:
    """Leave out what only says which gates there are: the rest is what a worker must have."""
    return tuple(each for each in capabilities if not each.startswith(GATE))


def fits(capabilities: Collection[str], lane: str, kind: str, required: Collection[str]) -> bool:
    """Say whether a claim with these capabilities may take the runs of a route."""
    if tracks.LEAVES in capabilities and tracks.is_left(
        capabilities, lane, kind, plain(required), tracks.track_of(required)
    ):
        return False
    gates: list[str] = []
    for each in required:
        if each in capabilities:
            continue
        if not each.startswith(GATE):
            return False
        gates = each.split(_JOINT)[1:]
    if gates and any(SHUNS + gate in capabilities for gate in gates):
        return False
    return ENTERS not in capabilities or any(ENTERS + gate in capabilities for gate in gates)


def entering(capabilities: Iterable[str], gate: str, shunned: Iterable[str]) -> tuple[str, ...]:
    """Return the capabilities of a claim that takes only work behind one gate."""
    return (*shunning(capabilities, (each for each in shunned if each != gate)), ENTERS, ENTERS + gate)


def shunning(capabilities: Iterable[str], shunned: Iterable[str]) -> tuple[str, ...]:
    """Return the capabilities of a claim that takes no work behind these gates."""
    return (*capabilities, *(SHUNS + gate for gate in sorted(shunned)))
