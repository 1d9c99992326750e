"""Results that pass on a model's answer from an inner step or a called run. Sums count such an answer once."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import Corrupt
from flowfabric.contract.execution_reads import ExecutionReadResult, ResultCompleted
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import Counted, StepDone, StepInfo, StepList
from flowfabric.contract.transient import suppress_refusal
from flowfabric.rules.models import find_counted, read_model


def counted_inside(result: Payload, inner: Iterable[StepDone | StepInfo]) -> Counted:
    """Say how much of a step's result its inner steps have counted."""
    uses = (each.model if isinstance(each, StepInfo) else read_model(each.payload) for each in inner)
    return find_counted(use, [*filter(None, uses)]) if (use := read_model(result)) else ""


async def counted_by_call(stores: Stores, result: Payload, called: ExecutionId) -> Counted:
    """Say how much of a call's result the called run has counted, or the member that answers for a workflow."""
    use = read_model(result)
    if use is None:
        return ""
    with suppress_refusal(), suppress(Corrupt):  # a statistic must not fail the run
        journal = await stores.step.list(StepList(execution_id=called, payloads=False))
        if not journal.steps:
            end = await stores.execution.read_result(ExecutionReadResult(execution_id=called, in_parts=True))
            for member in (end.results_of or ()) if isinstance(end, ResultCompleted) else ():
                if counted := await counted_by_call(stores, result, member):
                    return counted
        total = [journal.model_total] if journal.model_total else []
        return find_counted(use, [step.model for step in journal.steps if step.model]) or find_counted(
            use, total
        )
    return ""
