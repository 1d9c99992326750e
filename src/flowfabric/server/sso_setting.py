"""The settings `FF_SSO_*`: the provider at which people log in, and the rights of their groups.

What must stay true: the client's secret is in no message and no representation.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from flowfabric.hosts import is_loopback
from flowfabric.server.setting_values import integer, misuse, read_secret_file
from flowfabric.server.tokens import Group, read_group

Find = Callable[[str], tuple[str, str] | None]
"""Returns a variable and its text, if it is set."""

GROUPS_CLAIM: Final = "groups"
NAME_CLAIM: Final = "email"
HOURS_DEFAULT: Final = 10
HOURS_MAX: Final = 24 * 30
GROUPS_MAX: Final = 1_000
SECRET_LENGTH_MIN: Final = 16
"""It signs sessions as well: nobody may find it by trying."""
NEEDED: Final = ("FF_SSO_ISSUER", "FF_SSO_CLIENT_ID", "FF_SSO_CLIENT_SECRET", "FF_SSO_GROUPS")
VARIABLES: Final = (
    *NEEDED,
    "FF_SSO_CLIENT_SECRET_FILE",
    "FF_SSO_GROUPS_CLAIM",
    "FF_SSO_NAME_CLAIM",
    "FF_SSO_HOURS",
)


class SingleSignOn(msgspec.Struct, frozen=True, kw_only=True):
    """How people log in at the dashboard."""

    issuer: str
    """The provider, as its tokens name it."""
    client_id: str
    client_secret: str
    groups: tuple[Group, ...]
    """The first that somebody is in counts."""
    groups_claim: str = GROUPS_CLAIM
    name_claim: str = NAME_CLAIM
    session_s: int = HOURS_DEFAULT * 3_600

    def group_of(self, groups: tuple[str, ...]) -> Group | None:
        """Return the entry that counts for somebody in these groups: the first."""
        return next((group for group in self.groups if group.name == "*" or group.name in groups), None)

    def __repr__(self) -> str:
        return f"SingleSignOn(issuer={self.issuer!r}, client_id={self.client_id!r}, client_secret=<hidden>)"


def read_single_sign_on(variable: Find) -> SingleSignOn | None:
    """Read the settings of single sign-on; None where there is none.

    Raises: `Misuse`.
    """
    given = {name: found for name in VARIABLES if (found := variable(name)) is not None}
    if not given:
        return None
    secret = _secret(given)
    if secret:
        given["FF_SSO_CLIENT_SECRET"] = ("FF_SSO_CLIENT_SECRET", secret)
    for name in NEEDED:
        if name not in given:
            raise misuse(
                name, f"is not set, and {next(iter(given))} is: single sign-on needs both", f"set {name}"
            )
    groups = read_groups(*given["FF_SSO_GROUPS"])
    groups_claim = given.get("FF_SSO_GROUPS_CLAIM", ("", GROUPS_CLAIM))[1]
    if groups_claim == "email":  # addresses are compared in small letters
        groups = tuple(msgspec.structs.replace(group, name=group.name.lower()) for group in groups)
    hours = given.get("FF_SSO_HOURS")
    return SingleSignOn(
        issuer=_issuer(*given["FF_SSO_ISSUER"]),
        client_id=given["FF_SSO_CLIENT_ID"][1],
        client_secret=secret,
        groups=groups,
        groups_claim=groups_claim,
        name_claim=given.get("FF_SSO_NAME_CLAIM", ("", NAME_CLAIM))[1],
        session_s=(integer(1, HOURS_MAX)(*hours) if hours is not None else HOURS_DEFAULT) * 3_600,
    )


def read_groups(where: str, text: str) -> tuple[Group, ...]:
    """Read what groups may do: one a line, or separated by commas where it is a single line."""
    lines = text.splitlines()
    entries = [entry.strip() for entry in (lines if len(lines) > 1 else text.split(","))]
    entries = [entry for entry in entries if entry]
    if len(entries) > GROUPS_MAX:
        raise misuse(where, f"has {len(entries)} entries; at most {GROUPS_MAX} are taken")
    groups = tuple(
        read_group(f"entry {number} of {where}", entry) for number, entry in enumerate(entries, start=1)
    )
    if len({group.name for group in groups}) < len(groups):
        raise misuse(where, "names a group twice")
    return groups


def _issuer(where: str, text: str) -> str:
    try:
        parts = urlsplit(text)
        is_address = bool(parts.hostname) and parts.port != 0 and "@" not in parts.netloc
        is_address = is_address and parts.scheme in ("http", "https") and not (parts.query or parts.fragment)
        is_open = parts.scheme == "http" and not is_loopback(parts.hostname or "")
    except ValueError:
        is_address = is_open = False
    if not is_address or not text.isascii() or not text.isprintable() or " " in text:
        raise misuse(
            where, "is no address of a provider", "write it as its tokens name it: https://login.example.org"
        )
    if is_open:
        raise misuse(where, "must begin with https://, because people log in there")
    return text.removesuffix("/.well-known/openid-configuration")


def _secret(given: dict[str, tuple[str, str]]) -> str:
    direct, file = given.get("FF_SSO_CLIENT_SECRET"), given.get("FF_SSO_CLIENT_SECRET_FILE")
    if direct is not None and file is not None:
        raise misuse(direct[0], f"and {file[0]} both give the secret", "unset one of the two")
    found = direct if file is None else (file[0], read_secret_file(file[0], Path(file[1])).strip())
    if found is None:
        return ""
    where, secret = found
    if len(secret) < SECRET_LENGTH_MIN or not secret.isascii() or not secret.isprintable() or " " in secret:
        raise misuse(where, f"must be one line of at least {SECRET_LENGTH_MIN} printable ASCII characters")
    return secret
