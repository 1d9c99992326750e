"""Tokens that are bound: to namespaces, to tasks, in time; and a file of them that changes."""

from __future__ import annotations

import contextlib
import hashlib
from datetime import UTC, datetime, timedelta
from pathlib import Path

import aiohttp
import pytest

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.contract.errors import Misuse
from flowfabric.contract.operations import OPERATIONS
from flowfabric.engine.timers import run_due
from flowfabric.server.access import Tokens
from flowfabric.server.run import listening
from flowfabric.server.setting_values import read_token_file, read_tokens
from flowfabric.server.settings import ServerSettings
from flowfabric.server.tokens import read_token
from tests.server.conftest import MEMORY, Start
from tests.server.served import FENCE, MISSING
from tests.server.talking import Site

SECRET = "s" * 20


@pytest.fixture
async def shared(start: Start) -> Site:
    """A server that two tenants share, with a run of each."""
    entries = [
        f"{SECRET}all",
        f"ann:read+submit+operate:{SECRET}a namespace=acme",
        f"ben:read+submit+operate:{SECRET}b namespace=beta+gamma",
        f"tim:read+submit+work:{SECRET}t task=mail.*",
    ]
    site = await start(tokens=",".join(entries))
    await site.post("/v1/executions", {"kind": "mail.send", "namespace": "acme"})
    await site.post("/v1/executions", {"kind": "bill", "namespace": "beta"})
    return site


def as_(site: Site, end: str) -> None:
    site.headers = {"authorization": f"Bearer {SECRET}{end}"}


async def runs(site: Site, query: str = "") -> list[str]:
    reply = await site.get(f"/v1/executions{query}")
    assert reply.status == 200, reply.json
    return [run["kind"] for run in reply.json["executions"]]


async def test_a_list_has_what_is_of_the_tokens_namespace(shared: Site) -> None:
    """Without a filter, and whatever the filter says."""
    assert sorted(await runs(shared)) == ["bill", "mail.send"]
    as_(shared, "a")
    assert await runs(shared) == ["mail.send"]
    assert (await shared.get("/v1/executions?namespace=beta")).code == "forbidden"
    as_(shared, "b")
    assert (await shared.get("/v1/executions")).code == "forbidden"
    assert await runs(shared, "?namespace=beta") == ["bill"]


async def test_a_request_chooses_among_the_tokens_namespaces(shared: Site) -> None:
    """By a header, for what names none: pages have a list of them."""
    as_(shared, "b")
    shared.headers["flowfabric-namespace"] = "beta"
    assert await runs(shared) == ["bill"]
    assert await runs(shared, "?namespace=gamma") == []
    shared.headers["flowfabric-namespace"] = "acme"
    assert (await shared.get("/v1/executions")).code == "forbidden"
    shared.headers = {"authorization": f"Bearer {SECRET}all", "flowfabric-namespace": "acme"}
    assert len(await runs(shared)) == 2


async def test_what_is_of_others_does_not_exist(shared: Site) -> None:
    """By its id nobody can tell it from a run that never was, be it in a batch."""
    (bill,) = (await shared.get("/v1/executions?kind=bill")).json["executions"]
    path = f"/v1/executions/{bill['execution_id']}"
    as_(shared, "a")
    for way in ("", "/describe", "/result", "/stream/tail", "/leases", "/steps"):
        assert (await shared.get(path + way)).code == "execution_not_found", way
    cancel = {"execution_id": bill["execution_id"], "source": "operator_override"}
    batch = await shared.post("/v1/batch", [["execution.cancel", cancel]])
    assert batch.json[0][1]["error"]["code"] == "execution_not_found"
    as_(shared, "b")
    assert (await shared.get(path)).status == 200


@pytest.mark.parametrize("binding", ["namespace", "task"])
async def test_an_id_that_is_used_again_belongs_to_its_new_run(binding: str) -> None:
    """Retention frees an id. Whoever had the former run can neither read nor end the next, and its owner can."""
    clock = ManualClock()
    store = await backends.connect(MEMORY, clock=clock)
    tokens = f"{SECRET}a {binding}=a,{SECRET}b {binding}=b"
    settings = ServerSettings.load({}, listen="127.0.0.1:0", tokens=tokens)
    path = f"/v1/executions/{MISSING}"
    async with listening(store, settings) as (server, _), aiohttp.ClientSession() as session:
        site = Site(server.url, store, session, server.application)
        for owner, other in ("ab", "ba"):
            as_(site, owner)
            assert (await site.post("/v1/executions", {"kind": owner, "execution_id": MISSING})).status == 201
            claimed = await site.post(
                "/v1/workers/w/claim", {"worker_instance": "1", "lanes": ["default"], "kinds": [owner]}
            )
            held = {"fence": {name: claimed.json["leases"][0][name] for name in FENCE}}
            as_(site, other)
            assert (await site.get(f"{path}/describe")).status == 404
            for way in ("cancel", "complete"):
                assert (await site.post(f"{path}/{way}", {"source": "operator_override"})).status == 404
            as_(site, owner)
            for way in ("renew", "complete"):
                assert (await site.post(f"{path}/{way}", held)).status == 200
            clock.advance(8 * 86_400_000)
            await run_due(store)
    await store.close()


