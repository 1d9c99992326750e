"""suspension.revoke_link: links that got into the wrong hands."""

from __future__ import annotations

from flowfabric.contract.errors import InvalidInput, InvalidToken, WaitpointNotFound
from tests.conformance.world import World


async def test_revoked_links_open_nothing(world: World) -> None:
    """Neither that of the run itself nor one that somebody made; other people's go on, and so does a new one."""
    lease = await world.leased()
    made = await world.suspension.create_waitpoint(lease, key="a", people=("anna", "ben"))
    about = {"waitpoint_id": made.waitpoint_id, "person": "anna"}
    links = [*made.links, await world.suspension.create_link(lease.execution_id, **about)]
    own, bens, later = (link.url.partition("=")[2] for link in links)
    for person, remaining in (("ana", {"anna", "ben"}), ("Anna", {"ben"})):
        revoked = await world.suspension.revoke_link(lease.execution_id, **about | {"person": person})
        assert set(revoked.remaining) == remaining
    await world.suspension.create_link(lease.execution_id, **about | {"person": "ben"})
    for code in (own, later):
        await world.refused(InvalidToken, world.suspension.use_link(code=code, decision="approved"))
    assert (await world.suspension.read_link(code=bens)).is_open
    new = await world.suspension.create_link(lease.execution_id, **about)
    assert (await world.suspension.read_link(code=new.url.partition("=")[2])).is_open


async def test_refusals(world: World) -> None:
    """A waitpoint that is there, and a name."""
    lease = await world.leased()
    missing = {"waitpoint_id": "0" * 32, "person": "anna"}
    await world.refused(WaitpointNotFound, world.suspension.revoke_link(lease.execution_id, **missing))
    await world.refused(
        InvalidInput, world.suspension.revoke_link(lease.execution_id, **{**missing, "person": ""})
    )
