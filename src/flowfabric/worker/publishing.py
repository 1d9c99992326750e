"""The store keeps one set of options for each task. They follow the task's latest live worker.

A worker publishes at its start. Later it compares a few of its tasks at a time, because their publisher may be gone, as
after a rollback, or the store may have lost them. No other registration carries options: that of a draining worker
would take back a deploy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import cycle, islice
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.backends.registered import all_workers
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import FlowFabricError, TaskNotFound
from flowfabric.contract.ids import Kind
from flowfabric.contract.versions import VersionList, version_of
from flowfabric.contract.worker import TaskInfo, TaskRead, WorkerRegister, task_info
from flowfabric.rules.worker import tasks_led_by
from flowfabric.telemetry import log
from flowfabric.worker import scheduled
from flowfabric.worker.describing import SCHEDULE_KEYWORD
from flowfabric.worker.task import AnyTask

_LOG: Final = log.get_logger("flowfabric.worker")

COMPARED_AT_ONCE: Final = 16
COMPARED_EVERY_S: Final = 20.0


class Publisher:
    """The options and schedules of one worker's tasks."""

    def __init__(
        self, stores: Stores, app: str, tasks: Sequence[AnyTask], registration: WorkerRegister
    ) -> None:
        self._stores: Final = stores
        self._app: Final = app
        self._tasks: Final = tasks
        self._registration: Final = registration
        self._own: Final = {each.kind: task_info(each) for each in registration.published}
        self._turns: Final = cycle(self._own)
        self._unsure: set[Kind] = {*self._own}
        """Tasks to publish once more. Their limits take a second commit, which may be lost or overtaken."""

    async def keep_published(self, register: Callable[[WorkerRegister], Awaitable[object]]) -> None:
        """Compare and publish, for ever."""
        while True:
            await asyncio.sleep(COMPARED_EVERY_S)
            try:
                await self._publish_again(register)
            except FlowFabricError as error:  # heartbeats report an outage, and the next round goes on
                _LOG.debug("options_not_compared", error=error.message)

    async def _publish_again(self, register: Callable[[WorkerRegister], Awaitable[object]]) -> None:
        some = islice(self._turns, min(COMPARED_AT_ONCE, len(self._own)))
        if not (self._unsure or await self._find_changed(some)):
            return
        if (led := await self._find_led()) is None:
            return
        changed = await self._find_changed(sorted(led))
        kinds = self._unsure = (self._unsure & led) | {*changed}
        # Schedules come first: afterwards the stored task no longer shows that they differ.
        retimed = {
            kind for kind, each in changed.items() if _schedule_of(each) != _schedule_of(self._own[kind])
        }
        if tasks := [task for task in self._tasks if retimed & {task.name, *task.formerly}]:
            await scheduled.publish(self._stores, self._registration.namespace, self._app, tasks)
        if kinds:
            defaults = tuple(each for each in self._registration.defaults if each.kind in kinds)
            described = tuple(each for each in self._registration.tasks if each.kind in kinds)
            await register(replace(self._registration, defaults=defaults, tasks=described))
        self._unsure = {*changed}
        if changed:
            _LOG.info("options_published_again", tasks=[*changed])

    async def _find_changed(self, kinds: Iterable[Kind]) -> dict[Kind, TaskInfo | None]:
        """Return the stored tasks that differ from the worker's own; None for a missing one."""
        found: dict[Kind, TaskInfo | None] = {}
        for kind in kinds:
            try:
                stored = await self._stores.worker.read_task(
                    TaskRead(namespace=self._registration.namespace, kind=kind)
                )
            except TaskNotFound:
                stored = None
            if stored != self._own[kind]:
                found[kind] = stored
        return found

    async def _find_led(self) -> set[Kind] | None:
        """Return the tasks whose latest worker this is. None: the registry has lost its heartbeats just now."""
        namespace, instance = self._registration.namespace, self._registration.worker_instance
        workers = [each for each in await all_workers(self._stores.worker.list, namespace) if each.alive]
        if all(each.worker_instance != instance for each in workers):
            return None
        alike = [each for each in workers if each.version == version_of(instance)]
        led = tasks_led_by(instance, alike, ())
        if led and len(alike) < len(workers):  # only now, because a list of versions reads runs too
            page = await self._stores.worker.list_versions(VersionList(namespace=namespace, limit=1))
            led = tasks_led_by(instance, workers, [each.version for each in page.versions if each.retired])
        return led & {*self._own}


def _schedule_of(task: TaskInfo | None) -> object:
    try:
        return msgspec.json.decode(task.input_schema if task else "", type=dict[str, object]).get(
            SCHEDULE_KEYWORD
        )
    except msgspec.MsgspecError:  # it has no schema
        return None
