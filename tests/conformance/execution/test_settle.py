"""execution.settle: what is due about an execution beside its own run, and documents that rules keep beside it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from flowfabric.backends.deciding import DecisionRequest
from flowfabric.contract.documents import DocumentKey, DocumentKind
from flowfabric.contract.errors import ExecutionNotEligible, ExecutionNotFound
from flowfabric.contract.execution import Loaded
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import FailureClass
from flowfabric.rules.decision import Decision
from tests.conformance.world import TTL_MS, UNKNOWN, World, case, retrying

NOTE = DocumentKind.TRACEBACK
"""To a store all kinds are alike."""


async def decide(world: World, execution_id: str, *, wants: Any = (), **changes: Any) -> Decision:
    """Have a rule change an execution, and what is beside it; the reply is the documents that it saw."""
    beside = {name: changes.pop(name) for name in ("put", "drop") if name in changes}

    def rule(loaded: Loaded, now_ms: int) -> Decision:
        record = replace(loaded.record, last_mutation_at_ms=now_ms, **changes)
        return Decision(reply=dict(loaded.documents), record=record, **beside)

    world._forget()
    return await world.backend.ledger.settle(
        DecisionRequest(ExecutionId(execution_id), None, rule, wants=wants)
    )


async def test_unknown(world: World) -> None:
    """An execution that does not exist is refused."""
    with pytest.raises(ExecutionNotFound):
        await world.execution.settle(UNKNOWN)


async def test_nothing_is_due(world: World) -> None:
    """An execution that concerns nobody else has nothing to settle, alive or ended."""
    lease = await world.leased()
    assert (await world.execution.settle(lease.execution_id)).status == "not_due"
    await world.execution.complete(lease)
    assert (await world.execution.settle(lease.execution_id)).status == "not_due"


async def test_it_is_due_at_its_instant(world: World) -> None:
    """What a rule plans for an instant is done by the timers then, and not before."""
    execution_id = await world.create()
    await decide(world, execution_id, settle_at_ms=world.now_ms + 100)
    assert await world.advance(99) == 0
    assert (await world.execution.settle(execution_id)).status == "not_due"
    assert await world.advance(1) == 1
    assert (await world.execution.settle(execution_id)).status == "not_due"


async def test_every_end_of_a_related_execution_is_settled(world: World) -> None:
    """However an execution ends that others depend on, the timers have something to settle at once."""

    async def run_out(lease: Any) -> None:
        for _ in range(2):
            await world.advance(TTL_MS)
            await world.claim()

    for name, end in {
        "complete": world.execution.complete,
        "fail": lambda lease: world.execution.fail(lease, failure_class=FailureClass.PERMANENT),
        "cancel": world.execution.cancel,
        "expire": lambda lease: world.execution.set_deadline(lease.execution_id, deadline_at_ms=world.now_ms),
    }.items():
        with case(name):
            lease = await world.leased()
            await decide(world, lease.execution_id, is_related=True)
            await end(lease)
            served = await world.advance(0)
            # A cancel has reached others when it answers.
            assert served == {"expire": 2, "cancel": 0}.get(name, 1)
            assert (await world.execution.settle(lease.execution_id)).status == "not_due"


async def test_no_further_lease(world: World) -> None:
    """Who is to get no further lease is cancelled when it gives its last one back, whichever way, and never claimed."""
    for name, leave in {
        "fail": world.execution.fail,
        "delay": lambda lease: world.execution.delay(lease, delay_until_ms=world.now_ms + 10),
        "release": world.lease.release,
        "revoke": lambda lease: world.lease.revoke(lease.execution_id),
        "expire": lambda lease: world.advance(TTL_MS),
    }.items():
        with case(name):
            lease = await world.leased(policy=retrying(delay_ms=0))
            await decide(world, lease.execution_id, is_last_lease=True)
            await leave(lease)
            assert await world.claim() == ()
            if name != "expire":
                with pytest.raises(ExecutionNotEligible):
                    await world.lease.grant(lease.execution_id, worker_id="w", worker_instance="w")
            await world.advance(0)
            found = await world.describe(lease.execution_id)
            assert (found.public_state, found.cancelled_by) == ("cancelled", "flow_cascade")
            await world.execution.replay(lease.execution_id)
            await world.execution.complete(await world.claim_one())


async def test_the_last_lease_may_be_used_to_its_end(world: World) -> None:
    """Who is to get no further lease may renew and complete under the one it has."""
    lease = await world.leased()
    await decide(world, lease.execution_id, is_last_lease=True)
    await world.lease.renew(lease)
    await world.execution.complete(lease)
    assert await world.state(lease.execution_id) == "completed"


async def test_documents(world: World) -> None:
    """Rules see the documents that they ask for, as the one before left them, and any bytes come back identical."""
    execution_id = await world.create()
    large = bytes(range(256)) * 400
    written: dict[DocumentKey, bytes] = {(NOTE, "a b{}:*"): b"", (NOTE, "ä"): b"\x00\xff", (NOTE, "x"): large}
    await decide(world, execution_id, put=written)
    assert (await decide(world, execution_id, wants=((NOTE, None),))).reply == written
    assert (await decide(world, execution_id, wants=((NOTE, "x"), (NOTE, "none")))).reply == {
        (NOTE, "x"): large
    }
    assert (await decide(world, execution_id)).reply == {}
    await decide(world, execution_id, drop=((NOTE, "x"),), put={(NOTE, "ä"): b"1"})
    left = {(NOTE, "a b{}:*"): b"", (NOTE, "ä"): b"1"}
    assert (await decide(world, execution_id, wants=((NOTE, None),))).reply == left
    await decide(world, execution_id, drop=((NOTE, None),), put={(NOTE, "new"): b"2"})
    assert (await decide(world, execution_id, wants=((NOTE, None),))).reply == {(NOTE, "new"): b"2"}


async def test_documents_go_with_their_execution(world: World) -> None:
    """Retention removes them; fsck, which runs after every test, would find what is left."""
    lease = await world.leased()
    await decide(world, lease.execution_id, put={(NOTE, "a"): b"1" * 10_000})
    await world.execution.complete(lease)
    await world.advance(30 * 86_400_000)
    with pytest.raises(ExecutionNotFound):
        await world.describe(lease.execution_id)
