"""The records of a workflow that is created whole: each member's side of the graph, complete from the start."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from flowfabric.contract.documents import DocumentKey, DocumentKind
from flowfabric.contract.flow_graph import FlowMember, member_id
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import PIECE, WAITING, OnSatisfied, Relations, Upstream, encode, pack_uuid

ROOT: Final = ""


class Part(msgspec.Struct, frozen=True):
    """One execution of a flow, as it is to be written."""

    execution_id: ExecutionId
    relations: Relations
    documents: dict[DocumentKey, bytes]
    is_merged: bool = False
    """Its input is completed with results."""


def plan(members: Sequence[FlowMember], flow_id: ExecutionId, root: Relations) -> list[Part]:
    """Return the flow and all its members, outer ones first."""
    ids = {ROOT: flow_id} | {member.name: member_id(flow_id, member.name) for member in members}
    within: dict[str, list[FlowMember]] = {}
    followers: dict[str, list[ExecutionId]] = {}
    for member in members:
        within.setdefault(member.within, []).append(member)
        for each in member.after:
            followers.setdefault(each.name, []).append(ids[member.name])
    for each in within.values():
        each.sort(key=lambda member: bool(member.after))  # a flow begins with those that wait for nothing
    numbers = {member.name: number for each in within.values() for number, member in enumerate(each)}
    parts = [_part(flow_id, _as_parent(root, within.get(ROOT, ()), ids), within.get(ROOT, ()), ids, (), ())]
    waiting = list(within.get(ROOT, ()))
    for member in waiting:
        children = within.get(member.name, ())
        waiting += children
        relations = Relations(
            parent=ids[member.within],
            name=member.name,
            number=numbers[member.name],
            counted=WAITING,
            upstreams=len(member.after),
            need=member.need,
            takes_failures=member.takes_failures,
            lets_run=member.on_satisfied is OnSatisfied.LET_RUN,
            not_before_ms=member.not_before_ms,
            dependents=len(followers.get(member.name, ())),
            answer=ids[member.answer] if member.answer else None,
        )
        upstreams = [Upstream(pack_uuid(ids[each.name]), each.into) for each in member.after]
        parts.append(
            _part(
                ids[member.name],
                _as_parent(relations, children, ids),
                children,
                ids,
                upstreams,
                followers.get(member.name, ()),
            )
        )
    return parts


def _as_parent(
    relations: Relations, children: Sequence[FlowMember], ids: dict[str, ExecutionId]
) -> Relations:
    if not children:
        return relations
    return msgspec.structs.replace(
        relations,
        children=len(children),
        counts={WAITING: len(children)},
        edges=sum(len(child.after) for child in children),
        revision=1,
        round="open",
        to_visit=sum(not child.after for child in children),
        has_parents=any(child.is_flow for child in children),
    )


def _part(
    execution_id: ExecutionId,
    relations: Relations,
    children: Sequence[FlowMember],
    ids: dict[str, ExecutionId],
    upstreams: Sequence[Upstream],
    dependents: Sequence[ExecutionId],
) -> Part:
    documents: dict[DocumentKey, bytes] = {}
    for piece in range(0, len(upstreams), PIECE):
        documents[DocumentKind.UPSTREAM, str(piece // PIECE)] = encode(upstreams[piece : piece + PIECE])
    for kind, listed in (
        (DocumentKind.DEPENDENT, dependents),
        (DocumentKind.CHILD, [ids[child.name] for child in children]),
    ):
        for piece in range(0, len(listed), PIECE):
            documents[kind, str(piece // PIECE)] = b"".join(map(pack_uuid, listed[piece : piece + PIECE]))
    return Part(execution_id, relations, documents, any(each.into for each in upstreams))
