"""Which server or store a command talks to: what its options say, else what every client uses."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, urlsplit

from flowfabric.contract.errors import Misuse


@dataclass(frozen=True, kw_only=True)
class Target:
    """The URL to connect to, and its token."""

    url: str
    token: str | None

    @property
    def is_server(self) -> bool:
        """Say whether it is a server rather than a store."""
        return self.url.partition(":")[0].lower() in ("http", "https")


def choose(*, server: str | None, store: str | None, token: str | None) -> Target:
    """Choose what to connect to.

    Raises: `Misuse` when both a server and a store are named, a token goes with a store, or nothing is named and the
    default is another project's.
    """
    from flowfabric.backends.urls import public_url
    from flowfabric.client.running_dev import choose_url

    if server and store:
        raise Misuse(
            "give --server or --store, not both", next="a server has a store of its own: name the server"
        )
    if store and token:
        raise Misuse(
            "a store that is opened directly takes no token", next="leave --token out, or use --server"
        )
    if server and server.partition(":")[0].lower() not in ("http", "https"):
        shown = public_url(server)
        step = f"write --store {shown}" if "://" in server else f"write --server http://{shown}"
        raise Misuse(f"{shown!r} is not a server's URL", next=step)
    if store and store.partition(":")[0].lower() in ("http", "https"):
        shown = public_url(store)
        raise Misuse(f"{shown!r} is a server's URL, not a store's", next=f"write --server {shown}")
    return Target(url=server or store or choose_url(), token=None if store else token)


def choose_store(store: str | None) -> str:
    """Choose the store that maintenance works on: a server's URL does not name one.

    Raises: `Misuse` when no store is named and no `dev` runs here, or FLOWFABRIC_URL names another host.
    """
    from flowfabric.client.running_dev import URL_VARIABLE, find_running_dev
    from flowfabric.hosts import is_loopback

    if store:
        return store
    url = os.environ.get(URL_VARIABLE, "")
    if url and not Target(url=url, token=None).is_server:
        return url
    dev = find_running_dev(Path.cwd())
    if dev is not None and (not url or is_loopback(urlsplit(url).hostname or "")):
        return dev.store
    raise Misuse(
        "this works on the store itself, and none is named",
        next="give --store, for example --store sqlite:///.flowfabric/dev.db, --store valkey://127.0.0.1:6379/0 or "
        "--store postgresql://127.0.0.1:5432/flowfabric",
    )


def existing_store(url: str) -> str:
    """Refuse the URL of a store file that does not exist, for commands that would otherwise make an empty one.

    Raises: `Misuse` naming the file.
    """
    path = file_of(url)
    if path is not None and not path.exists():
        raise Misuse(
            f"there is no store at {path}",
            next="check the path; `flowfabric dev`, `serve` and `worker` create a store, other commands do not",
        )
    return url


async def require_store(url: str, *, may_be_older: bool = False) -> str:
    """Refuse a store that does not exist, for commands that would otherwise make an empty one in a wrong place.

    Raises: `Misuse` naming the file, server or database; what the store says.
    """
    from flowfabric import backends
    from flowfabric.backends.urls import POSTGRES, VALKEY, kind_of, public_url

    existing_store(url)
    if await backends.has_store(url):
        if not may_be_older:
            await refuse_older(url)
        return url
    steps = {
        POSTGRES: "check the database's name, and ?schema= if the store has another than ff; `flowfabric migrate`, "
        "`serve`, `worker` and `submit` make a store, other commands do not",
        VALKEY: "check host, port and database; `serve`, `worker` and `submit` make a store, other commands do not. If "
        "its server was started on a dump.rdb: with `appendonly yes` it ignores that; use `flowfabric admin restore`",
    }
    raise Misuse(f"there is no store at {public_url(url)}", next=steps[kind_of(url) or POSTGRES])


async def refuse_older(url: str) -> None:
    """Refuse a store of an earlier version: opening it would upgrade it, and that version could not open it again.

    Raises: `Misuse`.
    """
    from flowfabric import backends
    from flowfabric.backends.urls import public_url

    if await backends.is_older(url):
        raise Misuse(
            f"{public_url(url)} was written by an earlier FlowFabric, which could not open it any more after this",
            next="use that version; or upgrade the store: `flowfabric migrate --plan` says what that takes",
        )


def file_of(url: str) -> Path | None:
    """Return the file a store's URL names, if it names one."""
    from flowfabric.backends.urls import file_name

    scheme, _, rest = url.partition("://")
    if scheme.lower() != "sqlite" or not rest.startswith("/"):
        return None
    name = file_name(rest[1:].partition("?")[0])
    return None if name == ":memory:" else Path(name)


def url_of(path: Path) -> str:
    """Return the URL of the store in a file, whatever characters its path has."""
    return f"sqlite:///{quote(bytes(path.absolute()))}"
