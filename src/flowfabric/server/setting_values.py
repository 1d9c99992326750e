"""Reading one setting's text: addresses, tokens, lists, numbers, choices.

Each reader takes where the text was said and the text, and answers the value or refuses with `Misuse` that names the
place. What must stay true: nothing said about a token quotes it.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from flowfabric.contract import ids
from flowfabric.contract.errors import InvalidInput, Misuse
from flowfabric.contract.secret_files import misuse, read_secret_file
from flowfabric.hosts import is_loopback
from flowfabric.server.tokens import read_token

Address = tuple[str, int]

LISTEN_DEFAULT: Final = "127.0.0.1:9090"
NOTICE_STUCK_DEFAULT_S: Final = 600
NOTICE_PEOPLE_DEFAULT_S: Final = 3_600
NOTICE_SECRET_BYTES_MIN: Final = 16
KEEP_ALIVE_DEFAULT_S: Final = 620
"""Load balancers keep idle connections for up to ten minutes, most for one or two."""
LANES_MAX: Final = 1_000
ORIGINS_MAX: Final = 100
TOKENS_MAX: Final = 16
"""In a variable; a file has as many as fit."""
TOKEN_FILE_BYTES_MAX: Final = 16 * 1024 * 1024
_NUMBER: Final = re.compile(r"[0-9]{1,16}")
_HOST: Final = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9._-]{0,251}[A-Za-z0-9_])?")
_ORIGIN: Final = re.compile(
    r"([a-z][a-z0-9+.-]{0,31})://(\[[0-9a-f:.]{2,45}\]|[a-z0-9._-]{1,253})(?::([0-9]{1,5}))?"
)
_ENDS_WITH_NAMES: Final = re.compile(r"\s(task|namespace)=\S+$", re.IGNORECASE)
_LIKE_A_NAME: Final = re.compile(r"[a-z._*/+-]+([0-9]{1,4}[a-z._*/+-]*)?(\s+until=\S+)?")
"""An entry with bounds of its own is taken for a token."""
_USUAL_PORTS: Final = {"http": "80", "https": "443"}


# Addresses --------------------------------------------------------------------------------------------------------


def read_address(where: str, text: str) -> Address:
    """Read `host:port`, the host in brackets if it is IPv6."""
    host, separator, port = text.rpartition(":")
    if not separator or not host or "]" in port or (":" in host and not host.startswith("[")):
        raise misuse(
            where,
            f"must be an address and a port, not {ids.clip(text)!r}",
            f"write {LISTEN_DEFAULT}, or [::1]:9090 for IPv6; 0.0.0.0:9090 is every IPv4 address",
        )
    if host.startswith("[") and not (host.endswith("]") and ":" in host):
        raise misuse(where, f"has brackets that hold no IPv6 address: {ids.clip(text)!r}")
    return read_host(where, host.removeprefix("[").removesuffix("]")), integer(0, 65_535, "the port of ")(
        where, port
    )


def read_host(where: str, text: str) -> str:
    """Read an address without brackets, or a host name."""
    try:
        ipaddress.ip_address(text)
    except ValueError as error:
        # What looks like a number is a mistyped address, not a name.
        if _HOST.fullmatch(text) is None or text.replace(".", "").isdigit():
            raise misuse(where, f"names no host: {ids.clip(text)!r}", f"write {LISTEN_DEFAULT}") from error
    return text


def read_metrics_address(where: str, text: str) -> Address:
    """Read an address that only this machine can reach."""
    host, port = read_address(where, text)
    if not is_loopback(host):
        raise misuse(
            where,
            f"must be a loopback address, because it asks for no token; {host} is not",
            "write 127.0.0.1:9091, or scrape /metrics at the server's own address with a token",
        )
    return host, port


def read_public_url(where: str, text: str) -> str:
    """Read the address that links begin with."""
    from flowfabric.client.endpoint import parse_endpoint  # noqa: PLC0415 -- help lists settings without it

    try:
        return parse_endpoint(text).base
    except Misuse as error:
        raise misuse(where, f"cannot be used: {error.message}") from error


def read_notice_url(where: str, text: str) -> str:
    """Read the address that notices go to; nothing that is said about it quotes it, as it may hold a secret."""
    try:
        parts = urlsplit(text)
        is_address = parts.scheme.lower() in ("http", "https") and bool(parts.hostname) and parts.port != 0
        is_address = is_address and "@" not in parts.netloc
    except ValueError:
        is_address = False
    if not is_address or not text.isascii() or not text.isprintable() or " " in text:
        raise misuse(where, "is no address that a webhook can go to", "write it as https://host/path")
    return text


def read_notice_secret(where: str, text: str) -> str:
    """Read the secret that signs notices."""
    from flowfabric.client.webhooks import key_of  # noqa: PLC0415 -- help lists settings without it

    try:
        is_secret = len(key_of(text)) >= NOTICE_SECRET_BYTES_MIN
    except ValueError:
        is_secret = False
    if not is_secret:
        raise misuse(
            where,
            "is no secret for webhooks: whsec_ and at least 16 bytes in base64",
            'make one: echo "whsec_$(openssl rand -base64 24)"',
        )
    return text


# Tokens -----------------------------------------------------------------------------------------------------------


def read_token_file(where: str, path: Path) -> tuple[str, ...]:
    """Return the tokens of a file, one a line or separated by commas; a line that begins with `#` is a comment."""
    text = read_secret_file(where, path, TOKEN_FILE_BYTES_MAX)
    lines = [line.strip().removesuffix(",") for line in text.splitlines()]
    is_one_secret = len(text.split()) == 1 and any(map(str.isalnum, text))  # which may begin with `#`
    tokens = ",".join(line for line in lines if line and (is_one_secret or not line.startswith("#")))
    if not tokens:
        raise misuse(where, f"names a file that holds no token: {path}")
    return read_tokens(where, tokens, TOKEN_FILE_BYTES_MAX)


def read_tokens(where: str, text: str, most: int = TOKENS_MAX) -> tuple[str, ...]:
    """Split and check tokens; their secrets are never quoted in what is said about them."""
    tokens = _list(where, text, most)
    for number, token in enumerate(tokens, start=1):
        read_token(f"token {number} of {where}" if len(tokens) > 1 else f"the token of {where}", token)
    for number, (before, token) in enumerate(pairwise(tokens), start=2):
        if _ENDS_WITH_NAMES.search(before) and _LIKE_A_NAME.fullmatch(token):
            raise misuse(
                f"token {number} of {where}",
                "looks like a further task or namespace of the one before it, and would be a secret with all rights",
                "join names by +; if it is a secret, put it first",
            )
    return tokens


# Single values ----------------------------------------------------------------------------------------------------


def _list(where: str, text: str, most: int) -> tuple[str, ...]:
    if not text:
        return ()
    items = tuple(item.strip() for item in text.split(","))
    if not all(items):
        raise misuse(where, "has an empty entry", "separate entries by single commas")
    if len(items) > most:
        raise misuse(where, f"has {len(items)} entries; at most {most} are taken")
    if len(set(items)) != len(items):
        raise misuse(where, "names something twice")
    return items


def integer(low: int, high: int, part: str = "") -> Callable[[str, str], int]:
    """Return what reads a whole number from `low` to `high`."""

    def read(where: str, text: str) -> int:
        if _NUMBER.fullmatch(text) is None or not low <= int(text) <= high:
            raise misuse(
                f"{part}{where}", f"must be a whole number from {low} to {high}, not {ids.clip(text, 40)!r}"
            )
        return int(text)

    return read


def choice(values: tuple[str, ...], convert: Callable[[str], Any] = str) -> Callable[[str, str], Any]:
    """Return what reads one of these words, in any case."""

    def read(where: str, text: str) -> Any:
        if text.lower() not in values:
            raise misuse(where, f"must be one of {', '.join(values)}, not {ids.clip(text, 40)!r}")
        return convert(text.lower())

    return read


def read_lanes(where: str, text: str) -> tuple[str, ...]:
    """Read lanes, separated by commas."""
    lanes = _list(where, text, LANES_MAX)
    for lane in lanes:
        try:
            ids.check_lane(lane)
        except InvalidInput as error:
            raise misuse(where, f"has the queue {ids.clip(lane)!r}, but {error.message}") from error
    return lanes


def read_origins(where: str, text: str) -> tuple[str, ...]:
    """Read origins as browsers send them, or `*`, separated by commas."""
    origins = _list(where, text, ORIGINS_MAX)
    if "*" in origins and len(origins) > 1:
        raise misuse(where, "has * beside other origins", "leave the others out, or better the *")
    for origin in origins:
        if origin == "*":
            continue
        match = _ORIGIN.fullmatch(origin)
        if match is None:
            raise misuse(
                where,
                f"has {ids.clip(origin)!r}, which is not an origin",
                "write scheme://host[:port] in lower case, without a path: https://example.org",
            )
        if match[3] is not None and match[3] == _USUAL_PORTS.get(match[1]):
            raise misuse(
                where,
                f"has {origin}, but browsers leave the usual port out",
                f"write {match[1]}://{match[2]}",
            )
    return origins
