"""`flowfabric schedule`: work that runs by the clock: look at it, set it, pause it, run it now."""

from __future__ import annotations

import time
from collections.abc import Awaitable
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any, Final

from flowfabric.cli import known, output
from flowfabric.cli.command import Session
from flowfabric.cli.fitting import check_fits
from flowfabric.cli.identify import short
from flowfabric.cli.options import NamespaceName, argument, option
from flowfabric.cli.reading import read_payload
from flowfabric.cli.submitting import FairnessKey, Input, Lane, Priority, Tags, Unchecked, Weight, read_pairs
from flowfabric.contract import ids, limits
from flowfabric.contract.errors import Corrupt, ScheduleNotFound
from flowfabric.contract.paging import pages
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.schedule import (
    CatchUp,
    Overlap,
    ScheduleDelete,
    ScheduleDescribe,
    ScheduleInfo,
    ScheduleList,
    SchedulePause,
    ScheduleResume,
    ScheduleRun,
    ScheduleSet,
    ScheduleTrigger,
)
from flowfabric.contract.timetable import named_zone, time_zone
from flowfabric.contract.transient import suppress_refusal

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

Name = Annotated[str, argument("NAME", "The schedule's name.")]
Zone = Annotated[str, option("--timezone -z ZONE", "Such as Europe/Berlin.")]
OverlapWord = Annotated[
    str, option("--overlap WORD", "While the last run goes on: skip, queue, cancel or allow.")
]
CatchUpWord = Annotated[str, option("--catch-up WORD", "After a pause: none, latest or all, up to 100.")]
_FLAGS: Final = {"kind": "--task", "lane": "--queue", "tags": "--tag"} | {
    name: f"--{name.replace('_', '-')}"
    for name in ("timezone", "input", "overlap", "catch_up", "priority", "fairness_key", "weight")
}


async def list_(session: Session, namespace: NamespaceName = "default") -> None:
    """List schedules by name: when each runs next, and how its last run went."""
    found = await _read_all(await session.client(), namespace)
    now_ms = time.time_ns() // 1_000_000
    session.show_table(
        {"schedules": found, "next_cursor": None},
        ("NAME", "TASK", "SCHEDULE", "ZONE", "NEXT", "LAST RUN", "NOTE"),
        (
            (
                info.name,
                info.kind,
                info.expression,
                info.timezone,
                _local(info.next_at_ms[0], info.timezone) if info.next_at_ms else "-",
                _last(info.last_run, now_ms),
                _note(info, now_ms),
            )
            for info in found
        ),
        empty='no schedules: @app.task(schedule="0 6 * * *") or `flowfabric schedule set` makes one',
    )


async def describe(session: Session, name: Name, namespace: NamespaceName = "default") -> None:
    """Show a schedule: its next times, its last run, and the input of its runs."""
    client = await session.client()
    command = ScheduleDescribe(name=name, namespace=ids.Namespace(namespace))
    info = await _call_by_name(client, name, namespace, client.stores.schedule.describe(command))
    if session.as_json:
        output.document(info)
        return
    now_ms = time.time_ns() // 1_000_000
    last = info.last_run
    whole = f"flowfabric schedule describe {name} --json"
    facts = [
        ("schedule", f"{info.expression} {info.timezone}"),
        ("task", info.kind),
        ("next", ", ".join(_local(at_ms, info.timezone) for at_ms in info.next_at_ms)),
        ("last run", f"{last.execution_id} {_last(last, now_ms)}" if last is not None else ""),
        ("note", _note(info, now_ms)),
        ("overlap", info.overlap.value),
        ("catch up", info.catch_up.value),
        ("queue", info.lane or ""),
        ("priority", "" if info.priority is None else str(info.priority)),
        ("turns of", info.fairness_key or ""),
        ("tags", " ".join(f"{key}={value}" for key, value in info.tags.items())),
        ("from", f"the code of {info.publisher}" if info.publisher else "made by hand"),
        ("input", output.excerpt(info.input.data, info.input.content_type, whole)),
    ]
    output.fields([(label, value) for label, value in facts if value])


async def set_(  # noqa: PLR0913, PLR0917 -- options, each given by name on the command line
    session: Session,
    name: Name,
    expression: Annotated[str, argument("SCHEDULE", 'Cron in quotes, such as "0 6 * * *", @daily, or 15m.')],
    task: Annotated[
        str | None, option("--task TASK", "The task to run. Default: the one called NAME.")
    ] = None,
    timezone: Zone = "UTC",
    input_text: Input = "{}",
    overlap: OverlapWord = "skip",
    catch_up: CatchUpWord = "latest",
    lane: Lane = None,
    priority: Priority = None,
    tags: Tags = None,
    fairness_key: FairnessKey = None,
    weight: Weight = None,
    unchecked: Unchecked = False,
    namespace: NamespaceName = "default",
) -> None:
    """Have a task run by the clock: make the schedule of this name, or replace all its options."""
    from flowfabric.client.schedules import word_of

    command = ScheduleSet(
        name=name,
        namespace=ids.Namespace(namespace),
        kind=ids.Kind(task if task is not None else name),
        input=read_payload(input_text, JSON_CONTENT_TYPE, "--input"),
        expression=expression,
        timezone=named_zone(timezone),
        overlap=word_of(Overlap, "--overlap", overlap),
        catch_up=word_of(CatchUp, "--catch-up", catch_up),
        lane=None if lane is None else ids.Lane(lane),
        priority=priority,
        tags=read_pairs(tags or [], "--tag"),
        fairness_key=fairness_key,
        weight=weight,
    )
    command.check()
    client = await session.client(creates=True)
    if not unchecked:
        await check_fits(client, namespace, command.kind, command.input, "--input")
    reset = await _find_reset_options(client, command)
    reply = await client.stores.schedule.set(command)
    if reset:
        output.note(f"these options are back at their defaults: {', '.join(reset)}")
    if session.as_json:
        output.document(reply)
        return
    info = reply.schedule
    following = f"next {_local(info.next_at_ms[0], info.timezone)}" if info.next_at_ms else "it is paused"
    output.line(f"{info.name}: {reply.status}; {following}")
    await known.say_unknown(client, info.namespace, {info.kind})


