"""Inputs and results that hold results of others: whole, also when these are too large for one answer together."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract.backend import Stores
from flowfabric.contract.edge import EdgeList
from flowfabric.contract.execution import (
    ExecutionContext,
    ExecutionReadContext,
    ExecutionReadResult,
    ResultCompleted,
    ResultUnion,
)
from flowfabric.contract.flow_graph import member_id
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.merged import Part, parts_in, value_of
from flowfabric.contract.paging import pages
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.pointers import place_value
from flowfabric.contract.relations import MERGED_TAG
from flowfabric.contract.transient import suppress_refusal

AT_ONCE: Final = 16
"""Results that are read at the same time: each may have a megabyte."""


class WithWinners(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The result of a workflow whose type depends on the winner of a race. Callers store it in this form."""

    winners: dict[str, list[int]] = msgspec.field(name="flowfabric.winners")
    """By the names of joins: the positions of the members that have won."""
    result: msgspec.Raw


async def with_winners(stores: Stores, flow_id: ExecutionId, task: object, result: Payload) -> Payload:
    """Add the winners to a workflow's result, if its decoder needs them."""
    joins: Sequence[str] = getattr(task, "mixed_joins", ())
    if not joins or result.content_type != JSON_CONTENT_TYPE:
        return result
    winners: dict[str, list[int]] = {}
    for name in joins:
        command = EdgeList(flow_id=flow_id, member_id=member_id(flow_id, name))
        with suppress_refusal():  # retention has removed the members
            listed = [page async for page in pages(stores.edge.list, command)]
            members = [edge.upstream_execution_id for page in listed for edge in page.edges]
            winners[name] = [*map(members.index, listed[0].group.winners)]
    return Payload(msgspec.json.encode(WithWinners(winners, msgspec.Raw(result.data))))


async def read_context(stores: Stores, command: ExecutionReadContext) -> ExecutionContext:
    """Read a run's input, as `execution.read_context` does, with all results that belong into it."""
    found = await stores.execution.read_context(replace(command, in_parts=True))
    if MERGED_TAG not in found.tags:  # an input that only looks as if results belonged into it
        return found
    return replace(found, input=await _whole(stores, found.input))


async def read_result(stores: Stores, command: ExecutionReadResult) -> ResultUnion:
    """Read how a run ended, as `execution.read_result` does, with all results that belong to its own."""
    found = await stores.execution.read_result(replace(command, in_parts=True))
    if not isinstance(found, ResultCompleted) or found.result is None or found.attempt_index is not None:
        return found
    return replace(found, result=await _whole(stores, found.result))


async def _whole(stores: Stores, payload: Payload) -> Payload:
    merged = parts_in(payload)
    if merged is None:
        return payload
    document: Any = msgspec.json.decode(merged.document)
    for start in range(0, len(merged.parts), AT_ONCE):
        some = merged.parts[start : start + AT_ONCE]
        for part, value in zip(
            some, await asyncio.gather(*(_read(stores, each) for each in some)), strict=True
        ):
            document = place_value(document, part.into, value)
    return Payload(msgspec.json.encode(document))


async def _read(stores: Stores, part: Part) -> msgspec.Raw:
    end = await read_result(stores, ExecutionReadResult(execution_id=part.execution_id))
    return value_of(end, takes_failures=part.takes_failures)
