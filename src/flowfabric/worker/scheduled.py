"""Tasks that run by the clock: the options of `@app.task(schedule=...)`, published when a worker starts."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from typing import Any, Final

from flowfabric.client.schedules import CatchUpOption, OverlapOption, expression_of, word_of
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import FlowFabricError, Misuse, Refused
from flowfabric.contract.ids import Kind, Namespace
from flowfabric.contract.schedule import CatchUp, Overlap, SchedulePublish, TaskSchedule
from flowfabric.contract.timetable import named_zone
from flowfabric.contract.transient import is_unanswered
from flowfabric.telemetry import log
from flowfabric.worker.task import AnyTask

_LOG: Final = log.get_logger("flowfabric.worker")


def schedule_of(
    task: AnyTask,
    schedule: str | timedelta | None,
    timezone: str | None,
    overlap: OverlapOption | None,
    catch_up: CatchUpOption | None,
) -> TaskSchedule | None:
    """Return when a task runs by itself, from the options of its decorator.

    Raises: `Misuse` for a schedule that cannot work, and for a task with required arguments.
    """
    given: dict[str, Any] = {"timezone": timezone, "overlap": overlap, "catch_up": catch_up}
    given = {name: value for name, value in given.items() if value is not None}
    if schedule is None:
        if given:
            raise Misuse(f"task {task.name}: {' and '.join(f'{name}=' for name in given)} needs schedule=")
        return None
    try:
        payload = task.encode_arguments({})
    except Misuse as error:
        raise Misuse(f"{error.message}, and a schedule gives no arguments: give them defaults") from error
    try:
        made = TaskSchedule(
            kind=Kind(task.name),
            input=payload,
            expression=expression_of(schedule),
            timezone=named_zone(given.get("timezone", "UTC")),
            overlap=word_of(Overlap, "overlap", given.get("overlap", Overlap.SKIP)),
            catch_up=word_of(CatchUp, "catch_up", given.get("catch_up", CatchUp.LATEST)),
        )
        made.as_set(Namespace("default"), "app").check()
    except FlowFabricError as error:
        raise Misuse(f"task {task.name}: {error.message}", **error.details) from error
    return made


async def publish(stores: Stores, namespace: Namespace, publisher: str, tasks: Iterable[AnyTask]) -> None:
    """Tell the store when these tasks run by the clock, and that the others do not.

    A refusal is logged: the worker can work all the same. Raises: errors that are no answer.
    """
    named: dict[Kind, TaskSchedule | None] = {}
    renamed: dict[Kind, Kind] = {}
    for task in tasks:
        if task.schedule is not None:
            renamed |= dict.fromkeys(map(Kind, task.formerly), task.defaults.kind)
        named |= dict.fromkeys(map(Kind, task.formerly)) | {task.defaults.kind: task.schedule}
    command = SchedulePublish(
        namespace=namespace,
        publisher=publisher,
        kinds=tuple(named),
        schedules=tuple(each for each in named.values() if each is not None),
        renamed=renamed,
    )
    try:
        published = await stores.schedule.publish(command)
    except Refused as error:
        if is_unanswered(error):
            raise
        if command.schedules:
            _LOG.error("schedules_not_published", code=error.code, error=error.message)
        return
    for what in ("created", "changed", "removed", "paused"):
        names = getattr(published, what)
        if names:
            _LOG.info(f"schedules_{what}", schedules=list(names))
