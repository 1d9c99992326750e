"""Submitting a workflow: all of it at once, by the part whose result is wanted."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic, TypedDict, Unpack

import msgspec

from flowfabric.backends import flow_keys
from flowfabric.client.argument_checks import tags_of
from flowfabric.client.submittable import ResultT, ResultT_co, Submittable
from flowfabric.client.submitting import RunOptions, check_option_names
from flowfabric.contract import ids
from flowfabric.contract.errors import InvalidInput, Misuse, RouteNotFound
from flowfabric.contract.flow import FlowCreate, FlowCreated, FlowDuplicate, FlowFindId
from flowfabric.contract.flow_graph import FlowMember, in_turn
from flowfabric.contract.ids import ExecutionId, Namespace
from flowfabric.contract.policies import ExecutionPolicy
from flowfabric.telemetry import trace

if TYPE_CHECKING:
    from flowfabric.client.facade import Client
    from flowfabric.client.run import Run

SUBMISSION_MS: Final = -(2**52)
"""Stands for the instant of the submission in members that are written before it: their delays count from then."""


class FlowOptions(TypedDict, total=False):
    """The options of a workflow's submit."""

    idempotency_key: str | None
    priority: int | None
    tags: Mapping[str, str] | None
    namespace: str | None
    execution_id: str | None
    traceparent: str | None
    fairness_key: str | None
    weight: float | None


class Submitted(ABC, Generic[ResultT_co]):
    """A workflow or a part of one, as something to submit."""

    @abstractmethod
    def wanted(self) -> FlowPart[ResultT_co]:
        """Return the part whose result the run has.

        Raises: `Misuse` for a workflow without parts.
        """
        ...


class FlowPart(Submitted[ResultT_co]):
    """A part of a workflow. Submitting it submits the workflow, and the run's result is this part's."""

    def __init__(
        self,
        flow_kind: str,
        members: Sequence[FlowMember],
        name: str,
        task: Submittable[ResultT_co],
        policy: ExecutionPolicy | None = None,
        tasks: Mapping[str, Submittable[Any]] | None = None,
    ) -> None:
        self.flow_kind: Final = flow_kind
        self.members: Final = members
        """All that the workflow has, also what is added later."""
        self.name: Final = name
        """Unique in the workflow."""
        self.task: Final = task
        """Decodes its result."""
        self.policy: Final = policy
        """That of the workflow, whose limits all of its parts have."""
        self.tasks: Final = tasks or {}
        """The tasks of all members, by their names."""

    def wanted(self) -> FlowPart[ResultT_co]:
        """Return itself."""
        return self


def since(members: Sequence[FlowMember], submitted_at_ms: int) -> tuple[FlowMember, ...]:
    """Return members whose delays count from this instant."""
    return tuple(
        member
        if member.not_before_ms is None or member.not_before_ms >= 0
        else msgspec.structs.replace(
            member, not_before_ms=member.not_before_ms - SUBMISSION_MS + submitted_at_ms
        )
        for member in members
    )


async def submit_whole(
    client: Client,
    create: Callable[[FlowCreate], Awaitable[FlowCreated | FlowDuplicate]],
    submitted: Submitted[ResultT],
    /,
    **options: Unpack[FlowOptions],
) -> Run[ResultT]:
    """Submit the whole workflow that a part belongs to; with the same key or id it is the same run."""
    check_option_names(options, FlowOptions)
    part, chosen = submitted.wanted(), RunOptions(**options)
    key, flow_id = chosen.idempotency_key, chosen.execution_id
    namespace = chosen.namespace or client.namespace
    if flow_id is None or key:  # a key finds the id of an unknown outcome by itself
        flow_id = await mint_flow_id(client, namespace, key)
        if chosen.execution_id not in (None, flow_id):
            raise Misuse("a workflow's id follows from its idempotency_key: leave execution_id out")
    members = part.members
    if any((member.not_before_ms or 0) < 0 for member in members):
        members = since(members, await client.now_ms())
    with trace.span(f"submit {part.flow_kind}", role="producer", parent=chosen.traceparent):
        command = FlowCreate(
            flow_id=ExecutionId(flow_id),
            flow_kind=ids.Kind(part.flow_kind),
            namespace=Namespace(namespace),
            members=in_turn(members, chosen.fairness_key, chosen.weight),
            answer=part.name,
            policy=part.policy,
            priority=chosen.priority,
            tags=tags_of(chosen.tags),
            traceparent=chosen.traceparent or trace.current_traceparent(),
        )
        created = await create(command)
    run = client.run(created.flow_id, part.task)
    # Without a key or id, a duplicate is this very submit, sent again after a lost reply.
    is_duplicate = bool(key or chosen.execution_id) and isinstance(created, FlowDuplicate)
    run._duplicate = is_duplicate  # pyright: ignore[reportPrivateUsage] -- as submit does
    return run


async def mint_flow_id(client: Client, namespace: str, idempotency_key: str | None) -> ExecutionId:
    """Return an id for a workflow; with the same `idempotency_key` it is the same one for as long as that counts."""
    stores = client.stores
    if not idempotency_key:
        return ids.mint_execution_id((await stores.capabilities()).partitions)
    command = FlowFindId(idempotency_key=f"{idempotency_key}", namespace=Namespace(namespace))
    try:
        return (
            await stores.flow.find_id(msgspec.structs.replace(command, former_namespace=namespace))
        ).flow_id
    except (RouteNotFound, InvalidInput):
        # An earlier server, also in a batch; or a key that no request takes.
        counts = (await stores.capabilities()).partitions
        return await flow_keys.find_id(stores.execution.read_info, command, counts, await client.now_ms())
