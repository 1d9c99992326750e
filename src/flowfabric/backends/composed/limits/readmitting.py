"""A failover may keep a lease and lose its admission. The task's next renewal or report takes its shares again."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from flowfabric.backends.composed.engine import Engine
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.execution import Loaded
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.limit import Holder
from flowfabric.contract.payloads import Fence
from flowfabric.contract.schedule import NO_INPUT
from flowfabric.rules import admission as rules
from flowfabric.rules.lease import view
from flowfabric.rules.limit_book import holder_key


async def check_renewed(decided: Engine, loaded: Loaded) -> None:
    """Look for the shares of a lease that was just renewed. If that fails, the next renewal looks again."""
    lease = view(loaded, NO_INPUT, 0)
    admission, execution_id = decided.admissions.of(lease.namespace), lease.execution_id
    if admission.implied.run_of(lease, "") is None:
        return
    with suppress(FlowFabricError):
        seen = await admission.book.decide(
            lambda book: book.holder(execution_id), (holder_key(execution_id),)
        )
        if not rules.is_admitted(seen, lease.lease_epoch):
            await readmit(decided, execution_id, lease.fence, seen)


async def readmit(decided: Engine, execution_id: ExecutionId, fence: Fence, seen: Holder | None) -> bool:
    """Give a live lease its shares in the place of the entry `seen` before. Return False if it has no limits.

    Refuses: as the fence does.
    """
    loaded = await decided.read_held(execution_id, fence)
    lease, record = view(loaded, NO_INPUT, 0), loaded.record.lease
    admission = decided.admissions.of(lease.namespace)
    if record is None or admission.implied.run_of(lease, "") is None:
        return False
    lease = replace(lease, input=await admission.read_input(lease))
    run = admission.implied.run_of(lease, record.worker_instance)
    if not (
        run
        and await admission.book.decide(lambda book: rules.readmit(book, run, seen, record.acquired_at_ms))
    ):
        return False
    live = await admission.book.lease_of(execution_id)
    if live is None or live[0] != run.lease_epoch:  # its release may have come first
        admission.release(rules.Release(execution_id, run.lease_epoch, run.needs))
    return True
