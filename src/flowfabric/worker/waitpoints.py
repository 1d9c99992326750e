"""Creating the waitpoint of a task's wait. A refusal fails the run for good: each start would get the same."""

from __future__ import annotations

import hashlib
from contextlib import suppress

from flowfabric.client.durations import Duration, milliseconds
from flowfabric.contract.errors import AboutChanged, InvalidInput, NotSuspendable
from flowfabric.contract.suspension import WaitpointCreate, WaitpointInfo
from flowfabric.worker.answers import Signers, encode_about
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.errors import PermanentError
from flowfabric.worker.journal import Journal
from flowfabric.worker.task_output import TaskLog


def digest_about(name: str, about: object) -> str:
    """Return the digest of a wait's subject, as its waitpoint has it."""
    payload = encode_about(name, about)
    return hashlib.sha256(payload.data).hexdigest() if payload is not None else ""


def warn_if_about_changed(run: Attempt, waitpoint: WaitpointInfo, about: object) -> None:
    """Warn if a stored approval was for another subject. It is no error: the approved work may have changed that."""
    with suppress(PermanentError):
        if waitpoint.digest and not run.is_past and waitpoint.digest != digest_about(waitpoint.key, about):
            TaskLog(run).warning(
                f"{waitpoint.key!r} was approved for something else than the task has now, and the approval counts: "
                "have a step return its `about`"
            )


async def create_waitpoint(
    run: Attempt,
    journal: Journal,
    name: str,
    about: object,
    timeout: Duration | None,
    signers: Signers | None,
) -> WaitpointInfo:
    """Create a waitpoint, or return the one that an earlier start has created under the name."""
    command = WaitpointCreate(
        **journal.fence_fields(),
        key=name,
        about=encode_about(name, about),
        expires_in_ms=milliseconds(timeout, "timeout") if timeout is not None else None,
        people=signers.people if signers is not None else (),
        not_submitter=signers is not None and signers.not_submitter,
    )
    await journal.flush()  # a rerun from the previous wait finds later waitpoints by their time
    kept, create = await journal.read(), run.stores.suspension.create_waitpoint
    only_reads = name in kept.waitpoints and not (kept.waitpoints[name].is_early or kept.was_rerun)
    try:
        return await run.send(create if only_reads else run.numbered(create), command)
    except AboutChanged:
        remedy = "have a step return what it is about, or give the wait a new name"
        if (await journal.read()).undone:
            remedy = f"steps were undone and done again. To ask anew, rerun from the step {name!r}"
        with run.fatal_errors():
            raise PermanentError(
                f"{name!r} asks about something else than before the task started again, and nobody has decided "
                f"about that: {remedy}",
                category=AboutChanged.code,
            ) from None
    except (InvalidInput, NotSuspendable) as error:
        raise PermanentError(error.message, category=error.code) from error
