"""A person who goes through the list of approvals, and decides in each way that there is."""

from __future__ import annotations

import random
from typing import Any

from flowfabric import Client
from flowfabric.contract.approval_links import LinkCreate, LinkRevoke, LinkUse
from flowfabric.contract.errors import InvalidToken, Misuse, Refused
from flowfabric.contract.signal import SignalDuplicate
from flowfabric.contract.suspension import SuspensionList, SuspensionReason
from tests.simulator.history import History

QUESTION = ": new or renamed"
PEOPLE = ("olga", "paul", "xenia")


async def list_questions(client: Client) -> list[tuple[Any, Any]]:
    """Return the waits that ask people, each with one of its waitpoints. Questions about changed code are left out."""
    query = SuspensionList(
        namespace=client.namespace, reason=SuspensionReason.WAITING_FOR_APPROVAL, limit=100
    )
    waits = (await client.stores.suspension.list(query)).suspensions
    return [
        (wait, each) for wait in waits for each in wait.waitpoints if each.digest and QUESTION not in each.key
    ]


async def decide(client: Client, wait: Any, waitpoint: Any, chance: random.Random) -> None:
    person, decision = chance.choice(PEOPLE), chance.choice(["approved", "approved", "rejected"])
    way = chance.choice([_without_key, _by_link])
    await way(client, wait, waitpoint, person, decision)


async def _without_key(client: Client, wait: Any, waitpoint: Any, person: str, decision: str) -> None:
    """The only question of a run needs no key."""
    if len(wait.waitpoints) > 1:
        return
    run = client.run(wait.execution_id)
    try:
        await (run.approve if decision == "approved" else run.reject)(by=person)
    except Misuse as error:
        same = [each for each, _ in await list_questions(client) if each.execution_id == wait.execution_id]
        if [each.suspended_at_ms for each in same] == [wait.suspended_at_ms] and not History.current.had(
            "failover"
        ):
            History.current.violate("the only question needs a key", (error, waitpoint), wait.execution_id)


async def _by_link(client: Client, wait: Any, waitpoint: Any, person: str, decision: str) -> None:
    """A link counts once, and not after it is revoked."""
    store, history = client.stores.suspension, History.current
    place = {"execution_id": wait.execution_id, "waitpoint_id": waitpoint.waitpoint_id, "person": person}
    code = (await store.create_link(LinkCreate(**place))).url.partition("code=")[2]
    if person == "paul":
        await store.revoke_link(LinkRevoke(**place))
    try:
        await store.use_link(LinkUse(code=code, decision=decision))
    except InvalidToken:
        return
    if person == "paul" and not history.had("failover"):
        history.violate("a revoked link decides", waitpoint, wait.execution_id)
    try:
        again = await store.use_link(LinkUse(code=code, decision="rejected"))
    except Refused:
        return
    if not isinstance(again, SignalDuplicate) and not history.had("failover"):
        history.violate("a link decides twice", again, wait.execution_id)
