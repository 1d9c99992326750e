"""URLs as managed services hand them out and other clients take them: what each option comes to."""

from __future__ import annotations

import contextlib
import shutil
import ssl
import threading
from pathlib import Path
from urllib.parse import quote, urlsplit

import asyncpg
import psycopg
import pytest
from psycopg import pq

from flowfabric import backends
from flowfabric.backends.postgres import opening, url_options
from flowfabric.backends.postgres.connecting import SETTINGS, open_connection
from flowfabric.contract.errors import Misuse
from tests.backends.postgres.tls import certify, terminated
from tests.postgres.servers import Node
from tests.postgres.session import own_database

BASE = "postgresql://u:p@h/d"
NEON = "sslmode=require&channel_binding=require"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if shutil.which("openssl") is None:
        pytest.skip("needs the openssl command")
    folder = tmp_path_factory.mktemp("certificates")
    certify(folder)
    return folder


def test_what_every_option_of_libpq_comes_to() -> None:
    """None is taken for a setting of the server, which would then refuse to let anybody in."""
    for option in pq.Conninfo.get_defaults():
        name = option.keyword.decode()
        try:
            settings = url_options.read([(name, "1")]).settings
        except Misuse as refused:
            assert name in refused.message
        else:
            assert not settings or name in url_options.WHEN_CONNECTING, name


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ("gssencmode=require", "gssencmode"),
        ("require_auth=scram-sha-256", "require_auth"),
        ("sslcrldir=/crl", "sslcrldir"),
        ("sslrootcert=/nowhere.pem", "sslrootcert"),
        ("sslmode=require&sslrootcert=system", "sslmode"),
        ("sslrootcert=system&ssl_min_protocol_version=TLSv1.3", "ssl_min_protocol_version"),
        ("channel_binding=require&sslmode=disable", "channel_binding"),
        ("ssl=false", "ssl"),
        ("connect_timeout=soon", "connect_timeout"),
    ],
)
def test_an_option_that_cannot_be_followed_is_named(options: str, name: str) -> None:
    """Nobody gets less security than the URL asks for without being told."""
    with pytest.raises(Misuse, match=name):
        opening.parse(f"{BASE}?{options}")


