"""`ctx.step_key`: an idempotency key for each time that a step is meant to have its effect.

A key is an entry of the journal, so it ends with the step: when the run begins anew, or the step is undone or rerun.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Sequence

import msgspec

from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import NOTE, StepDone, key_name
from flowfabric.deadlines import drop_error, shield
from flowfabric.worker.changed_steps import known_first_try
from flowfabric.worker.step_names import name_for_key
from flowfabric.worker.steps import Steps


async def step_key(steps: Steps, name: str, formerly: Sequence[str]) -> str:
    """Return the key of a step once it is stored."""
    await steps.run.admit()
    if not isinstance(name, str):  # pyright: ignore[reportUnnecessaryIsInstance] -- not all check types
        raise Misuse(f"ctx.step_key takes the name of a step, not {name!r}")
    StepDone(name=name).check()
    formerly = [name_for_key(steps, each) for each in formerly]
    name = await known_first_try(steps, name_for_key(steps, name), formerly)
    if name not in steps.keys:
        steps.keys[name] = asyncio.ensure_future(_find_or_store(steps, name, formerly))
        steps.keys[name].add_done_callback(drop_error)
    return await shield(steps.keys[name])


async def _find_or_store(steps: Steps, name: str, formerly: Sequence[str]) -> str:
    kept = await steps.journal.read()
    undone = kept.undone.get(name)
    for each in (name, *formerly):
        known = kept.keys.get(key_name(each))
        if known is not None and not (each != name and undone is not None and undone.covers(known)):
            return msgspec.json.decode(known.payload.data, type=str)
    # The first key follows from the run's id, so it outlasts a store that loses its last writes.
    is_first = not kept.was_rerun and kept.begun_anew is None
    key = str(
        uuid.uuid5(uuid.NAMESPACE_OID, f"{steps.run.lease.execution_id} {name}") if is_first else uuid.uuid4()
    )
    entry = StepDone(name=key_name(name), payload=Payload(msgspec.json.encode(key), NOTE))
    await steps.sequencer.store(entry, is_event=False)
    return key
