"""Answers are compressed for those who ask, where that helps."""

from __future__ import annotations

import pytest

from flowfabric.server.answers import _takes_gzip
from tests.server.talking import Site


async def test_large_answers_are_compressed_for_who_asks(guarded: Site) -> None:
    """The same bytes arrive in fewer; small answers and clients that do not ask get them as they are."""
    for path in ("/openapi.json", "/dashboard/app.js"):
        plain = await guarded.get(path, {"accept-encoding": "identity"})
        packed = await guarded.get(path, {"accept-encoding": "br, gzip;q=0.8"})
        assert "content-encoding" not in plain.headers and "accept-encoding" in plain.headers["vary"]
        assert packed.headers["content-encoding"] == "gzip" and packed.body == plain.body
        assert int(packed.headers["content-length"]) < len(plain.body) / 2
        again = await guarded.get(path, {"accept-encoding": "gzip", "if-none-match": packed.headers["etag"]})
        assert (again.status, again.body) == (304, b"")
    small = await guarded.get("/v1/lanes", {"accept-encoding": "gzip"})
    assert "content-encoding" not in small.headers


@pytest.mark.parametrize(
    ("accepted", "is_taken"),
    [
        (b"", False),
        (b"identity", False),
        (b"GZIP", True),
        (b"deflate, gzip;q=1.0, *;q=0.5", True),
        (b"gzip;q=0", False),
        (b"gzip; q=0.000, *", False),
        (b"*", True),
        (b"br;q=1, *;q=0", False),
    ],
)
def test_what_a_client_accepts(accepted: bytes, *, is_taken: bool) -> None:
    """Names and weights count as HTTP has them."""
    assert _takes_gzip(accepted) is is_taken
