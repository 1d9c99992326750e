"""Finding the shortest list of events that still fails."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any

LISTS = ("plan", "before", "plans", "items", "ops", "scripts", "route")
OPTIONAL = (
    "delay",
    "deadline",
    "key",
    "tenant",
    "undo",
    "failures",
    "retries",
    "blocking",
    "reserve",
    "signers",
    "policy",
    *("keyed", "tidies", "leaks", "undo_failures"),
)
OF_ANY_LENGTH = (
    "series",
    "gather",
    "group",
    "collect",
    "within",
    "as_completed",
    "pool",
    "window",
    "throttle",
)


def shrink(
    events: list[Any], fails: Callable[[list[Any]], bool], tries: int, suspects: Collection[str] = ()
) -> list[Any]:
    """Leave out events, then parts of events, until nothing more can go or the tries are used up.

    The first try leaves out all submits but the suspects.
    """

    def attempt(fewer: list[Any]) -> bool:
        nonlocal events, tries
        tries -= 1
        submitted = {event.get("id") for event in fewer}
        fewer = [event for event in fewer if event.get("run") in submitted or "run" not in event]
        if is_smaller := tries >= 0 and fails(fewer):
            events = fewer
        return is_smaller

    if suspects:
        attempt([event for event in events if "id" not in event or event["id"] in suspects])
    before = None
    while events != before and tries > 0:
        before, size = events, len(events)
        while (size := (size + 1) // 2) and tries > 0:
            start = 0
            while start < len(events) and tries > 0:
                if not attempt(events[:start] + events[start + size :]):
                    start += size
            if size == 1:
                break
        passed = 0
        while tries > 0 and passed < len(simpler := list(_simpler(events))):
            passed += not attempt(simpler[passed])
    return events


def _simpler(value: Any, *, may_shorten: bool = False) -> Iterator[Any]:
    """Yield a value with one part less, at any depth. An item also gives way to each of its inner ones."""
    if isinstance(value, list):
        for index in range(len(value) * may_shorten):
            yield value[:index] + value[index + 1 :]
        for index, each in enumerate(value):
            for less in _simpler(each, may_shorten=isinstance(each, list)):
                yield [*value[:index], less, *value[index + 1 :]]
    elif isinstance(value, dict):
        yield from value.get("items", ())
        for name, each in value.items():
            if name in OPTIONAL:
                yield {key: kept for key, kept in value.items() if key != name}
            elif name in LISTS:
                is_long = name == "items" and value["do"] in OF_ANY_LENGTH and len(each) > 1
                for less in _simpler(each, may_shorten=is_long or name in ("plan", "before", "ops", "route")):
                    yield value | {name: less}
