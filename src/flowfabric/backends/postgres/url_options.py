"""Options of other clients in a URL, and their meaning here: URLs are often pasted from elsewhere.

An option is the driver's, a setting of the server, or one that this driver does not have. Of the last kind some change
nothing that matters, and are left out; others ask for security that there would not be, and are refused by name. What
must stay true: nobody gets less security than the URL asks for without being told.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
from asyncpg import connect_utils  # pyright: ignore[reportMissingTypeStubs] -- it comes without

from flowfabric.contract.errors import Misuse
from flowfabric.contract.secret_files import anchor

CONNECT_TIMEOUT_S: Final = 10.0
CONNECT_TIMEOUT_MAX_S: Final = 600
WHEN_CONNECTING: Final = ("application_name", "options")
"""Settings that the server, or a proxy before it, wants to know from the start."""

DRIVER: Final = frozenset(
    {"host", "port", "dbname", "database", "user", "password", "passfile", "service"}
    | {"sslmode", "sslcert", "sslkey", "sslpassword", "sslrootcert", "sslcrl", "sslnegotiation"}
    | {"ssl_min_protocol_version", "ssl_max_protocol_version", "target_session_attrs", "krbsrvname", "gsslib"}
)
_LEFT_OUT: Final = frozenset(
    {"keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout"}
    | {"client_encoding", "fallback_application_name", "load_balance_hosts", "gssdelegation"}
    | {"sslcompression", "sslsni", "sslkeylogfile", "min_protocol_version", "max_protocol_version"}
    # Of other clients than libpq: how many connections they open, and how they prepare statements.
    | {"connection_limit", "pool_timeout", "socket_timeout", "statement_cache_size", "prepareThreshold"}
    | {"uselibpqcompat", "supa"}
)
_CHECK_FULLY: Final = "have the server's certificate checked instead: sslmode=verify-full"
_WITH_PASSWORD: Final = "log in with a password or a certificate"  # noqa: S105 -- an advice
_NONE: Final[frozenset[str]] = frozenset()
_REFUSED: Final[Mapping[str, tuple[frozenset[str], str]]] = {
    "gssencmode": (frozenset({"disable", "prefer"}), "encrypt with TLS, sslmode=verify-full"),
    "hostaddr": (_NONE, "write the address as the host"),
    "oauth_client_id": (_NONE, _WITH_PASSWORD),
    "oauth_client_secret": (_NONE, _WITH_PASSWORD),
    "oauth_issuer": (_NONE, _WITH_PASSWORD),
    "oauth_scope": (_NONE, _WITH_PASSWORD),
    "replication": (frozenset({"false", "off", "no", "0"}), "leave it out"),
    "require_auth": (_NONE, _CHECK_FULLY),
    "requirepeer": (_NONE, "leave it out where the folder of the socket can be trusted"),
    "scram_client_key": (_NONE, _WITH_PASSWORD),
    "scram_server_key": (_NONE, _WITH_PASSWORD),
    "sslaccept": (frozenset({"accept_invalid_certs"}), _CHECK_FULLY),
    "sslcertmode": (frozenset({"disable", "allow"}), _CHECK_FULLY),
    "sslcrldir": (_NONE, "name one file with sslcrl"),
}
"""Options whose meaning would be lost: the values with which that is no harm, and what to do instead of others."""
_FILES: Final = ("sslrootcert", "sslcert", "sslkey", "sslcrl")
_SYSTEM: Final = "system"
_SYSTEM_ALONE: Final = frozenset(
    {"sslcert", "sslkey", "sslcrl", "ssl_min_protocol_version", "ssl_max_protocol_version"}
)
_FULL: Final = "verify-full"


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """A URL's options, without the ones that mean nothing here."""

    driver: tuple[tuple[str, str], ...]
    """The options for the driver."""
    settings: tuple[tuple[str, str], ...]
    """Settings of the server."""
    trusts_system: bool
    """Whether the server's certificate must be one for its host that this system trusts."""
    connect_timeout_s: float
    is_pooled: bool
    """Whether another client would be told that the proxy lends connections for one transaction."""


