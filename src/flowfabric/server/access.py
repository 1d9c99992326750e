"""Authentication and authorization of requests.

A token may have a name and scopes: `alice:read+operate:<secret>`. Whoever sends it can do what those scopes allow, and
what is stored about who did something says `alice`, whatever the request says.
"""

from __future__ import annotations

import asyncio
import hmac
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from time import monotonic, time
from typing import Any, Final

import msgspec

from flowfabric.contract.errors import Forbidden, Misuse, Unauthorized
from flowfabric.contract.execution import ExecutionCreateMany
from flowfabric.contract.manifest import Operation, Scope
from flowfabric.contract.schedule import ScheduleSet
from flowfabric.contract.secret_files import stamp_of
from flowfabric.contract.signal import SignalDecide, SignalSend
from flowfabric.contract.worker import WorkerMarkDead
from flowfabric.hosts import is_ours
from flowfabric.server.requests import Headers
from flowfabric.server.sessions import Sessions
from flowfabric.server.setting_values import read_token_file
from flowfabric.server.tokens import LENGTH_MAX, SCOPES, Bounds, Token, digest_of, read_token
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.server")
NAMESPACE: Final = b"flowfabric-namespace"
"""A header that chooses among the namespaces of a token."""
LOOK_AGAIN_S: Final = 1.0
"""How old what is known of the token file may be."""
FREE: Final = 5
"""Failures that cost nothing: people mistype, and programs start before their token has arrived."""
FORGOTTEN_AFTER_S: Final = 300.0
DELAY_MAX_S: Final = 5.0
ADDRESSES_MAX: Final = 10_000
WAITING_MAX: Final = 256
"""Answers that are held back at once: each holds a connection."""


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """The rights of a token or session."""

    name: str
    """Empty without tokens, or for one without a name."""
    allows: tuple[Scope, ...]
    namespaces: tuple[str, ...]
    """Empty: all of them."""
    tasks: tuple[str, ...]
    """Empty: all of them. `*` stands for any text."""
    session_expires_at_ms: int | None
    """For people who have logged in."""


class Caller(msgspec.Struct, frozen=True):
    """The sender of a request."""

    name: str = ""
    """Empty: whoever has a token without a name, or there are no tokens."""
    scopes: frozenset[Scope] = SCOPES
    bounds: Bounds = Bounds()
    expires_at_ms: int | None = None
    """The end of their session; tokens have none."""

    def check(self, scope: Scope, lesser: Scope | None = None) -> None:
        """Refuse what this token does not allow; a signal brings a credential of its own.

        `lesser` is enough as well: `named` then makes less of the command.
        """
        if scope is not Scope.SIGNAL and scope not in self.scopes and lesser not in self.scopes:
            allowed = ", ".join(sorted(self.scopes))
            raise Forbidden(f"this token allows {allowed}, and this takes {scope.value}", scope=scope.value)

    def choosing(self, namespace: str) -> Caller:
        """Return the caller with the namespace that is meant where a request names none."""
        if not self.bounds.has_namespace(namespace):
            raise Forbidden(f"this token is for {', '.join(self.bounds.namespaces)}")
        if not self.bounds.namespaces:
            return self
        return msgspec.structs.replace(self, bounds=msgspec.structs.replace(self.bounds, chosen=namespace))

    def describe(self) -> Access:
        """Return what a page or program may know of its own token."""
        bounds = self.bounds
        return Access(
            name=self.name,
            allows=tuple(sorted(self.scopes)),
            namespaces=bounds.namespaces,
            tasks=bounds.tasks,
            session_expires_at_ms=self.expires_at_ms,
        )

    def with_actor(self, operation: Operation, command: Any) -> Any:
        """Put into a command who acts, and what this token allows of it."""
        if isinstance(command, SignalDecide | SignalSend):
            return msgspec.structs.replace(
                command, actor=self.name or command.actor, is_known=bool(self.name)
            )
        if isinstance(command, ScheduleSet):
            may_change = command.may_change and Scope.OPERATE in self.scopes
            return msgspec.structs.replace(command, actor=self.name or command.actor, may_change=may_change)
        if isinstance(command, WorkerMarkDead) and Scope.OPERATE not in self.scopes:
            return msgspec.structs.replace(command, ends_leases=False)
        if not self.name:
            return command
        if isinstance(command, ExecutionCreateMany):
            items = tuple(msgspec.structs.replace(item, creator=self.name) for item in command.executions)
            return msgspec.structs.replace(command, executions=items)
        fields = command.__struct_fields__
        field = "actor" if "actor" in fields else "creator"
        if field not in fields or (field == "creator" and operation.scope is not Scope.SUBMIT):
            return command
        return msgspec.structs.replace(command, **{field: self.name})


ANYBODY: Final = Caller()


