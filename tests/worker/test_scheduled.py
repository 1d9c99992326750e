"""Tasks that run by the clock: `@app.task(schedule=...)`."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

import pytest

from flowfabric import App, Context, Misuse
from flowfabric.contract.schedule import ScheduleList
from flowfabric.testing import embedded
from flowfabric.worker import Worker


async def test_it_runs_at_its_time() -> None:
    """A worker sets the schedules of its tasks when it starts; a handler reads in its tags what it is for."""
    app = App("shop")
    seen: list[datetime] = []

    @app.task(schedule="0 6 * * *", timezone="Europe/Berlin")
    async def report(ctx: Context, pages: int = 3) -> int:
        seen.append(datetime.fromisoformat(ctx.tags["schedule.at"]))
        return pages

    @app.task(schedule=timedelta(hours=6), overlap="allow", catch_up="none")
    async def tidy() -> None: ...

    async with embedded() as engine, Worker(engine.backend, app):
        found = {each.name: each async for each in engine.client.schedules.list()}
        assert (found["report"].publisher, found["report"].timezone) == ("shop", "Europe/Berlin")
        assert (found["tidy"].overlap, found["tidy"].catch_up) == ("allow", "none")
        await engine.advance(days=3)
        runs = [info async for info in engine.client.list(kind="report")]
        assert [await engine.client.run(info.execution_id).result(timeout=10) for info in runs] == [3] * len(
            runs
        )
    assert len(seen) == 3 and all((at.hour, at.minute) == (6, 0) for at in seen)


async def test_a_deploy_and_an_operator() -> None:
    """A new version changes and removes schedules of its tasks; what an operator has paused stays so."""

    def version(**schedules: str) -> App:
        app = App("shop")
        for name in ("a", "b", "c"):
            app.task(name=name, schedule=schedules.get(name))(lambda: None)
        return app

    async with embedded() as engine:
        schedules = engine.client.schedules
        async with Worker(engine.backend, version(a="@daily", b="@daily")):
            await schedules.pause("a", "broken", actor="ada")
        await schedules.set("c", "@weekly")
        async with Worker(engine.backend, version(a="@hourly")):
            page = await engine.backend.schedule.list(ScheduleList())
            assert [(each.name, each.expression, each.is_paused) for each in page.schedules] == [
                ("a", "@hourly", True),
                ("c", "@weekly", False),
            ]


async def test_a_renamed_task_stays_paused() -> None:
    """`formerly` takes the schedule along."""
    before, after = App("shop"), App("shop")
    before.task(name="a", schedule="@daily")(lambda: None)
    after.task(name="b", schedule="@daily", formerly="a")(lambda: None)
    async with embedded() as engine:
        async with Worker(engine.backend, before):
            await engine.client.schedules.pause("a")
        async with Worker(engine.backend, after):
            page = await engine.backend.schedule.list(ScheduleList())
    assert [(each.name, each.is_paused) for each in page.schedules] == [("b", True)]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"schedule": "0 25 * * *"}, '"25" is no hour'),
        ({"schedule": "@daily", "timezone": "Berlin/Europe"}, "time zone"),
        ({"schedule": "@daily", "overlap": "maybe"}, "overlap is skip, queue, cancel, allow"),
        ({"schedule": "@daily", "catch_up": "all", "overlap": "cancel"}, "catch_up=latest"),
        ({"timezone": "UTC"}, "timezone= needs schedule="),
        ({"schedule": timedelta(0)}, "one second"),
    ],
)
def test_what_cannot_work_is_said_where_it_stands(options: dict[str, Any], said: str) -> None:
    """A schedule that cannot work fails when the module is imported, with the task's name."""
    with pytest.raises(Misuse, match="report") as caught:

        @App("shop").task(**options)
        def report() -> None: ...

    assert said in caught.value.message


def test_a_task_with_arguments() -> None:
    """Nobody gives a scheduled task its arguments: each needs a default."""
    with pytest.raises(Misuse, match=r"report needs path, and a schedule gives no arguments"):

        @App("shop").task(schedule="@daily")
        def report(path: str) -> None: ...
