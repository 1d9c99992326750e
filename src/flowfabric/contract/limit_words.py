"""The sentence that explains a limit that holds a run back."""

from __future__ import annotations

from flowfabric.contract.limit import Held, HeldBy


def describe_hold(held: Held) -> str:
    """Name the limit that holds a run back, with its numbers."""
    what = f"{held.concept} {held.name}"
    match held.reason:
        case HeldBy.RUNNING if not held.maximum:
            return f"{what} lets nothing run"
        case HeldBy.RUNNING if held.used > held.maximum:
            return (
                f"{what} lets {held.maximum} run, and {held.used} do: it runs when enough of them have ended"
            )
        case HeldBy.RUNNING if held.used < held.maximum:
            return f"{what} has room, and earlier work goes first"
        case HeldBy.RUNNING:
            slots = "its only slot" if held.maximum == 1 else f"all {held.maximum} slots"
            return f"{what} has {slots} in use: the next one that ends lets it run"
        case HeldBy.RATE if not held.maximum and held.until_ms is not None:
            return f"{what} is closed for a while: a provider, or somebody, has asked for it"
        case HeldBy.RATE:
            return f"{what} lets {held.maximum} start within its window, and {held.used} have"
        case HeldBy.BUDGET:
            return (
                f"{what} has too little left for {held.wanted} {held.dimension}: of {held.maximum}, {held.used} are "
                f"used and {held.reserved} reserved"
            )
        case HeldBy.MISSING:
            return f"{what} does not exist"
