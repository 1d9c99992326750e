"""Tags, kept beside executions so that these are found by them, however many there are."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from flowfabric.backends import assets
from flowfabric.backends.sqlite import rows
from flowfabric.backends.sqlite.rows import Snapshot
from flowfabric.backends.sqlite.writer import Transaction
from flowfabric.contract import limits
from flowfabric.contract.execution import ExecutionListTags, TagFound, TagsFound
from flowfabric.rules.tags import TagSearch, parse_search

_SQL: Final = assets.load_statements("flowfabric.backends.sqlite", "sql/overview.sql")
Tag = tuple[str, str, str]
"""Name, value without letter case, and value."""


def note_tags(
    transaction: Transaction, seq: int, before: Mapping[str, str], after: Mapping[str, str]
) -> None:
    """Keep the tags of an execution instead of those that it had."""
    if before == after:
        return
    for name, value in before.items():
        if after.get(name) != value:
            transaction.execute(_SQL["remove_tag"], (name, value.casefold(), value, seq))
    for name, value in after.items():
        if before.get(name) != value:
            transaction.execute(_SQL["add_tag"], (name, value.casefold(), value, seq))


def list_tags(snapshot: Snapshot, command: ExecutionListTags) -> TagsFound:
    """Find tags by the beginning of their name or value; of each, at most a page of executions is counted."""
    wanted = parse_search(command.text)
    found: list[tuple[int, int, Tag]] = []
    is_whole = True
    for looked_at, tag in enumerate(_tags(snapshot, wanted)):
        if len(found) == command.limit or looked_at == limits.LIST_LOOKED_AT_MAX:
            is_whole = False
            break
        if command.namespace is None:
            having = snapshot.all(_SQL["tagged"], (*tag, limits.PAGE_MAX))
        else:
            having = snapshot.all(_SQL["tagged_within"], (*tag, command.namespace, limits.PAGE_MAX))
        if having:
            found.append((having[0][0], len(having), tag))
    found.sort(reverse=True)
    return TagsFound(tags=tuple(_describe_tag(snapshot, *each) for each in found), is_whole=is_whole)


def _describe_tag(snapshot: Snapshot, seq: int, count: int, tag: Tag) -> TagFound:
    partition, uuid, created_at_ms = snapshot.first(_SQL["created"], (seq,))
    return TagFound(
        tag=f"{tag[0]}={tag[2]}",
        count=count,
        execution_id=rows.unpack_id(partition, uuid),
        created_at_ms=created_at_ms,
    )


def _tags(snapshot: Snapshot, wanted: TagSearch) -> Iterator[Tag]:
    """Yield the different tags that are looked for, each once, by steps from one to the next."""
    if wanted.is_value:
        yield from _of_name(snapshot, wanted.name, wanted.value)
        return
    name = wanted.name
    if name:
        # Nothing sorts before the beginning itself.
        at: Tag | None = ("", name, "")
        while (at := snapshot.first(_SQL["next_tag_value"], (at[1], at[0], at[2]))) and at[1].startswith(
            name
        ):
            if not at[0].startswith(name):
                yield at
    found = name
    while (found := snapshot.first(_SQL["next_tag_name"], (found,))[0]) and found.startswith(name):
        yield from _of_name(snapshot, found, "")
        # No name has a space, which sorts before whatever one may go on with.
        found += " "


def _of_name(snapshot: Snapshot, name: str, beginning: str) -> Iterator[Tag]:
    at: Tag | None = (name, beginning, "")
    is_first = snapshot.first(_SQL["tagged"], (*at, 1))
    if is_first:
        yield at
    while (at := snapshot.first(_SQL["next_tag"], (name, at[1], at[2]))) and at[1].startswith(beginning):
        yield at
