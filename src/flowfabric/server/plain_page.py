"""Pages for people that are one short text: approval links, and the outcome of a login.

They need no script and no other file. What must stay true: users' text in them stays text.
"""

from __future__ import annotations

import base64
import hashlib
import re
from functools import cache
from html import escape
from importlib import resources
from typing import Final

from flowfabric.server import pages
from flowfabric.server.answers import NO_STORE, Answer

_UNSEEN: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""Characters that show nothing, or have others shown in another order than they stand in."""
HEADERS: Final = (
    NO_STORE,
    (b"x-content-type-options", b"nosniff"),
    # No other site may learn the code in an address.
    (b"referrer-policy", b"no-referrer"),
)


def inline(text: str) -> str:
    """Return users' text for the middle of a sentence, whatever direction it is written in."""
    return f"<bdi>{safe(text)}</bdi>"


def safe(text: str) -> str:
    """Return text for a page, with its invisible characters named."""
    return _UNSEEN.sub(lambda found: f'<span class="unseen">U+{ord(found[0]):04X}</span>', escape(text))


def page(title: str, content: str, status: int = 200, more: tuple[tuple[bytes, bytes], ...] = ()) -> Answer:
    """Return a page. `content` is HTML, the title is text."""
    style, headers = _look()
    body = f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{escape(title)}</title>
<style>{style}</style>
</head>
<body>
<main>
<h1 dir="auto">{safe(title)}</h1>
{content}
</main>
</body>
</html>
"""
    return Answer(status, body.encode(), ((b"content-type", b"text/html; charset=utf-8"), *headers, *more))


@cache
def _look() -> tuple[str, tuple[tuple[bytes, bytes], ...]]:
    """Return the style, which is part of the page so that a proxy has one path to let through, and the headers."""
    files = (resources.files(pages).joinpath(name) for name in ("dashboard/tokens.css", "approval.css"))
    style = "".join(file.read_text(encoding="utf-8") for file in files)
    digest = base64.b64encode(hashlib.sha256(style.encode()).digest())
    policy = (
        b"default-src 'none'; style-src 'sha256-%b'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
        % digest
    )
    return style, ((b"content-security-policy", policy), *HEADERS)
