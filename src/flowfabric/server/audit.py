"""Writing the audit log: what people and programs change through this server, and who was not let in.

Each entry is a line of the server's log as well, which has it also when the store does not. An answer to a change comes
after its entry is stored. What must stay true: neither payloads nor secrets are in it, and a flood of refused requests
costs neither the store nor the log more than a bounded part.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from time import monotonic, time_ns
from typing import Any, Final
from weakref import WeakSet

import msgspec

from flowfabric.contract import ids
from flowfabric.contract.audit import LOGIN, AuditEntry
from flowfabric.contract.errors import FlowFabricError, Forbidden, OutcomeUnknown
from flowfabric.contract.field_types import fields_of
from flowfabric.contract.manifest import Kind, Operation, Scope
from flowfabric.contract.payloads import Payload
from flowfabric.server.access import Caller
from flowfabric.server.requests import ClientGone, Headers, Scope as Request
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.audit")
DAY_MS: Final = 86_400_000
TOGETHER_MAX: Final = 256
REFUSED_A_MINUTE: Final = 600
"""Entries about requests that were not let in; there may be many more of those than anybody wants to read."""
FIELDS_MAX: Final = 16
TEXT_MAX: Final = 200
USE_LINK: Final = "suspension.use_link"
"""Other signals without an API token come from services, and the histories of runs have them."""
_SECRET: Final = frozenset({"waitpoint_token", "code"})
_OURS: Final = frozenset({"is_known", "may_change"})
"""Fields that the server sets."""
_CREATING: Final = frozenset({"execution", "flow", "edge"})
"""Submissions need no entry: their own history names their creator."""

Write = Callable[[Sequence[AuditEntry], int], Awaitable[None]]


def is_audited(operation: Operation) -> bool:
    """Say whether an operation changes something that exists, or lets others do so."""
    if operation.scope is Scope.SIGNAL:
        return operation.name == USE_LINK
    if operation.scope in (Scope.WORK, Scope.AUDIT):
        return False
    if operation.scope is Scope.SUBMIT:
        return operation.concept not in _CREATING
    return operation.kind is Kind.MUTATION or operation.scope is Scope.LINK


class Audit:
    """The audit log as one server writes it."""

    def __init__(self, write: Write, days: int) -> None:
        self._write: Final = write
        self._keep_ms: Final = days * DAY_MS
        self._pending: list[tuple[AuditEntry, asyncio.Future[None]]] = []
        self._writing: asyncio.Task[None] | None = None
        self._noted: Final[WeakSet[FlowFabricError]] = WeakSet()
        """Refusals that have an entry already."""
        self._minute = 0.0
        self._refused = 0

    async def carry_out(
        self, sender: Caller, operation: Operation, command: Any, request: Request, call: Awaitable[Any]
    ) -> Any:
        """Await a call and note what came of it."""
        if not self._keep_ms or not is_audited(operation):
            return await call
        try:
            reply = await call
        except FlowFabricError as error:
            self._noted.add(error)
            await self._note(sender, operation.name, command, request, error.code)
            raise
        except ClientGone:
            await self._note(sender, operation.name, command, request, OutcomeUnknown.code)
            raise
        await self._note(sender, operation.name, command, request)
        return reply

    async def _note(
        self, sender: Caller, operation: str, command: Any, request: Request, outcome: str = "ok"
    ) -> None:
        about = _about(command)
        if about.get("actor") == sender.name:
            del about["actor"]
        await self._put(_entry(request, actor=sender.name, operation=operation, about=about, outcome=outcome))

    def forbidden(
        self,
        request: Request,
        error: Forbidden,
        operation: Operation,
        sender: Caller,
        command: msgspec.Struct | None = None,
    ) -> None:
        """Note what somebody may not do. Reads are left out: pages ask for all that they might show."""
        if operation.scope is not Scope.READ and error not in self._noted:
            about = _about(command) if command is not None else None
            self.note_refusal(request, error, operation.name, sender.name, about)

    def note_refusal(
        self,
        request: Request,
        error: FlowFabricError,
        operation: str = LOGIN,
        name: str = "",
        about: dict[str, str] | None = None,
    ) -> None:
        """Note a request that was not let in; nobody waits for that."""
        if monotonic() - self._minute >= 60:
            self._minute, self._refused = monotonic(), 0
        self._refused += 1
        if self._refused <= REFUSED_A_MINUTE:
            about = about or {"path": request["path"][:TEXT_MAX], "method": request["method"]}
            self._put(_entry(request, actor=name, operation=operation, about=about, outcome=error.code))

    async def logged_in(self, request: Request, name: str, error: FlowFabricError | None) -> None:
        """Note what came of a login at the dashboard."""
        if error is not None:
            self.note_refusal(request, error, name=name)
        else:
            await self._put(_entry(request, actor=name, operation=LOGIN))

    def _put(self, entry: AuditEntry) -> asyncio.Future[None]:
        """Log an entry, and have it stored with all others that come meanwhile, if any are kept."""
        _log_entry(entry)
        stored: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if not self._keep_ms:
            stored.set_result(None)
            return stored
        self._pending.append((entry, stored))
        if self._writing is None:
            self._writing = asyncio.get_running_loop().create_task(self._store(), name="flowfabric-audit")
        return stored

    async def _store(self) -> None:
        try:
            while self._pending:
                together, self._pending = self._pending[:TOGETHER_MAX], self._pending[TOGETHER_MAX:]
                try:
                    await self._write([entry for entry, _ in together], self._keep_ms)
                except FlowFabricError as error:  # the log has them, and what was done is done
                    _LOG.error("audit_not_stored", entries=len(together), reason=error.message)
                for _, stored in together:
                    if not stored.done():
                        stored.set_result(None)
        finally:
            self._writing = None

    async def close(self) -> None:
        """Wait until everything is stored."""
        if self._writing is not None:
            await asyncio.wait((self._writing,))


def _log_entry(entry: AuditEntry) -> None:
    fields = msgspec.structs.asdict(entry)
    del fields["at_ms"]
    _LOG.info("audit", **{name: value for name, value in fields.items() if value})


def _entry(request: Request, **fields: Any) -> AuditEntry:
    headers = Headers(request)
    client = request.get("client")
    return AuditEntry(
        at_ms=time_ns() // 1_000_000,
        address=str(client[0]) if client else "",
        forwarded_for=headers.get(b"x-forwarded-for").decode("latin-1")[:TEXT_MAX],
        request_id=request.get("request_id", b"").decode("ascii"),
        **fields,
    )


def _about(command: msgspec.Struct) -> dict[str, str]:
    """Return what a command says, but for payloads and secrets, and what it leaves as it is."""
    found: dict[str, str] = {}
    for field in fields_of(type(command)):
        value: Any = getattr(command, field.name)
        if field.name in _SECRET:
            value = "<hidden>"
        elif (
            field.name in _OURS
            or isinstance(value, Payload)
            or value in (None, "", (), {})
            or value == field.default
        ):
            continue
        if len(found) < FIELDS_MAX:
            text = value if isinstance(value, str) else msgspec.json.encode(value, enc_hook=str).decode()
            found[field.name] = ids.clip(text, TEXT_MAX)
    return found
