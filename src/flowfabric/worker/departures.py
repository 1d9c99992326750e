"""How one start of a handler departs from its journal. `changed_steps`, its questions and its warnings act on that."""

from __future__ import annotations

import msgspec


class Departures(msgspec.Struct):
    """The findings so far, by the names of steps, waits and calls."""

    new: list[str] = []
    """Steps and calls that are new although the handler has not requested all stored ones."""
    new_waits: list[str] = []
    nodes: set[str] = set()
    """The steps that are nodes of a graph. Their names count the rounds of its thread, and take no `formerly`."""
    reordered: dict[str, str] = {}
    """Stored events that the handler requested too late, each with the one that it got instead."""
    uncut: dict[str, bool] = {}
    """Steps and waits that the handler had given up, and has not cancelled again. False: they raise `TooLateAgain`."""
    renamed: dict[str, str] = {}
    """Under which names the run has steps that the handler calls otherwise."""
    decided: set[str] = set()
    """New steps and their possible former names, about which a person, `formerly` or the store has decided."""
    rejected: dict[str, bool] = {}
    """Former names that a person has denied to one new step. True: no later one is known to be new code."""
