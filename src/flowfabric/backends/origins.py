"""The version that a leased run belongs to. Stores read it, and so do workers for leases that come unchecked."""

from __future__ import annotations

from typing import NamedTuple

from flowfabric.backends.losses import Ask, read_events
from flowfabric.contract.execution import ExecutionReadInfo
from flowfabric.contract.ids import WorkerInstance
from flowfabric.contract.lease import Lease
from flowfabric.contract.transient import suppress_refusal
from flowfabric.contract.versions import version_of
from flowfabric.rules import version as rules


class Origin(NamedTuple):
    """A run's version, and the worker that ran it last. A new run has neither."""

    owner: str | None = None
    runner: WorkerInstance | None = None


async def read_origin(ask: Ask, lease: Lease) -> Origin:
    """Read the version of a run. An undoing that no worker has begun has the version of the run that it undoes."""
    # All of the latest leases may have been turned back: then the whole history is read.
    for epoch in () if rules.is_new(lease) else (lease.lease_epoch, 1):
        if runner := rules.last_runner(await read_events(ask, lease.execution_id, epoch), lease):
            return Origin(version_of(runner), runner)
    if (undone := rules.undone_run(lease)) is not None:
        with suppress_refusal():  # it is gone, or the tag names no run
            return Origin((await ask("execution.read_info", ExecutionReadInfo(execution_id=undone))).version)
    return Origin()
