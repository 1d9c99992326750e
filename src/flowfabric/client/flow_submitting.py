"""Submitting a workflow: all of it at once, by the part whose result is wanted."""

from __future__ import annotations

import asyncio
import uuid
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic

import msgspec

from flowfabric.client.argument_checks import tags_of
from flowfabric.client.submittable import ResultT, ResultT_co, Submittable
from flowfabric.contract import ids, limits
from flowfabric.contract.errors import Refused
from flowfabric.contract.execution import ExecutionInfo, ExecutionReadInfo
from flowfabric.contract.flow import FlowCreate, FlowCreated, FlowDuplicate
from flowfabric.contract.flow_graph import FlowMember, in_turn
from flowfabric.contract.ids import ExecutionId, Namespace
from flowfabric.contract.policies import ExecutionPolicy
from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.contract.transient import TRANSIENT

if TYPE_CHECKING:
    from flowfabric.client.facade import Client
    from flowfabric.client.run import Run

_KEYS: Final = uuid.UUID("6f1d3c52-8a51-4f0e-9b6c-0d6f3f1c7a11")
RUNS_OF_A_KEY: Final = 32
"""How many runs of workflows that had the same idempotency key, one after the other, may be kept at once."""
SUBMISSION_MS: Final = -(2**52)
"""Stands for the instant of the submission in members that are written before it: their delays count from then."""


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
    *,
    idempotency_key: str | None = None,
    priority: int | None = None,
    tags: Mapping[str, str] | None = None,
    fairness_key: str | None = None,
    weight: float | None = None,
) -> Run[ResultT]:
    """Submit the whole workflow that a part belongs to; with the same `idempotency_key` it is the same run."""
    part = submitted.wanted()
    members = part.members
    if any((member.not_before_ms or 0) < 0 for member in members):
        members = since(members, await client.now_ms())
    command = FlowCreate(
        flow_id=await mint_flow_id(client, client.namespace, idempotency_key),
        flow_kind=ids.Kind(part.flow_kind),
        namespace=Namespace(client.namespace),
        members=in_turn(members, fairness_key, weight),
        answer=part.name,
        policy=part.policy,
        priority=priority,
        tags=tags_of(tags),
    )
    created = await create(command)
    run = client.run(created.flow_id, part.task)
    # Without a key, a duplicate is this very submit, sent again after a lost reply.
    is_duplicate = bool(idempotency_key) and isinstance(created, FlowDuplicate)
    run._duplicate = is_duplicate  # pyright: ignore[reportPrivateUsage] -- as submit does
    return run


async def mint_flow_id(client: Client, namespace: str, idempotency_key: str | None) -> ExecutionId:
    """Return an id for a workflow; with the same `idempotency_key` it is the same one for as long as that counts."""
    partitions = (await client.stores.capabilities()).partitions
    if not idempotency_key:
        return ids.mint_execution_id(partitions)
    names = [f"{namespace}\0{idempotency_key}" + (f"\0{n}" if n else "") for n in range(RUNS_OF_A_KEY)]
    runs = [ids.mint_execution_id(partitions, value=uuid.uuid5(_KEYS, name)) for name in names]
    known = await asyncio.gather(*(_info(client, each) for each in runs))
    latest = max(
        (info for info in known if info is not None), key=lambda info: info.created_at_ms, default=None
    )
    if latest is None:
        return runs[0]
    is_over = latest.public_state in TERMINAL_STATES
    if not is_over or await client.now_ms() < latest.created_at_ms + limits.DEDUP_WINDOW_DEFAULT_MS:
        return latest.execution_id
    following = (known.index(latest) + 1) % RUNS_OF_A_KEY
    return runs[following] if known[following] is None else latest.execution_id


async def _info(client: Client, flow_id: ExecutionId) -> ExecutionInfo | None:
    try:
        return await client.stores.execution.read_info(ExecutionReadInfo(execution_id=flow_id))
    except TRANSIENT:
        raise
    except Refused:  # there is none, or this client may only submit
        return None
