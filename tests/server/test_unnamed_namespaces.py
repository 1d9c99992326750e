"""A client with a bound token need not name its namespace, also where ids follow from that."""

import pytest

from flowfabric import App, connect
from flowfabric.contract.errors import InvalidInput, RouteNotFound
from flowfabric.payloads.settings import payload_codec
from flowfabric.payloads.sweeping import sweep

ACME, ZETA = (f"{name}-{'s' * 20}" for name in ("acme", "zeta"))
LARGE = {"text": "x" * 200_000}
FLOW = App().workflow("night").add("mail")


@pytest.fixture
async def site(start):
    return await start(tokens=f"{ACME} namespace=acme,zeta:submit:{ZETA} namespace=zeta task=mail")


@pytest.fixture
def storage(tmp_path, monkeypatch):
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS", str(tmp_path))
    return payload_codec().large.storage


async def test_tenants_have_their_own_keys_of_workflows(site):
    runs = []
    for token, namespace in ((ACME, "default"), (ZETA, "default"), (ACME, "acme"), (ZETA, "default")):
        async with connect(site.url, token=token) as ff:
            runs.append(await ff.submit(FLOW, idempotency_key="monday", namespace=namespace))
    assert [run.duplicate for run in runs] == [False, False, True, True]
    assert runs[0].id == runs[2].id != runs[1].id == runs[3].id


@pytest.mark.parametrize("refusal", [RouteNotFound, InvalidInput])
async def test_a_key_outlasts_the_upgrade_of_its_server(site, monkeypatch, refusal):
    async def unknown(*_):
        raise refusal

    async with connect(site.url, token=ACME) as ff:
        with monkeypatch.context() as earlier:
            earlier.setattr(type(ff.stores.flow), "find_id", unknown)
            runs = [await ff.submit(FLOW, idempotency_key="monday") for _ in range(2)]
        runs.append(await ff.submit(FLOW, idempotency_key="monday"))
    assert [run.duplicate for run in runs] == [False, True, True]


async def test_a_large_input_under_a_key(site, storage):
    async with connect(site.url, token=ACME) as ff:
        run = await ff.submit("mail", idempotency_key="monday", **LARGE)
        (again,) = await ff.submit_many("mail", [LARGE], keys=["monday"])
        assert (again.id, await run.input()) == (run.id, LARGE)


async def test_the_large_input_of_a_schedule_stays(site, storage):
    async with connect(site.url, token=ACME) as ff:
        await ff.schedules.set("mail", "@yearly", arguments=LARGE)
        assert [await sweep(site.backend, storage, 0) for _ in range(2)] == [0, 0]
        assert await (await ff.schedules.trigger("mail")).input() == LARGE
