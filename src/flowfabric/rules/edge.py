"""Rules of edges: who waits for whom in a flow."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.edge import (
    EdgeApplied,
    EdgeDescribe,
    EdgeGroup,
    EdgeInfo,
    EdgeKnown,
    EdgeList,
    EdgePage,
    EdgeSetPolicy,
    EdgeStage,
    EdgeStaged,
)
from flowfabric.contract.errors import (
    CycleDetected,
    DependencyAlreadyExists,
    EdgeGroupPolicyFixed,
    EdgeNotFound,
    ExecutionNotInFlow,
    FlowAlreadyTerminal,
    SelfReferencingEdge,
    StaleGraphRevision,
)
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import (
    MERGED_TAG,
    EdgeGroupState,
    OnSatisfied,
    Upstream,
    encode,
    pack_uuid,
    unpack_id,
)
from flowfabric.rules.due_between import has_started, is_blamed, is_halted
from flowfabric.rules.flow import the_flow
from flowfabric.rules.settling import count, regroup, settle
from flowfabric.rules.view import Subject, View

_DERIVED = "-8fff-8fff-000000000000"
"""How ids of edges end that say themselves where they are."""


class _Place(msgspec.Struct, frozen=True, array_like=True):
    """Where an edge is: at which place of which downstream."""

    downstream: bytes
    position: int


_PLACE = msgspec.msgpack.Decoder(_Place)


def _edge_id(downstream: Subject, position: int, upstream: Upstream) -> str:
    return upstream.edge_id or f"{downstream.relations.number:08x}-{position:04x}{_DERIVED}"


def _member(view: View, flow: Subject, execution_id: ExecutionId) -> Subject:
    found = view.get(execution_id)
    if found is None or found.relations.parent != flow.id:
        raise ExecutionNotInFlow(execution_id=execution_id)
    return found


def stage(view: View, command: EdgeStage, *, revision: int, closes_cycle: bool) -> EdgeStaged | EdgeKnown:
    """Link two members. Whether that closes a cycle was found out at this revision of the graph."""
    if command.upstream_execution_id == command.downstream_execution_id:
        raise SelfReferencingEdge
    flow = the_flow(view, command.flow_id)
    if is_halted(flow):
        raise FlowAlreadyTerminal
    key = (DocumentKind.EDGE, command.edge_id)
    known = view.document(flow, key)
    if known is not None:
        found = _info(view, flow, _PLACE.decode(known))
        if (found.upstream_execution_id, found.downstream_execution_id) != (
            command.upstream_execution_id,
            command.downstream_execution_id,
        ):
            raise DependencyAlreadyExists(edge_id=command.edge_id)
        return EdgeKnown(edge_id=command.edge_id, graph_revision=flow.relations.revision)
    if command.expected_graph_revision not in (None, flow.relations.revision):
        raise StaleGraphRevision(graph_revision=flow.relations.revision)
    upstream = _member(view, flow, command.upstream_execution_id)
    downstream = _member(view, flow, command.downstream_execution_id)
    if revision != flow.relations.revision:
        raise StaleGraphRevision(graph_revision=flow.relations.revision)
    if closes_cycle:
        raise CycleDetected
    position = downstream.relations.upstreams
    into = command.data_passing_ref
    view.append_upstream(downstream, Upstream(pack_uuid(upstream.id), into, command.edge_id, view.now_ms))
    if into:
        downstream.set(tags={**downstream.record.tags, MERGED_TAG: "merged"})
    was_blamed = is_blamed(upstream)
    view.append(upstream, DocumentKind.DEPENDENT, upstream.relations.dependents, downstream.id)
    upstream.relate(dependents=upstream.relations.dependents + 1)
    flow.store(key, encode(_Place(pack_uuid(downstream.id), position)))
    flow.relate(
        revision=flow.relations.revision + 1,
        edges=flow.relations.edges + 1,
        blame=flow.relations.blame - was_blamed,
    )
    late = downstream.relations.late_upstreams + has_started(downstream)
    downstream.relate(upstreams=position + 1, late_upstreams=late)
    regroup(view, downstream)
    count(view, upstream)
    settle(view, [upstream.id, downstream.id])
    return EdgeStaged(edge_id=command.edge_id, new_graph_revision=flow.relations.revision)


def apply(view: View, command: EdgeDescribe) -> EdgeApplied:
    """Say for how many upstreams a member still waits."""
    downstream = view.the(describe(view, command).downstream_execution_id)
    return EdgeApplied(unsatisfied_count=downstream.relations.upstreams - downstream.relations.succeeded)


def set_policy(view: View, command: EdgeSetPolicy) -> EdgeGroup:
    """Say how many upstreams have to succeed."""
    flow = the_flow(view, command.flow_id)
    downstream = _member(view, flow, command.downstream_execution_id)
    relations = downstream.relations
    lets_run = command.on_satisfied is OnSatisfied.LET_RUN
    if (relations.need, relations.lets_run) != (command.need, lets_run):
        is_decided = bool(relations.upstreams) and relations.group is not EdgeGroupState.PENDING
        if is_decided or relations.succeeded or has_started(downstream) or downstream.is_ended:
            raise EdgeGroupPolicyFixed
        downstream.relate(need=command.need, lets_run=lets_run)
        if relations.upstreams:  # else its delay still keeps it from starting without its edges
            regroup(view, downstream)
    return group_of(downstream)


def describe(view: View, command: EdgeDescribe) -> EdgeInfo:
    """Find an edge by its id."""
    flow = the_flow(view, command.flow_id)
    if command.edge_id.endswith(_DERIVED):
        number, position = int(command.edge_id[:8], 16), int(command.edge_id[9:13], 16)
        if number < flow.relations.children:
            (downstream,) = view.ids(flow, DocumentKind.CHILD, number, number + 1)
            return _info(view, flow, _Place(pack_uuid(downstream), position))
    data = view.document(flow, (DocumentKind.EDGE, command.edge_id))
    if data is None:
        raise EdgeNotFound(edge_id=command.edge_id)
    return _info(view, flow, _PLACE.decode(data))


def _info(view: View, flow: Subject, place: _Place) -> EdgeInfo:
    downstream = view.get(unpack_id(flow.id, place.downstream))
    if downstream is None or place.position >= downstream.relations.upstreams:
        raise EdgeNotFound
    (upstream,) = view.upstreams(downstream, place.position, place.position + 1)
    return _describe_edge(flow, downstream, place.position, upstream)


def _describe_edge(flow: Subject, downstream: Subject, position: int, upstream: Upstream) -> EdgeInfo:
    return EdgeInfo(
        edge_id=_edge_id(downstream, position, upstream),
        flow_id=flow.id,
        upstream_execution_id=unpack_id(flow.id, upstream.uuid),
        downstream_execution_id=downstream.id,
        data_passing_ref=upstream.into,
        created_at_ms=upstream.at_ms or flow.definition.created_at_ms,
    )


def group_of(downstream: Subject) -> EdgeGroup:
    """Project how the upstreams of a member stand together."""
    relations = downstream.relations
    return EdgeGroup(
        downstream_execution_id=downstream.id,
        need=relations.need,
        on_satisfied=OnSatisfied.LET_RUN if relations.lets_run else OnSatisfied.CANCEL_REMAINING,
        total=relations.upstreams,
        succeeded=relations.succeeded,
        failed=relations.failed,
        group_state=relations.group if relations.upstreams else EdgeGroupState.PENDING,
        winners=tuple(unpack_id(downstream.id, each) for each in relations.winners),
    )


def list_edges(view: View, command: EdgeList) -> EdgePage:
    """Project the edges of one member."""
    flow = the_flow(view, command.flow_id)
    subject = _member(view, flow, command.member_id)
    relations = subject.relations
    start = int(command.cursor or "0")
    if command.direction == "incoming":
        total = relations.upstreams
        stop = min(start + command.limit, total)
        found = [
            _describe_edge(flow, subject, position, upstream)
            for position, upstream in enumerate(view.upstreams(subject, start, stop), start)
        ]
    else:
        total = relations.dependents
        stop = min(start + command.limit, total)
        followers = view.ids(subject, DocumentKind.DEPENDENT, start, stop) if start < stop else []
        view.look(followers)
        found = [
            edge
            for each in dict.fromkeys(followers)
            for edge in _between(view, flow, subject, view.get(each))
        ]
    return EdgePage(
        edges=tuple(found), group=group_of(subject), next_cursor=str(stop) if stop < total else None
    )


def _between(view: View, flow: Subject, upstream: Subject, downstream: Subject | None) -> Sequence[EdgeInfo]:
    if downstream is None:
        return ()
    packed = pack_uuid(upstream.id)
    return [
        _describe_edge(flow, downstream, position, each)
        for position, each in enumerate(view.upstreams(downstream, 0, downstream.relations.upstreams))
        if each.uuid == packed
    ]
