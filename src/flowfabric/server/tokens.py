"""Tokens as they are configured: a secret or its hash, a name, scopes, and what the token is bound to.

An entry is `alice:read+operate:SECRET`, or a secret alone, which may do everything. Options follow it after spaces:
`namespace=acme`, `task=invoice.*`, `until=2027-01-31`; several values are joined by `+`. Instead of the secret it may
have `sha256:` and the secret's hash. What must stay true: nothing said about an entry quotes its secret.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Final

import msgspec

from flowfabric.contract import ids
from flowfabric.contract.errors import InvalidInput, Misuse
from flowfabric.contract.manifest import Scope

SCOPES: Final = frozenset(scope for scope in Scope if scope is not Scope.SIGNAL)
LENGTH_MIN: Final = 16
LENGTH_MAX: Final = 4_096
HASHED: Final = "sha256:"
_BINDING: Final = ("namespace", "task")
MAKE_ONE: Final = "make one with: flowfabric token new"
_NAMED: Final = re.compile(r"([A-Za-z0-9._@-]{1,64}):([A-Za-z_+-]*):(.+)")
_GROUP: Final = re.compile(r"(.{1,256}?):([A-Za-z_+-]*)((?:\s+\w+=\S*)*)")
_ENTRY_PART: Final = re.compile(
    rf"(?=.*:)(.*[:+])?({'|'.join(sorted(SCOPES))})([:+].*)?|.+{HASHED}[0-9a-f]{{64}}", re.IGNORECASE
)
"""Text with a scope or a hash in it is meant as an entry. Taken for a secret alone, it could do everything."""
_HASH: Final = re.compile(r"[0-9a-f]{64}")
_PRINTABLE: Final = re.compile(r"[!-+\--~]+")


class Bounds(msgspec.Struct, frozen=True):
    """The namespaces and tasks of a token. Without any, it is good for all."""

    namespaces: tuple[str, ...] = ()
    tasks: tuple[str, ...] = ()
    """Names of tasks; `*` stands for any text."""
    chosen: str = ""
    """The one of several namespaces that a request means when it names none."""

    def __bool__(self) -> bool:
        return bool(self.namespaces or self.tasks)

    def has_namespace(self, namespace: str) -> bool:
        """Say whether a namespace is within them."""
        return not self.namespaces or namespace in self.namespaces

    def has_task(self, kind: str) -> bool:
        """Say whether a task is within them."""
        return not self.tasks or any(fnmatchcase(kind, pattern) for pattern in self.tasks)


class Token(msgspec.Struct, frozen=True):
    """One token."""

    digests: tuple[bytes, ...]
    """SHA-256 of each text that is taken for it."""
    name: str = ""
    scopes: frozenset[Scope] = SCOPES
    bounds: Bounds = Bounds()
    until_ms: int | None = None
    """It is refused from then on."""

    def is_live(self, now_ms: float) -> bool:
        """Say whether its time is not over."""
        return self.until_ms is None or now_ms < self.until_ms


class Group(msgspec.Struct, frozen=True):
    """The rights of one group of people."""

    name: str
    """`*` is everybody."""
    scopes: frozenset[Scope]
    bounds: Bounds = Bounds()


def digest_of(secret: str) -> bytes:
    """Return what is compared of a secret."""
    return hashlib.sha256(secret.encode()).digest()


def read_token(which: str, entry: str) -> Token:
    """Read one entry. `which` says in a refusal which one it is.

    Raises: `Misuse`.
    """
    text, *options = entry.split()
    if _PRINTABLE.fullmatch(text) is None:
        raise _misuse(which, "holds something else than printable ASCII characters without commas")
    found = _NAMED.fullmatch(text) if not text.startswith(HASHED) else None
    if found is None and _ENTRY_PART.fullmatch(text[:LENGTH_MAX]):
        raise _misuse(
            which,
            "is not NAME:SCOPES:SECRET",
            "a name has up to 64 letters, digits and . _ @ -, and scopes are joined by +",
        )
    name, scopes, secret = found.groups() if found is not None else ("", "", text)
    given = _options(which, options)
    return Token(
        _digests(which, text, secret),
        name,
        _scopes(which, scopes) if found is not None else SCOPES,
        Bounds(_names(which, given, "namespace"), _names(which, given, "task")),
        _until(which, given["until"]) if "until" in given else None,
    )


def read_group(which: str, entry: str) -> Group:
    """Read one entry for people who log in: `GROUP:SCOPES`, and what they are bound to.

    Raises: `Misuse`.
    """
    found = _GROUP.fullmatch(entry.strip())
    if found is None:
        raise _misuse(which, "gives a group no scopes", "write GROUP:SCOPES, such as operators:read+operate")
    name, scopes, options = found.groups()
    given = _options(which, options.split(), _BINDING)
    bounds = Bounds(_names(which, given, "namespace"), _names(which, given, "task"))
    return Group(name.strip(), _scopes(which, scopes), bounds)


def _misuse(which: str, what: str, then: str = "") -> Misuse:
    return Misuse(f"{which} {what}", **({"next": then} if then else {}))


def _digests(which: str, text: str, secret: str) -> tuple[bytes, ...]:
    if secret.startswith(HASHED):
        found = secret.removeprefix(HASHED).lower()
        if _HASH.fullmatch(found) is None:
            raise _misuse(which, "has a hash that is not 64 hexadecimal digits", MAKE_ONE)
        return (bytes.fromhex(found),)
    if not LENGTH_MIN <= len(secret) <= LENGTH_MAX:
        raise _misuse(which, f"has {len(secret)} characters; it takes {LENGTH_MIN} to {LENGTH_MAX}", MAKE_ONE)
    # Programs on the same machine may read the server's own variable, and send all of it.
    return tuple(dict.fromkeys((digest_of(secret), digest_of(text))))


def _scopes(which: str, text: str) -> frozenset[Scope]:
    known = sorted(scope.value for scope in SCOPES)
    words = text.lower().split("+")
    for word in words:
        if word not in known:
            near = get_close_matches(word, known, n=1, cutoff=0.6)
            raise _misuse(
                which,
                "names a scope that does not exist" + (f"; did you mean {near[0]}?" if near else ""),
                f"scopes are {', '.join(known)}, joined by +",
            )
    return frozenset(Scope(word) for word in words)


def _options(
    which: str, options: Iterable[str], known: Sequence[str] = (*_BINDING, "until")
) -> Mapping[str, str]:
    given: dict[str, str] = {}
    for option in options:
        name, _, value = option.partition("=")
        if name.lower() not in known or not value:
            raise _misuse(which, f"has spaces; behind them it takes {'=, '.join(known)}=, each with a value")
        if name.lower() in given:
            raise _misuse(which, f"says {name.lower()} twice: join several values by +")
        given[name.lower()] = value
    return given


def _names(which: str, given: Mapping[str, str], option: str) -> tuple[str, ...]:
    names = tuple(given[option].split("+")) if option in given else ()
    for name in names:
        try:
            ids.check_name(name.replace("*", "x") if option == "task" else name, option)
        except InvalidInput as error:
            raise _misuse(which, f"is bound to {option}={ids.clip(name)!r}, but {error.message}") from error
    return names


def _until(which: str, text: str) -> int:
    """Read an instant; a day is over at its end, in UTC."""
    try:
        at = datetime.fromisoformat(text)
    except ValueError as error:
        raise _misuse(which, "ends at no instant such as 2027-01-31 or 2027-01-31T12:00Z") from error
    if len(text) <= len("2027-01-31"):
        at = at.replace(hour=23, minute=59, second=59, microsecond=999_000)
    return round((at if at.tzinfo is not None else at.replace(tzinfo=UTC)).timestamp() * 1_000) + 1