@pytest.mark.parametrize(
    ("kind", "code"), [("executions", "execution_not_found"), ("flows", "flow_not_found")]
)
async def test_what_is_of_others_is_answered_as_what_is_gone(shared: Site, kind: str, code: str) -> None:
    flow = {"flow_kind": "f", "namespace": "beta", "members": [{"name": "a", "kind": "k"}]}
    of_others = (await shared.post("/v1/flows", flow)).json["flow_id"]
    as_(shared, "a")
    assert [(await shared.get(f"/v1/{kind}/{each}")).code for each in (of_others, MISSING)] == [code, code]


async def test_new_work_goes_to_the_tokens_namespace(shared: Site) -> None:
    """A program that names none need not change."""
    as_(shared, "a")
    await shared.post("/v1/executions", {"kind": "new"})
    many = {"executions": [{"kind": "more"}, {"kind": "x", "namespace": "beta"}]}
    assert (await shared.post("/v1/executions/batch", many)).code == "forbidden"
    assert sorted(await runs(shared)) == ["mail.send", "new"]


async def test_a_token_for_tasks(shared: Site) -> None:
    """It submits, reads and claims those alone."""
    as_(shared, "t")
    assert (await shared.post("/v1/executions", {"kind": "mail.read"})).status == 201
    assert (await shared.post("/v1/executions", {"kind": "bill"})).code == "forbidden"
    assert sorted(await runs(shared)) == ["mail.read", "mail.send"]
    assert (await shared.get("/v1/executions?kind=bill")).code == "forbidden"
    counts = (await shared.get("/v1/executions/counts")).json["counts"]
    assert {count["kind"] for count in counts} == {"mail.read", "mail.send"}
    worker = {"worker_instance": "1", "lanes": ["default"]}
    assert (await shared.post("/v1/workers/w/claim", worker)).code == "forbidden"
    claimed = await shared.post("/v1/workers/w/claim", worker | {"kinds": ["mail.read"]})
    assert len(claimed.json["leases"]) == 1


async def test_metrics_and_lanes_keep_to_the_namespace(shared: Site) -> None:
    """Numbers of others are not told, nor lanes that only they use, and what all share is not changed."""
    await shared.post("/v1/executions", {"kind": "bill", "namespace": "beta", "lane": "billing"})
    lanes = {lane["lane"] for lane in (await shared.get("/v1/lanes")).json["lanes"]}
    assert {"default", "billing"} <= lanes
    for end, seen in (("a", {"default"}), ("b", {"default", "billing"}), ("t", {"default"})):
        as_(shared, end)
        assert {lane["lane"] for lane in (await shared.get("/v1/lanes")).json["lanes"]} == seen, end
    as_(shared, "a")
    body = (await shared.get("/metrics")).body
    assert b"mail.send" in body and b"bill" not in body
    assert (await shared.send("PUT", "/v1/lanes/default/state", {"state": "paused"})).code == "forbidden"


async def test_a_token_is_told_what_it_may_do(shared: Site) -> None:
    """Pages and programs offer nothing that would be refused."""
    as_(shared, "a")
    told = {"name": "ann", "allows": ["operate", "read", "submit"], "namespaces": ["acme"], "tasks": []}
    assert (await shared.get("/v1/access")).json == {**told, "session_expires_at_ms": None}
    shared.headers = {}
    assert (await shared.get("/v1/access")).code == "unauthorized"


def test_every_operation_can_be_kept_within_bounds() -> None:
    """Those that name neither a namespace nor an execution are refused to bound tokens."""
    names = {"namespace", "execution_id", "flow_id", "executions"}
    free = [
        name
        for name, operation in OPERATIONS.items()
        if operation.scope != "signal" and not names & set(operation.command.__struct_fields__)
    ]
    assert free == ["lane.list", "lane.set_state", "audit.list", "notice.test", "notice.list"]


def test_a_token_ends() -> None:
    """A day is over at its end; a hash is as good as the secret."""
    digest = hashlib.sha256(SECRET.encode()).hexdigest()
    now = datetime.now(UTC)
    for until, is_live in ((now, True), (now - timedelta(days=1), False)):
        entry = f"x:read:sha256:{digest} until={until:%Y-%m-%d}"
        assert (Tokens([entry], None).find(SECRET) is not None) is is_live
        assert Tokens([entry], None).find(entry) is None