def test_a_service_needs_a_driver_that_knows_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Older drivers would take it for a setting of the server, which then lets nobody in."""
    if tuple(map(int, asyncpg.__version__.split(".")[:2])) >= (0, 31):
        assert url_options.read([("service", "work")]).driver == (("service", "work"),)
    monkeypatch.delattr(url_options.connect_utils, "PG_SERVICEFILE", raising=False)
    with pytest.raises(Misuse, match="service needs asyncpg"):
        url_options.read([("service", "work")])


def test_options_of_other_clients() -> None:
    """What they say in other words is understood."""
    assert opening.parse(f"{BASE}?ssl=true").where.dsn.endswith("?sslmode=require")
    assert opening.parse(f"{BASE}?sslmode=no-verify").where.dsn.endswith("?sslmode=require")
    assert opening.parse(f"{BASE}?connect_timeout=15").where.timeout_s == 15
    assert opening.parse(f"{BASE}?pgbouncer=true&connection_limit=1").where.is_pooled
    assert opening.parse("postgres:///d?host=a,b").where.target == "primary"


@pytest.mark.parametrize(
    "options",
    [
        "",
        "sslmode=disable&gssencmode=disable&target_session_attrs=read-write",
        "sslmode=allow&options=-c%20search_path%3Dpublic",
        "sslmode=prefer&channel_binding=prefer",
        "connect_timeout=15&keepalives=1&keepalives_idle=30&keepalives_interval=10&keepalives_count=3",
        "pgbouncer=true&connect_timeout=15&supa=base-pooler.x",
    ],
)
async def test_a_server_is_reached(node: Node, options: str) -> None:
    """A URL that is pasted as it is opens the store."""
    store = await backends.connect(f"{node.url.replace('postgresql:', 'postgres:')}?{options}")
    await store.ping()
    await store.close()


@pytest.mark.parametrize(
    ("options", "refusal"),
    [
        ("", ""),
        ("sslmode=allow", ""),
        ("sslmode=prefer", ""),
        ("sslmode=require", ""),
        ("sslmode=verify-full&sslrootcert={ca}", ""),
        ("sslmode=verify-ca&sslrootcert={ca}", ""),
        (f"{NEON}&sslrootcert={{ca}}", ""),
        (NEON, "sslrootcert"),
        ("sslrootcert=system", "sslrootcert"),
        ("sslmode=verify-full", "sslrootcert=system"),
    ],
)
async def test_a_server_that_speaks_tls(
    node: Node,
    certificates: Path,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    options: str,
    refusal: str,
) -> None:
    """Every `sslmode` does what it says; a certificate that nobody vouches for is refused with what to add."""
    monkeypatch.setenv("HOME", str(tmp_path))
    async with terminated(node.port, certificates) as port:
        url = (
            f"{node.url.replace(f':{node.port}/', f':{port}/')}?{options.format(ca=certificates / 'ca.pem')}"
        )
        if refusal:
            with pytest.raises(Misuse, match=refusal):
                await backends.connect(url)
            monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "ca.pem"))
            if "verify" in options:
                return
        store = await backends.connect(url)
        await store.ping()
        await store.close()


async def test_a_relative_authority_is_found_from_another_working_directory(node, certificates):
    async with terminated(node.port, certificates) as port:
        url = node.url.replace(f":{node.port}/", f":{port}/")
        with contextlib.chdir(certificates):
            store = await backends.connect(f"{url}?sslmode=verify-full&sslrootcert=ca.pem")
        node.drop_connections()
        await store.ping()
        await store.close()


async def test_the_system_s_certificates_are_read_outside_of_the_event_loop(node, certificates, monkeypatch):
    threads, load = [], ssl.SSLContext.load_default_certs

    def load_and_note(*args):
        threads.append(threading.current_thread())
        load(*args)

    monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "ca.pem"))
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", load_and_note)
    async with terminated(node.port, certificates) as port:
        url = f"{node.url.replace(f':{node.port}/', f':{port}/')}?sslrootcert=system"
        await (await open_connection(opening.parse(url).where)).close()
    assert threads and threading.current_thread() not in threads


async def test_settings_in_the_url(node: Node) -> None:
    """Settings of the server that the URL names beat those that a session is set to."""
    where = opening.parse(f"{node.url}?statement_timeout=7s&application_name=mine&work_mem=5MB").where
    connection = await open_connection(where)
    try:
        wanted = {**SETTINGS, "statement_timeout": "7s", "application_name": "mine", "work_mem": "5MB"}
        for name, value in wanted.items():
            found = await connection.fetchval("SELECT current_setting($1)", name)
            assert found == {"5000": "5s", "60000": "1min"}.get(value, value)
    finally:
        connection.terminate()


async def test_passwords_with_special_characters(node: Node) -> None:
    """What is percent-encoded arrives as it was meant, in names too."""
    name, password = "ada@db-1", "p@ss:w/o?r#d%41 ü[+]"
    literal = password.replace("'", "''")
    node.call(f"CREATE ROLE \"{name}\" SUPERUSER LOGIN PASSWORD '{literal}'")
    try:
        place = node.url.partition("@")[2]
        store = await backends.connect(
            f"postgres://{quote(name, safe='')}:{quote(password, safe='')}@{place}"
        )
        await store.close()
    finally:
        node.call(f'DROP ROLE "{name}"')


@pytest.mark.parametrize(
    "form",
    [
        "{login}@{host}:{port}/?dbname={name}",
        "{login}@{host}:{port}?dbname={name}",
        "{login}@{host}:{port}/",
        "{login}@{host}/{name}?port={port}",
        "{login}@{host},{host}/{name}?port={port},{port}",
        "{login}@/?host={host}&port={port}&dbname={name}",
        "/{name}?host={host}&port={port}&user={user}&password={password}",
    ],
)
async def test_a_url_leads_where_psql_goes(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Options and variables fill in each part that the URL leaves out."""
    with own_database() as url:
        parts = urlsplit(url)
        place = (parts.path[1:], parts.port)
        if "{name}" not in form:
            monkeypatch.setenv("PGDATABASE", place[0])
        url = "postgresql://" + form.format(
            login=parts.netloc.rpartition("@")[0], host=parts.hostname, port=parts.port, name=place[0],
            user=parts.username, password=parts.password or "",
        )  # fmt: skip
        question = "SELECT current_database(), inet_server_port()"
        with psycopg.connect(url) as reference:
            assert reference.execute(question).fetchone() == place
        connection = await open_connection(opening.parse(url).where)
        try:
            assert tuple(await connection.fetchrow(question)) == place
        finally:
            await connection.close()
