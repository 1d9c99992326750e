"""A field of another type than it declares is converted or refused. It is never stored so that it cannot be read."""

from __future__ import annotations

import enum
import typing
from decimal import Decimal
from uuid import uuid4

import msgspec
import pytest

from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.execution import ExecutionCreate, ExecutionProgress
from flowfabric.contract.field_types import converter_of, fields_of
from flowfabric.contract.flow_graph import FlowMember
from flowfabric.contract.operations import OPERATIONS
from flowfabric.contract.payloads import Payload
from flowfabric.contract.policies import ExecutionPolicy, FixedBackoff, RetryPolicy
from flowfabric.contract.stream import FrameInput
from tests.conformance.world import World

Word = enum.Enum("Word", {"ONE": "one"}, type=str)
ODD = (
    1.0,
    1.5,
    True,
    None,
    Decimal(2),
    Decimal("Infinity"),
    "1",
    "durable",
    b"1",
    uuid4(),
    Word.ONE,
    [1.0],
    {"a": 1.0},
)
RECORDS = sorted(
    {ExecutionPolicy, FixedBackoff, RetryPolicy, FlowMember, FrameInput, Payload}
    | {each.command for each in OPERATIONS.values()},
    key=lambda kind: kind.__name__,
)


def test_each_field_can_be_read_again() -> None:
    for kind in RECORDS:
        hints = typing.get_type_hints(kind)
        for field in fields_of(kind):
            with_one_field = msgspec.defstruct("Record", [(field.name, field.type)], frozen=True)
            for alone in map(with_one_field, ODD):
                try:
                    converter_of(with_one_field)(alone)
                except InvalidInput:
                    continue
                found = getattr(alone, field.name)
                if field.name not in ("executions", "signals"):  # their items are checked by themselves
                    again = msgspec.msgpack.decode(msgspec.msgpack.encode(found), type=hints[field.name])
                    assert (again, f"{again}") in ((found, f"{found}"), (found, f"{found}.0")), (
                        kind,
                        field.name,
                    )


async def test_numbers_are_stored_in_their_type(world: World) -> None:
    policy = ExecutionPolicy(retry_policy=RetryPolicy(max_retries=2.0, backoff=FixedBackoff(delay_ms=1500.4)))
    command = ExecutionCreate(kind="k", priority=True, policy=policy, fairness_key="a", weight=Decimal(2))
    await world.backend.execution.create(command)
    lease = await world.claim_one()
    assert (lease.priority, lease.policy.retry_policy.backoff.delay_ms) == (1, 1500)
    progress = ExecutionProgress(execution_id=lease.execution_id, fence=lease.fence, percent=Decimal("2.5"))
    await world.backend.execution.progress(progress)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"priority": 5.5}, "priority must be a whole number, not 5.5"),
        ({"idempotency_key": uuid4()}, "idempotency_key must be text, not UUID"),
        ({"tags": {"shop.order": 7}}, "tags.shop.order must be text, not 7"),
        ({"policy": {"retention_ms": 1}}, "policy must be ExecutionPolicy, not dict"),
        ({"input": Payload("{}")}, "data must be bytes, not str"),
    ],
    ids=["priority", "key", "tag", "policy", "input"],
)
async def test_others_are_refused(world: World, fields: dict, message: str) -> None:
    with pytest.raises(InvalidInput, match=message):
        await world.backend.execution.create(ExecutionCreate(kind="k", **fields))