@pytest.mark.parametrize(
    ("entry", "says"),
    [
        (f"a:reed:{SECRET}", "did you mean read"),
        (f"a:read+approves:{SECRET}", "did you mean approve"),
        (f"a::{SECRET}", "scope"),
        (f"a:signal:{SECRET}", "scope"),
        ("a:read:sha256:12", "hash"),
        (f"ann+ci:read:{SECRET}", "NAME:SCOPES:SECRET"),
        (f"#ann:read+work:{SECRET}", "NAME:SCOPES:SECRET"),
        (f"read:{SECRET}", "NAME:SCOPES:SECRET"),
        ("deployment-robot:read", "NAME:SCOPES:SECRET"),  # before the comma of `read,submit`
        (f"ann:read/work:sha256:{'0' * 64}", "NAME:SCOPES:SECRET"),
        (f"{SECRET} namespace=", "namespace="),
        (f"{SECRET} namespace=a!", "namespace"),
        (f"{SECRET} until=soon", "instant"),
        (f"{SECRET} task=a task=b", "twice"),
    ],
)
def test_a_mistake_is_refused(entry: str, says: str) -> None:
    """It never makes a token that may do more, and the secret is not quoted."""
    with pytest.raises(Misuse, match=says) as caught:
        read_token("token 1", entry)
    assert SECRET not in str(caught.value) + str(caught.value.details)


@pytest.mark.parametrize(
    "comment", ["#" * 40, "#" + "-" * 40, f"#{SECRET}x", f"#ben:read:{SECRET}x", "#a note"]
)
def test_a_comment_is_no_token(comment: str, tmp_path: Path) -> None:
    """A file that is one secret has no comments."""
    path = tmp_path / "tokens"
    path.touch(mode=0o600)
    path.write_text(f"{comment}\n{SECRET}\n")
    assert read_token_file("the file", path) == (SECRET,)
    path.write_text(f"#{SECRET}\n")
    assert read_token_file("the file", path) == (f"#{SECRET}",)


def test_a_line_of_marks_is_no_secret(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    path.touch(mode=0o600)
    path.write_text("#" * 40)
    with pytest.raises(Misuse, match="no token"):
        read_token_file("the file", path)


@pytest.mark.parametrize(
    "names", ["task=a,send_monthly_invoice", "namespace=a, customer-number-17 until=2099-01-01"]
)
def test_a_name_after_a_comma_is_no_secret(names: str) -> None:
    with pytest.raises(Misuse, match="further task"):
        read_tokens("the variable", f"ann:read:{SECRET} {names}")
    assert len(read_tokens("the variable", f"ann:read:{SECRET} task=a,f3a9c07b12de45aa")) == 2


def test_scopes_in_any_case() -> None:
    """People write them as they like."""
    assert read_token("token 1", f"a:Read:{SECRET}").scopes == {"read"}


def test_a_file_that_changes_counts(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Tokens come and go with it; while it cannot be read, those that were good stay so."""
    path = tmp_path / "tokens"
    path.touch(mode=0o600)
    path.write_text(f"{SECRET}1\n")
    now = [0.0]
    with contextlib.chdir(tmp_path):  # a task of `dev` may change the working directory later
        tokens = Tokens([f"{SECRET}1"], Path(path.name), lambda: now[0])
    path.write_text(f"# a comment\nann:read:{SECRET}22\n")
    now[0] += 2
    assert tokens.find(f"{SECRET}1") is None and tokens.find(f"{SECRET}22") is not None
    path.write_text("short\n")
    tokens.reload()
    assert tokens.find(f"{SECRET}22") is not None
    path.unlink()
    now[0] += 2
    assert tokens.find(f"{SECRET}22") is not None


async def test_the_description_and_metrics_show_no_other_tasks(shared: Site) -> None:
    for namespace, kind in (("default", "mail.send"), ("default", "bill"), ("acme", "pack")):
        worker = {"worker_id": kind, "worker_instance": kind, "lanes": ["default"], "namespace": namespace}
        await shared.post(
            "/v1/workers", worker | {"kinds": [kind], "tasks": [{"kind": kind, "about": "A task."}]}
        )
    for end, kind in (("a", "pack"), ("t", "mail.send")):
        as_(shared, end)
        body = (await shared.get("/v1/openapi.json")).json["paths"]["/v1/executions"]["post"]["requestBody"]
        assert [
            each["value"]["kind"] for each in body["content"]["application/json"]["examples"].values()
        ] == [kind]
    assert (await shared.get("/metrics")).code == "forbidden"
