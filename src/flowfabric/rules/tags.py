"""Finding tags by the beginning of their name or value: pure functions of the executions that a store found."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from flowfabric.contract.execution import ExecutionInfo, ExecutionListTags, TagFound, TagsFound


class TagSearch(NamedTuple):
    """A search for tags."""

    name: str
    """The whole name, when `is_value`; otherwise the beginning of a name, or of a value."""
    value: str
    is_value: bool
    """It was written `name=val`."""


def parse_search(text: str) -> TagSearch:
    """Read what somebody typed."""
    name, equals, value = text.strip().casefold().partition("=")
    return TagSearch(name.strip(), value.strip(), is_value=bool(equals))


def is_sought(wanted: TagSearch, name: str, value: str) -> bool:
    """Say whether a tag is one of those that are looked for."""
    name, value = name.casefold(), value.casefold()
    if wanted.is_value:
        return name == wanted.name and value.startswith(wanted.value)
    return name.startswith(wanted.name) or value.startswith(wanted.name)


def found_among(
    executions: Iterable[ExecutionInfo], command: ExecutionListTags, *, is_whole: bool
) -> TagsFound:
    """Return the tags of executions, which come newest first."""
    wanted = parse_search(command.text)
    latest: dict[str, tuple[ExecutionInfo, int]] = {}
    for info in executions:
        for name, value in info.tags.items():
            if is_sought(wanted, name, value):
                tag = f"{name}={value}"
                first, count = latest.get(tag, (info, 0))
                latest[tag] = first, count + 1
    tags = tuple(
        TagFound(tag=tag, count=count, execution_id=info.execution_id, created_at_ms=info.created_at_ms)
        for tag, (info, count) in list(latest.items())[: command.limit]
    )
    return TagsFound(tags=tags, is_whole=is_whole and len(latest) <= command.limit)
