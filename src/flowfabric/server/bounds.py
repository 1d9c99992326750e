"""The reach of a token that is bound to namespaces or tasks: nothing else exists for it.

Each command names a namespace, a task or an execution. Where a list names none, and the token is for a single one, that
is put in. What must stay true: of what lies outside, an answer does not even say that it exists.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from flowfabric.backends.recent import Recent
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import ExecutionNotFound, FlowNotFound, Forbidden, ScheduleNotFound
from flowfabric.contract.execution import ExecutionCreateMany
from flowfabric.contract.execution_lists import ExecutionCount, ExecutionList
from flowfabric.contract.execution_reads import ExecutionReadInfo
from flowfabric.contract.flow import FlowDescribe, FlowFindId
from flowfabric.contract.ids import DEFAULT_NAMESPACE, ExecutionId, Lane, Namespace
from flowfabric.contract.lane import LaneList, LanePage
from flowfabric.contract.lease import NO_KIND
from flowfabric.contract.manifest import Operation, Scope
from flowfabric.contract.payloads import HeldCommand
from flowfabric.contract.relations import CALL, FLOW_LANE, JOIN
from flowfabric.contract.schedule import ScheduleDescribe, SchedulePublish, ScheduleSet
from flowfabric.contract.worker import WorkerInfo, WorkerList, WorkerRegister
from flowfabric.server.tokens import Bounds

REMEMBERED_MAX: Final = 10_000
_MAKE: Final = frozenset(("execution.create", "flow.create"))
"""They may name the id of what they make."""
_LISTS: Final = {
    "execution.list": "executions",
    "execution.count": "counts",
    "suspension.list": "suspensions",
    "schedule.list": "schedules",
    "worker.list": "workers",
}
"""The fields of replies from which the entries of other tasks are left out."""


class Fence:
    """Keeps the commands of bound tokens within their bounds."""

    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._count = Recent(stores.execution.count)
        self._held: set[tuple[Bounds, ExecutionId]] = set()
        """Runs that were within bounds. Retention frees an id for others, so this counts only with a lease."""

    async def keep(self, bounds: Bounds, operation: Operation, command: Any) -> Any:
        """Return the command as this token may give it.

        Raises: `Forbidden`; `ExecutionNotFound` or `FlowNotFound` for what is gone or belongs to others.
        """
        if operation.scope is Scope.SIGNAL:
            return command
        if isinstance(command, ExecutionCreateMany):
            items = tuple([_within(bounds, operation, item) for item in command.executions])
            return msgspec.structs.replace(command, executions=items)
        fields = command.__struct_fields__
        command = _within(bounds, operation, command)
        if operation.name in _MAKE:
            return command
        if bounds.tasks and isinstance(command, ScheduleSet):
            await self._check_replaced(bounds, command)
        if bounds.tasks and isinstance(command, SchedulePublish):
            command.check()
            for each in command.schedules:
                await self._check_replaced(bounds, each.as_set(command.namespace, command.publisher))
        ids = _ids_in(command)
        if not ids and "namespace" not in fields:
            raise Forbidden(f"{operation.name} concerns all namespaces, and this token is bound")
        is_held = isinstance(command, HeldCommand)
        for execution_id in ids:
            if is_held and (bounds, execution_id) in self._held:
                continue
            if not await self._reaches(bounds, execution_id):
                is_flow = execution_id == getattr(command, "flow_id", None)
                raise FlowNotFound(flow_id=execution_id) if is_flow else ExecutionNotFound
            if is_held:
                if len(self._held) >= REMEMBERED_MAX:
                    self._held.clear()
                self._held.add((bounds, execution_id))
        return command

    def trim(self, bounds: Bounds, operation: Operation, reply: Any) -> Any:
        """Return a reply without what is of other tasks. A page may be short and still have a cursor."""
        field = _LISTS.get(operation.name)
        if field is None or not bounds.tasks:
            return reply
        entries: list[Any] = []
        for entry in getattr(reply, field):
            if isinstance(entry, WorkerInfo):
                kinds = tuple(filter(bounds.has_task, entry.kinds))
                if kinds or not entry.kinds:
                    entries.append(msgspec.structs.replace(entry, kinds=kinds))
            elif bounds.has_task(entry.kind):
                entries.append(entry)
        return msgspec.structs.replace(reply, **{field: tuple(entries)})

    async def lanes(self, bounds: Bounds, command: LaneList) -> LanePage:
        """List the lanes, which all tenants share, that have work within the bounds, or workers for it."""
        command.check()
        kinds: dict[Lane, set[str]] = {}
        for namespace in map(Namespace, bounds.namespaces) if bounds.namespaces else (None,):
            counted = await self._count(ExecutionCount(namespace=namespace))
            latest = await self._stores.execution.list(ExecutionList(namespace=namespace))
            for run in (*counted.counts, *latest.executions):
                if bounds.has_task(run.kind):
                    kinds.setdefault(run.lane, set()).add(run.kind)
            workers = await self._stores.worker.list(
                WorkerList(namespace=namespace or DEFAULT_NAMESPACE, without_leases=True)
            )
            for worker in workers.workers:
                if not worker.kinds or any(map(bounds.has_task, worker.kinds)):
                    for lane in worker.lanes:
                        kinds.setdefault(lane, set())
        page = await self._stores.lane.list(command)
        lanes = [
            msgspec.structs.replace(info, routes=len(kinds[info.lane]))
            for info in page.lanes
            if info.lane in kinds
        ]
        return LanePage(lanes=tuple(lanes), next_cursor=page.next_cursor)

    async def _check_replaced(self, bounds: Bounds, command: ScheduleSet) -> None:
        """Refuse to replace the schedule of another task."""
        with suppress(ScheduleNotFound):
            read = ScheduleDescribe(name=command.name, namespace=command.namespace)
            if not bounds.has_task((await self._stores.schedule.describe(read)).kind):
                raise _outside(bounds.tasks, "task")

    async def _reaches(self, bounds: Bounds, execution_id: ExecutionId) -> bool:
        try:
            namespace, kind = await self._place(execution_id)
        except FlowNotFound:
            return False
        return bounds.has_namespace(namespace) and bounds.has_task(kind)

    async def _place(self, execution_id: ExecutionId) -> tuple[str, str]:
        """Return the namespace and task of an execution."""
        try:
            info = await self._stores.execution.read_info(ExecutionReadInfo(execution_id=execution_id))
        except ExecutionNotFound:
            flow = await self._stores.flow.describe(FlowDescribe(flow_id=execution_id))
            return flow.namespace, flow.flow_kind
        if info.lane == FLOW_LANE and info.kind in (CALL, JOIN) and info.flow_id is not None:
            # The engine's own runs, such as that of a map, count as their caller or workflow.
            return info.namespace, (await self._place(ExecutionId(info.flow_id)))[1]
        return info.namespace, info.kind


def namespace_of(bounds: Bounds) -> str:
    """Return the namespace that stands for the default one, if there is such."""
    with suppress(Forbidden):
        if not bounds.has_namespace(DEFAULT_NAMESPACE):
            return bounds.chosen or _only(bounds.namespaces, "namespace")
    return DEFAULT_NAMESPACE


def _ids_in(command: Any) -> list[ExecutionId]:
    """Return the runs that a command names. The rules keep any further ones inside of its workflow."""
    return [found for name in ("flow_id", "execution_id") if (found := getattr(command, name, None))]


def _within(bounds: Bounds, operation: Operation, command: Any) -> Any:
    """Check the namespace and task that a command names, or put in the only ones that it can mean."""
    fields = command.__struct_fields__
    changes: dict[str, str] = {}
    if bounds.namespaces and "namespace" in fields:
        named = command.namespace
        if named is None or (named == DEFAULT_NAMESPACE and not bounds.has_namespace(named)):
            changes["namespace"] = bounds.chosen or _only(bounds.namespaces, "namespace")
        elif not bounds.has_namespace(named):
            raise _outside(bounds.namespaces, "namespace")
    is_trimmed = operation.name in _LISTS
    if bounds.tasks and not isinstance(command, FlowFindId):
        if "kind" in fields:
            if command.kind is None and is_trimmed:
                pass
            elif command.kind is None:
                changes["kind"] = _only(bounds.tasks, "task")
            elif not bounds.has_task(command.kind):
                raise _outside(bounds.tasks, "task")
        elif "kinds" in fields:
            published = (*command.defaults, *command.tasks) if isinstance(command, WorkerRegister) else ()
            kinds = {*command.kinds, *(each.kind for each in published)} - {NO_KIND}
            if not command.kinds or not all(map(bounds.has_task, kinds)):
                raise _outside(bounds.tasks, "task")
        elif "members" in fields:
            if not all(each.is_flow or bounds.has_task(each.kind) for each in command.members):
                raise _outside(bounds.tasks, "task")
        elif not is_trimmed and operation.scope is not Scope.WORK and not _ids_in(command):
            raise Forbidden(f"{operation.name} concerns all tasks, and this token is bound to some")
    return msgspec.structs.replace(command, **changes) if changes else command


def _only(names: Sequence[str], what: str) -> str:
    if len(names) == 1 and "*" not in names[0]:
        return names[0]
    raise Forbidden(f"name a {what}: this token is for {', '.join(names)}")


def _outside(names: Sequence[str], what: str) -> Forbidden:
    return Forbidden(f"this token is for the {what}{'s' if len(names) > 1 else ''} {', '.join(names)}")
