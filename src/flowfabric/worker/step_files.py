"""Files in the result of a step. They are sent before the handler gets them, so the first start is like later ones."""

from __future__ import annotations

from functools import partial

from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.payloads.envelope import Path, put
from flowfabric.payloads.files import handles_in, json_of
from flowfabric.payloads.settings import large_values
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.errors import PermanentError


async def with_sent_files(run: Attempt, name: str, result: Payload) -> Payload:
    """Return a result whose files belong to the run. Raises `PermanentError` for one that cannot be read."""
    if result.content_type != JSON_CONTENT_TYPE:
        return result
    sent: dict[Path, bytes] = {}
    try:
        for place, handle in handles_in(result.data).items():
            if handle.reference is None:
                keep = partial(large_values().keep_file, run=run.lease.execution_id)
                sent[place] = json_of(await run.held.persist(keep, handle))
    except Misuse as error:
        message = f"what step {name!r} returned cannot be kept: {error.message}"
        raise PermanentError(message, category="step_encode_error") from error
    return Payload(put(result.data, sent), JSON_CONTENT_TYPE)