async def pause(
    session: Session,
    name: Name,
    reason: Annotated[str, option("--reason TEXT", "Shown with the schedule.")] = "",
    namespace: NamespaceName = "default",
) -> None:
    """Start no further runs, also after a deployment. A run that goes on is not touched."""
    client = await session.client()
    command = SchedulePause(name=name, namespace=ids.Namespace(namespace), actor="cli", reason=reason)
    info = await _call_by_name(client, name, namespace, client.stores.schedule.pause(command))
    session.show_line(info, f"{info.name}: paused; `flowfabric schedule resume` lets it run again")


async def resume(
    session: Session,
    name: Name,
    catch_up: Annotated[str | None, option("--catch-up WORD", "This time: none, latest or all.")] = None,
    namespace: NamespaceName = "default",
) -> None:
    """Start runs again, at once for those that are made up for."""
    from flowfabric.client.schedules import word_of

    chosen = None if catch_up is None else word_of(CatchUp, "--catch-up", catch_up)
    client = await session.client()
    command = ScheduleResume(name=name, namespace=ids.Namespace(namespace), catch_up=chosen)
    info = await _call_by_name(client, name, namespace, client.stores.schedule.resume(command))
    following = f"next {_local(info.next_at_ms[0], info.timezone)}" if info.next_at_ms else "runs again"
    session.show_line(info, f"{info.name}: {following}")


async def trigger(
    session: Session,
    name: Name,
    beside: Annotated[
        bool, option("--beside", "Also while the last run goes on, without cancelling it.")
    ] = False,
    namespace: NamespaceName = "default",
) -> None:
    """Start a run now, also of a paused schedule, and print its id."""
    client = await session.client()
    command = ScheduleTrigger(
        name=name, namespace=ids.Namespace(namespace), beside=beside, idempotency_key=ids.mint_uuid()
    )
    reply = await _call_by_name(client, name, namespace, client.stores.schedule.trigger(command))
    if session.as_json:
        output.document(reply)
        return
    output.line(reply.execution_id)
    output.note(f"next: flowfabric tail {short(reply.execution_id)}")


async def delete(session: Session, name: Name, namespace: NamespaceName = "default") -> None:
    """Remove a schedule; its runs stay. One from an app's code comes back with the next start of a worker."""
    client = await session.client()
    reply = await client.stores.schedule.delete(ScheduleDelete(name=name, namespace=ids.Namespace(namespace)))
    if not reply.existed:
        raise await _not_found(client, name, namespace)
    session.show_line(reply, f"{name}: deleted")


# Shared parts -------------------------------------------------------------------------------------------------------


async def _find_reset_options(client: Client, command: ScheduleSet) -> list[str]:
    """Name the options that a schedule has, and loses by this command."""
    plain = ScheduleSet(name=command.name, kind=ids.Kind(command.name), expression="", input=Payload(b"{}"))
    with suppress_refusal(), suppress(Corrupt):  # it is new, or this program may not read it
        former = await client.stores.schedule.describe(
            ScheduleDescribe(name=command.name, namespace=command.namespace)
        )
        return [
            flag
            for name, flag in _FLAGS.items()
            if getattr(former, name) != getattr(command, name) == getattr(plain, name)
        ]
    return []


async def _read_all(client: Client, namespace: str) -> list[ScheduleInfo]:
    query = ScheduleList(namespace=ids.Namespace(namespace), limit=limits.SCHEDULE_PAGE_MAX)
    return [info async for page in pages(client.stores.schedule.list, query) for info in page.schedules]


async def _call_by_name(client: Client, name: str, namespace: str, call: Awaitable[Any]) -> Any:
    """Do something to a schedule; when there is none of this name, say which may have been meant."""
    try:
        return await call
    except ScheduleNotFound as error:
        raise await _not_found(client, name, namespace) from error


async def _not_found(client: Client, name: str, namespace: str) -> Exception:
    names = [info.name for info in await _read_all(client, namespace)]
    return ScheduleNotFound(
        f"there is no schedule {name}{known.suggest(name, names)}",
        next="`flowfabric schedule list` shows those there are",
    )


def _local(at_ms: int, zone: str) -> str:
    """Show an instant as the clocks of a time zone do."""
    return datetime.fromtimestamp(at_ms / 1_000, time_zone(zone)).strftime("%a %Y-%m-%d %H:%M:%S %Z")


def _last(run: ScheduleRun | None, now_ms: int) -> str:
    if run is None:
        return "-"
    state = run.public_state.value if run.public_state is not None else "removed"
    return f"{state} {output.ago(run.completed_at_ms or run.at_ms, now_ms)}"


def _note(info: ScheduleInfo, now_ms: int) -> str:
    """Say in a few words what is unusual about a schedule."""
    if info.problem:
        return info.problem
    if info.is_paused:
        by = f" by {info.paused_by}" if info.paused_by else ""
        return f"paused{by}" + (f": {info.pause_reason}" if info.pause_reason else "")
    if info.queued_at_ms:
        return f"{len(info.queued_at_ms)} waiting"
    skipped = info.skipped_at_ms
    is_news = skipped is not None and (info.last_run is None or skipped > info.last_run.at_ms)
    return f"skipped one {output.ago(skipped, now_ms)}" if is_news else ""
