"""Stores of an older layout: brought up to date when nobody of an older version has them open."""

from __future__ import annotations

import asyncio
import gzip
import json
from pathlib import Path
from typing import Any

import pytest

from flowfabric.backends.clock import ManualClock
from flowfabric.backends.valkey import keys, server_check, upgrading
from flowfabric.backends.valkey.wire import connect, parse_url
from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import execution_uuid
from flowfabric.contract.states import PublicState
from tests.backends import older
from tests.backends.older.valkey import fill
from tests.backends.valkey.wire.servers import Cluster, Server
from tests.backends.valkey.work import opened, store_of
from tests.conformance.world import START_MS, World

OLD = Path(older.__file__).with_name("valkey_1.json.gz")


@pytest.fixture
def old(request: pytest.FixtureRequest, place: str) -> str:
    """A store as an earlier version left it, on one server and on a cluster."""
    content = json.loads(gzip.decompress(OLD.read_bytes()))["content"]
    if request.node.callspec.params["place"] == "single":
        single: Server = request.getfixturevalue("single")
        fill(content, lambda key: single)
    else:
        cluster: Cluster = request.getfixturevalue("cluster")
        fill(content, lambda key: cluster.owner(cluster.slot_of(key)))
    return place


async def test_several_processes_bring_it_up_to_date(old: str) -> None:
    """Those that start together do not take each other for older ones; afterwards all lists by state are complete."""
    async with opened(old, 3, clock=ManualClock(start_ms=START_MS)) as backends:
        for backend in backends:
            world = World(backend, ManualClock(start_ms=START_MS))
            everything = (await world.execution.list(limit=1_000)).executions
            for state in (PublicState.FAILED, PublicState.CANCELLED):
                listed = (await world.execution.list(state=state)).executions
                assert listed == tuple(each for each in everything if each.public_state is state) != ()
            assert not (await backend.maintenance.fsck()).findings


async def test_it_waits_for_older_processes_to_go(old: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """While a process of the older version has the store open it stays as it is, and the refusal says what to stop."""
    raw = await connect(parse_url(old))
    clock = ManualClock(start_ms=START_MS)
    (before,) = await raw.execute(keys.GLOBAL_SLOT, [("HGET", keys.META, server_check.LAYOUT_FIELD)])
    await raw.subscriber().add(keys.OLDER_CATALOG_CHANNELS[0].encode(), keys.GLOBAL_SLOT, lambda _: None)
    with monkeypatch.context() as patched, pytest.raises(Misuse, match="stop every server") as refused:
        patched.setattr(upgrading, "PATIENCE_S", 0)
        async with opened(old, clock=clock):
            pass
    (after,) = await raw.execute(keys.GLOBAL_SLOT, [("HGET", keys.META, server_check.LAYOUT_FIELD)])
    assert after == before
    if Path("/proc/net/tcp").exists():
        assert "something still has it open" in str(refused.value), "its own connections are left out"
    await raw.close()
    async with opened(old, clock=clock) as (backend,):
        assert not (await backend.maintenance.fsck()).findings


async def test_an_older_process_that_starts_at_the_same_time(
    old: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that read the layout just before it was raised is noticed; the store opens when it has gone."""
    clock = ManualClock(start_ms=START_MS)
    raw = await connect(parse_url(old))
    enlist = upgrading._enlist

    async def opens_it(*given: Any) -> None:
        await raw.execute(keys.GLOBAL_SLOT, [("HSET", keys.LIBRARIES, "ff_older", START_MS + 1)])
        channel = keys.OLDER_CATALOG_CHANNELS[0].encode()
        await raw.subscriber().add(channel, keys.GLOBAL_SLOT, lambda _: None)
        await enlist(*given)

    with monkeypatch.context() as patched, pytest.raises(Misuse, match="stop every server"):
        patched.setattr(upgrading, "_enlist", opens_it)
        patched.setattr(upgrading, "OPENING_S", 0)
        patched.setattr(upgrading, "PATIENCE_S", 0)
        async with opened(old, clock=clock):
            pass
    await raw.close()
    monkeypatch.setattr(upgrading, "OPENING_S", 0)
    async with opened(old, clock=clock) as (backend,):
        assert not (await backend.maintenance.fsck()).findings


async def test_a_key_goes_on_with_its_run(old: str) -> None:
    """A run that waits keeps the key that an older version would have forgotten; that of an ended one runs out."""
    clock = ManualClock(start_ms=START_MS)
    places: dict[str, tuple[int, str, str]] = {}
    async with opened(old, clock=clock) as (backend,):
        world = World(backend, clock)
        for key in ("waiting", "ended"):
            execution_id = await world.create(idempotency_key=key)
            partition = store_of(backend).partitions.of(execution_id)
            name = partition.idempotency(keys.idempotency_hash("default", key))
            places[key] = partition.slot, name, partition.execution(execution_uuid(execution_id))
        await world.execution.cancel(execution_id, reason="enough")
    raw = await connect(parse_url(old))
    for slot, name, run in places.values():
        # As versions before layout 4 leave them.
        await raw.execute(slot, [("PEXPIRE", name, 1_000_000), ("HDEL", run, "q")])
    (layout,) = await raw.execute(keys.GLOBAL_SLOT, [("HGET", keys.META, server_check.LAYOUT_FIELD)])
    former = json.dumps(json.loads(layout) | {"layout": 3})
    await raw.execute(keys.GLOBAL_SLOT, [("HSET", keys.META, server_check.LAYOUT_FIELD, former)])
    async with opened(old, clock=clock) as (backend,):
        left = {
            key: (await raw.execute(slot, [("PTTL", name)]))[0] for key, (slot, name, _) in places.items()
        }
        assert left["waiting"] == -1 and left["ended"] > 0
        assert not (await backend.maintenance.fsck()).findings
    await raw.close()


async def test_who_dies_on_the_way_is_followed(old: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that ends before it is done leaves a store that older versions refuse, and the next one goes on."""
    clock = ManualClock(start_ms=START_MS)

    async def dies(*_: object) -> None:
        raise asyncio.CancelledError

    with monkeypatch.context() as patched:
        patched.setattr(upgrading, "_enlist", dies)
        with pytest.raises(asyncio.CancelledError):
            async with opened(old, clock=clock):
                pass
    async with opened(old, clock=clock) as (backend,):
        assert not (await backend.maintenance.fsck()).findings
