"""Tracks: how the runs of one version wait apart from other runs of their task.

A track is a numbered copy of a route. Stores never delete routes, so tracks are reused from one deploy to the next:
`rules.version` assigns them to the live versions. A claim names the tracks that it leaves to others. What must stay
true: a claim that names none takes from every track, also in an earlier release, so a track never strands a run.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

TRACK: Final = "@limits:track~"
"""Begins the required capability that names a run's track. Every release lets a claim pass `@limits:`."""
LEAVES: Final = "@leaves:"
"""Among a claim's capabilities, alone and once before each kind of work that the claim leaves to others."""


class Intake(NamedTuple):
    """The runs that a worker takes."""

    lanes: tuple[str, ...]
    kinds: tuple[str, ...]
    """Empty means any task."""
    capabilities: tuple[str, ...]

    def has(self, lane: str, kind: str, required: Iterable[str]) -> bool:
        """Say whether the worker takes runs of a task in a queue that require these capabilities."""
        is_served = lane in self.lanes and (not self.kinds or kind in self.kinds)
        return is_served and all(each in self.capabilities for each in required)


def leaving(served: Intake, track: int | None, *, is_spared: bool = False) -> str:
    """Write the note by which a claim leaves a worker's runs on one track; `is_spared`: everywhere but there."""
    return f"{LEAVES}{'!' if is_spared else ''}{track}\t" + "\t".join(map(" ".join, served))


def is_left(
    capabilities: Collection[str], lane: str, kind: str, required: Collection[str], track: str
) -> bool:
    """Say whether a claim leaves runs of a route to others. `track` is the route's number, or empty."""
    for note in capabilities:
        if note.startswith(LEAVES) and note.count("\t") == len(Intake._fields):
            where, *fields = note.removeprefix(LEAVES).split("\t")
            is_there = where[1:] != track if where.startswith("!") else where == track
            if is_there and Intake(*(tuple(each.split()) for each in fields)).has(lane, kind, required):
                return True
    return False


def track_of(required: Iterable[str]) -> str:
    """Return the number of the track among required capabilities; empty without one."""
    return next((each[len(TRACK) :].partition("+")[0] for each in required if each.startswith(TRACK)), "")
