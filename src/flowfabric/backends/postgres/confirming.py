"""Acknowledgements at the level `replicated`.

A commit waits for the standby, but Postgres ends that wait at a cancel or a restart, and the commit is visible all the
same. A repeated call then finds its work done and writes nothing, so it waits for no standby. An operation therefore
succeeds only after some write of this process has reached the standby, and with it all earlier ones.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from flowfabric.backends.postgres.batching import Batch
from flowfabric.backends.postgres.confirmations import EVIDENCE
from flowfabric.backends.postgres.errors import OTHER_FUNCTIONS
from flowfabric.backends.postgres.store import Store
from flowfabric.contract.errors import FlowFabricError, OutcomeUnknown, Unavailable
from flowfabric.contract.manifest import Kind
from flowfabric.contract.operations import OPERATIONS

RECENT_S: Final = 1.0
"""An older write does not count: a long operation may have met an unconfirmed commit since."""
UNCONFIRMED: Final = "no standby has confirmed the change, so a failover may lose it"
CONFIRM: Final = Batch(function="store_confirm", types=("boolean",), most=10_000)
_WITHOUT_FUNCTION: Final = f"SELECT {EVIDENCE} FROM pg_logical_emit_message(true, 'flowfabric', '')"  # noqa: S608


async def write_nothing(store: Store) -> None:
    """Commit a write that changes nothing. Concurrent calls share one."""
    try:
        await store.calls.hot(CONFIRM, (True,), None)
    except Unavailable as error:
        if not error.message.startswith(OTHER_FUNCTIONS):
            raise
        # A process of an earlier version has put its functions back. Subscribers of the log can see this message.
        await store.calls.change(_WITHOUT_FUNCTION)


def confirm_changes(backend: object, store: Store) -> None:
    """Wrap the operations of a backend that write. Their inner calls of each other stay as they are."""
    changes = [each for each in OPERATIONS.values() if each.kind is Kind.MUTATION]
    for concept in {each.concept for each in changes}:
        setattr(backend, concept, SimpleNamespace(**vars(getattr(backend, concept))))
    for each in changes:
        verbs = getattr(backend, each.concept)
        setattr(verbs, each.verb, partial(_call_and_confirm, store, getattr(verbs, each.verb)))


async def _call_and_confirm(store: Store, operation: Callable[[Any], Awaitable[Any]], command: Any) -> Any:
    began = time.monotonic()
    reply = await operation(command)
    since = max(began, time.monotonic() - RECENT_S)
    confirmations = store.pool.confirmations
    if not confirmations.reach(since):
        try:
            await write_nothing(store)
        except FlowFabricError as error:
            raise OutcomeUnknown(f"{UNCONFIRMED} ({error.message})") from error
    if not (confirmations.reach(since) and confirmations.are_of_one_server(began)):
        raise OutcomeUnknown(UNCONFIRMED)
    return reply