class Tokens:
    """The tokens that count now: those of a file are read again when it changes, and on demand."""

    def __init__(
        self, entries: Sequence[str], file: Path | None, clock: Callable[[], float] = monotonic
    ) -> None:
        self._file: Final = file and file.absolute()
        self._clock: Final = clock
        self._looked_at = clock()
        self._seen: tuple[int, ...] | None = None
        self._known = _by_digest(entries)
        # The entries can be old: a server reads its settings before it waits for its store.
        self.reload()

    def __bool__(self) -> bool:
        return bool(self._known)

    def find(self, secret: str) -> Token | None:
        """Return the token that a text is for, if it is live."""
        if self._file is not None and self._clock() - self._looked_at >= LOOK_AGAIN_S:
            self._looked_at = self._clock()
            if stamp_of(self._file) != self._seen:
                self.reload()
        digest = digest_of(secret)
        # That a digest is found or not tells nothing of a secret: nobody can choose what it begins with.
        token = self._known.get(digest)
        if token is None or not token.is_live(time() * 1_000):
            return None
        return token if any(hmac.compare_digest(digest, each) for each in token.digests) else None

    def reload(self) -> None:
        """Read the file again. If it cannot be used, the former tokens stay, and the log says why."""
        if self._file is None:
            return
        self._seen = stamp_of(self._file)
        try:
            self._known = _by_digest(read_token_file("FF_API_TOKEN_FILE", self._file))
        except Misuse as error:
            _LOG.error(
                "tokens_not_read", reason=error.message, next=error.details.get("next", "correct the file")
            )
        else:
            _LOG.info("tokens_read", tokens=len({id(token) for token in self._known.values()}))


def _by_digest(entries: Sequence[str]) -> Mapping[bytes, Token]:
    tokens = [read_token(f"token {number}", entry) for number, entry in enumerate(entries, start=1)]
    return {digest: token for token in reversed(tokens) for digest in token.digests}


class Guard:
    """Decides who is let in.

    With tokens or single sign-on: whoever sends a token that is live, or has logged in. Without: whoever can connect,
    but not a web page of elsewhere in this machine's browser, be it by a name of its own that leads here.
    """

    def __init__(
        self, tokens: Tokens, origins: Sequence[str] = (), host: str = "", sessions: Sessions | None = None
    ) -> None:
        self.tokens: Final = tokens
        self._sessions: Final = sessions
        self._where: Final = {"login": "sso/login"} if sessions is not None else {}
        """Where people log in, for pages."""
        self._origins = frozenset(origin.encode() for origin in origins)
        self._host = host.lower()

    @property
    def is_on(self) -> bool:
        """Say whether any token is needed at all."""
        return bool(self.tokens) or self._sessions is not None

    def check(self, headers: Headers, method: str) -> Caller:
        """Return who sends a request, or refuse it."""
        caller = self._find(headers, method)
        chosen = headers.get(NAMESPACE)
        return caller.choosing(chosen.decode("latin-1")) if chosen else caller

    def is_unchanged(self, caller: Caller, headers: Headers) -> bool:
        """Say whether the token or session of a long read still has the rights that it began with."""
        try:
            return self.check(headers, "GET") == caller
        except (Unauthorized, Forbidden):
            return False

    def _find(self, headers: Headers, method: str) -> Caller:
        if not self.is_on:
            self._check_page(headers.get(b"host"), headers.get(b"origin"))
            return ANYBODY
        value = headers.get(b"authorization")
        found = self._sessions.find(headers, method) if self._sessions is not None and not value else None
        if found is not None:
            session, group = found
            return Caller(session.name, group.scopes, group.bounds, session.expires_at_ms)
        scheme, _, secret = value.partition(b" ")
        if scheme.lower() != b"bearer" or not secret or len(secret) > LENGTH_MAX:
            raise Unauthorized(**self._where)
        token = self.tokens.find(secret.strip().decode("latin-1"))
        if token is None:
            raise Unauthorized(**self._where)
        return Caller(token.name, token.scopes, token.bounds)

    def _check_page(self, host: bytes, origin: bytes) -> None:
        if host and not is_ours(host.lower(), self._host):
            raise Unauthorized(
                "this server has no token and is called by a name that anybody may have pointed here: "
                "call it as 127.0.0.1 or localhost, or set FF_API_TOKEN"
            )
        if origin and not self._origins.intersection((origin, b"*")) and origin.partition(b"://")[2] != host:
            raise Unauthorized(
                "this server has no token and takes no calls from pages of other origins: "
                "name the origin in FF_CORS_ORIGINS, or set FF_API_TOKEN"
            )


class FailedLogins:
    """Answers an address later each time that its token is wrong.

    Right tokens are never held up, also from the same address: behind a proxy all clients have one.
    """

    def __init__(
        self,
        clock: Callable[[], float] = monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._clock: Final = clock
        self._sleep: Final = sleep
        self._found: OrderedDict[str, tuple[int, float]] = OrderedDict()
        self._waiting = 0

    async def hold_back(self, address: str) -> None:
        """Note a failure, and return when it may be answered."""
        count, since = self._found.pop(address, (0, 0.0))
        if self._clock() - since > FORGOTTEN_AFTER_S:
            count = 0
        self._found[address] = count + 1, self._clock()
        if len(self._found) > ADDRESSES_MAX:
            self._found.popitem(last=False)
        if count < FREE or self._waiting >= WAITING_MAX:
            return
        self._waiting += 1
        try:
            await self._sleep(min(DELAY_MAX_S, 0.1 * 2 ** min(count - FREE, 10)))
        finally:
            self._waiting -= 1
