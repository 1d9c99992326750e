"""The requests to a bucket."""

from __future__ import annotations

import random
import subprocess
import sys
from datetime import timedelta

import pytest

from flowfabric import Unavailable
from flowfabric.payloads import bucket
from flowfabric.payloads.storage import one
from tests.payloads.conftest import KEYS, at_s3
from tests.proxy import proxied

DATA = random.Random(1).randbytes(1_000_000)


@pytest.fixture
async def place(s3, monkeypatch):
    url = at_s3(s3, monkeypatch)
    monkeypatch.setattr(bucket, "RETRIED_FOR", timedelta(0))  # as late in a long download
    async with proxied(s3.port) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{proxy.port}")
        yield bucket.Bucket(url), proxy


async def test_a_small_value_takes_one_request(place):
    storage, proxy = place
    sent = []
    proxy.on_request = sent.append
    await storage.write("run/value", one(DATA), len(DATA))
    assert b"".join(sent).count(b" HTTP/1.1\r\n") == 1


async def test_a_download_goes_on_while_it_makes_progress(place, monkeypatch):
    storage, proxy = place
    await storage.write("run/value", one(DATA), len(DATA))
    monkeypatch.setattr(bucket, "PIECE_BYTES", 50_000)

    async def read(cut_after):
        proxy.on_request = lambda _: setattr(proxy, "reply_budget", cut_after)
        return b"".join([piece async for piece in storage.read("run/value")])

    assert await read(cut_after=300_000) == DATA
    with pytest.raises(Unavailable):
        await read(cut_after=10_000)


async def test_a_refusal_says_its_reason(s3, monkeypatch):
    """Servers name it after the first line of their answer."""
    at_s3(s3, monkeypatch)
    with pytest.raises(Unavailable, match="NoSuchBucket"):
        await bucket.Bucket("s3://other").write("run/value", one(b"1"), 1)


@pytest.mark.parametrize(
    "mistake", [{"AWS_ENDPOINT_URL": "127.0.0.1:1"}, {"AWS_ACCESS_KEY_ID": "test\n"}], ids=["endpoint", "key"]
)
async def test_settings_that_make_no_request_fail_no_run(mistake, monkeypatch):
    """The library panics before it connects; workers wait only for what is `Unavailable`."""
    for name, value in {**KEYS, "AWS_ENDPOINT_URL": "http://127.0.0.1:1", **mistake}.items():
        monkeypatch.setenv(name, value)
    storage = bucket.Bucket("s3://payloads")
    for call in (
        lambda: storage.write("run/value", one(b"1"), 1),
        lambda: anext(storage.read("run/value")),
        lambda: storage.files("run"),
        lambda: storage.remove("run/value"),
    ):
        with pytest.raises(Unavailable, match="no request can be made"):
            await call()


FORKING = """
import os, signal, sys, flowfabric
def submit(size):
    with flowfabric.connect_sync("sqlite:///:memory:") as ff:
        return len(ff.submit("a", text="x" * size).input()["text"])
for size in (1, 200_000):
    submit(size)
    if os.fork() == 0:
        signal.alarm(30)
        try:
            print(submit(200_000), flush=True)
        except flowfabric.Misuse as error:
            print(error, flush=True)
        os._exit(0)
    os.wait()
"""


def test_a_fork_after_a_request_is_refused(s3, monkeypatch):
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS", at_s3(s3, monkeypatch))
    before, after = subprocess.check_output([sys.executable, "-c", FORKING], text=True).splitlines()
    assert before == "200000" and "before the process forked" in after