def read(options: Iterable[tuple[str, str]]) -> Options:
    """Sort options out. Of one that is given twice the last counts.

    Raises: Misuse, naming the option.
    """
    driver: dict[str, str] = {}
    settings: dict[str, str] = {}
    others: dict[str, str] = {}
    for name, value in options:
        if name in DRIVER:
            driver[name] = value
        elif name in ("channel_binding", "connect_timeout", "pgbouncer", "ssl") or name in _REFUSED:
            others[name] = value
        elif name not in _LEFT_OUT:
            settings[name] = value
    # As everywhere, an option without a value is one that was not given.
    driver = {name: value for name, value in driver.items() if value}
    for name, (harmless, advice) in _REFUSED.items():
        if others.get(name) and others[name] not in harmless:
            raise Misuse(f"the driver cannot do what the URL's option {name} asks for: {advice}")
    _read_ssl(driver, others)
    if "service" in driver and not hasattr(connect_utils, "PG_SERVICEFILE"):
        raise Misuse(
            "the URL's option service needs asyncpg 0.31 or newer: upgrade it, or write host and database"
        )
    trusts_system = _read_trust(driver, others.get("channel_binding", ""))
    return Options(
        driver=tuple(driver.items()),
        settings=tuple(settings.items()),
        trusts_system=trusts_system,
        connect_timeout_s=_connect_timeout_s(others.get("connect_timeout", "")),
        is_pooled=others.get("pgbouncer") == "true",
    )


def _read_ssl(driver: dict[str, str], others: Mapping[str, str]) -> None:
    """Translate how other clients than libpq ask for encryption."""
    if driver.get("sslmode") == "no-verify":
        driver["sslmode"] = "require"
    match others.get("ssl", ""):
        case "":
            pass
        case "true" | "1":
            driver.setdefault("sslmode", "require")
        case _:
            raise Misuse("the URL's option ssl is true or left out: write sslmode=disable to go without")


def _read_trust(driver: dict[str, str], channel_binding: str) -> bool:
    """Return whether the system's authorities are to be trusted, and no others.

    Binding the login to the connection shows that nobody sits in between. The driver cannot do that; checking the
    certificate fully shows the same.
    """
    if channel_binding == "require":
        if driver.get("sslmode") == "disable":
            raise Misuse("the URL's options channel_binding=require and sslmode=disable exclude each other")
        driver["sslmode"] = _FULL
        driver.setdefault("sslrootcert", _SYSTEM)
    for name in _FILES:
        path = driver.get(name)
        if path is not None and (name, path) != ("sslrootcert", _SYSTEM):
            if not _is_readable(path):
                raise Misuse(f"the URL's option {name} names no file that can be read: {path}")
            driver[name] = anchor(path)
    if driver.get("sslrootcert") != _SYSTEM:
        return False
    if others := sorted(_SYSTEM_ALONE & driver.keys()):
        raise Misuse(
            f"the driver cannot do what the URL's option {others[0]} asks for together with sslrootcert=system: name "
            "the file of the server's authority, sslrootcert=/path/to/ca.pem"
        )
    if driver.get("sslmode", _FULL) != _FULL:
        # Anybody can get a certificate that is trusted, for a host of their own.
        raise Misuse("the URL's option sslrootcert=system needs sslmode=verify-full")
    del driver["sslrootcert"]
    driver["sslmode"] = _FULL
    return True


def _is_readable(path: str) -> bool:
    try:
        with open(path, "rb"):  # noqa: PTH123 -- the same for the driver
            return True
    except (OSError, ValueError):
        return False


def _connect_timeout_s(text: str) -> float:
    try:
        seconds = int(text or 0)
    except ValueError:
        raise Misuse("the URL's option connect_timeout is a number of seconds") from None
    return float(min(seconds, CONNECT_TIMEOUT_MAX_S)) if seconds > 0 else CONNECT_TIMEOUT_S
