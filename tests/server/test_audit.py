"""The audit log that a server writes, and what guessing costs."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric.contract.operations import OPERATIONS
from flowfabric.server.access import FREE, FailedLogins
from flowfabric.server.audit import is_audited
from tests.server.conftest import Start
from tests.server.talking import Site, until

SECRET = "s" * 20


@pytest.fixture
async def site(start: Start) -> Site:
    """A server where people have names."""
    return await start(tokens=f"{SECRET}all,olga:operate:{SECRET}o,rita:read:{SECRET}r")


async def entries(site: Site, query: str = "") -> list[dict[str, object]]:
    site.headers = {"authorization": f"Bearer {SECRET}all"}
    return (await site.get(f"/v1/audit{query}")).json["entries"]


async def test_changes_and_refusals_are_named(site: Site) -> None:
    """Who, from where, what, and what came of it; new work and its results are not in it."""
    execution_id = await site.create()
    site.headers = {
        "authorization": f"Bearer {SECRET}o",
        "x-forwarded-for": "192.0.2.7",
        "x-request-id": "r1",
    }
    await site.send("PUT", "/v1/lanes/mail/state", {"state": "paused"})
    await site.post(
        "/v1/batch", [["execution.change_priority", {"execution_id": execution_id, "priority": 9}]]
    )
    await site.post(f"/v1/executions/{execution_id}/resume", {})
    site.headers = {"authorization": f"Bearer {SECRET}r"}
    await site.send("PUT", "/v1/lanes/mail/state", {"state": "active"})
    found = await entries(site)
    told = [(each["actor"], each["operation"], each.get("outcome", "ok")) for each in reversed(found)]
    assert told == [
        ("olga", "lane.set_state", "ok"),
        ("olga", "execution.change_priority", "ok"),
        ("olga", "suspension.resume", "execution_not_suspended"),
        ("rita", "lane.set_state", "forbidden"),
    ]
    first = found[-1]
    assert first["about"] == {"lane": "mail", "state": "paused"}
    assert (first["address"], first["forwarded_for"], first["request_id"]) == ("127.0.0.1", "192.0.2.7", "r1")
    assert len(await entries(site, "?actor=rita")) == 1


async def test_what_an_operation_refuses_is_noted_once(start: Start) -> None:
    """With what was asked, but for what the server itself adds."""
    site = await start(tokens=f"{SECRET}all,sue:submit:{SECRET}s")
    site.headers = {"authorization": f"Bearer {SECRET}s"}
    for expression in ("@daily", "@hourly"):
        await site.send("PUT", "/v1/schedules/n", {"kind": "k", "expression": expression})
    refused, made = await entries(site)
    assert (refused["outcome"], made.get("outcome", "ok")) == ("forbidden", "ok")
    assert refused["about"] == {"name": "n", "kind": "k", "expression": "@hourly"}


async def test_what_is_forbidden_in_a_batch(site: Site) -> None:
    """It is noted like any other, by what was asked."""
    execution_id = await site.create()
    site.headers = {"authorization": f"Bearer {SECRET}r"}
    call = ["execution.change_priority", {"execution_id": execution_id, "priority": 9}]
    await site.post("/v1/batch", [call])
    (found,) = await entries(site)
    assert (found["actor"], found["outcome"]) == ("rita", "forbidden")
    assert found["about"]["execution_id"] == execution_id


async def test_a_change_whose_client_leaves_is_noted(site: Site) -> None:
    """The workflow is cancelled before the wait for its members begins."""
    members = [{"name": "a", "kind": "k"}]
    flow = (await site.post("/v1/flows", {"flow_kind": "f", "members": members})).json["flow_id"]
    await site.claim()
    site.headers = {"authorization": f"Bearer {SECRET}o"}
    body = {"cancellation_policy": "cancel_pending", "wait_ms": 30_000}
    cancel = asyncio.create_task(site.post(f"/v1/flows/{flow}/cancel", body))
    await until(lambda: site.application.load.waits == 1)
    cancel.cancel()
    await until(lambda: site.application.load.waits == 0)
    await entries(site)
    await site.application.audit.close()
    told = [(each["actor"], each["operation"], each["outcome"]) for each in await entries(site)]
    assert told == [("olga", "flow.cancel", "outcome_unknown")]


async def test_reads_are_not_in_it(site: Site) -> None:
    """Pages ask for all that they might show."""
    site.headers = {"authorization": f"Bearer {SECRET}o"}
    assert (await site.get("/v1/lanes")).code == "forbidden"
    assert await entries(site) == []


async def test_a_wrong_token_is_a_refused_login(site: Site) -> None:
    """A request without any is none: browsers send such before somebody has logged in."""
    site.headers = {}
    await site.get("/v1/lanes")
    site.headers = {"authorization": f"Bearer wrong{SECRET}"}
    await site.get("/v1/lanes")
    (found,) = await entries(site)
    assert (found["operation"], found["outcome"]) == ("login", "unauthorized")
    assert SECRET not in str(found)


async def test_only_auditors_read_it(site: Site) -> None:
    """It takes a scope of its own."""
    site.headers = {"authorization": f"Bearer {SECRET}o"}
    assert (await site.get("/v1/audit")).code == "forbidden"


def test_every_change_is_audited() -> None:
    """But for new work, and what workers and services report, which the runs themselves have."""
    changes = [operation for operation in OPERATIONS.values() if operation.kind == "mutation"]
    silent = [operation for operation in changes if not is_audited(operation)]
    assert {operation.scope for operation in silent} == {"submit", "work", "signal"}
    submitted = {operation.concept for operation in silent if operation.scope == "submit"}
    assert submitted == {"execution", "flow", "edge"}


async def test_guessing_takes_longer_each_time() -> None:
    """Up to a few seconds; after a while it is forgotten, and others are not held up."""
    now, waited = [0.0], list[float]()

    async def sleep(seconds: float) -> None:
        waited.append(seconds)

    logins = FailedLogins(lambda: now[0], sleep)
    for _ in range(FREE + 8):
        await logins.hold_back("192.0.2.1")
    assert waited == sorted(waited) and (waited[0], waited[-1], len(waited)) == (0.1, 5.0, 8)
    await logins.hold_back("192.0.2.2")
    now[0] = 301.0
    await logins.hold_back("192.0.2.1")
    assert len(waited) == 8
