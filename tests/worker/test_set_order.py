"""Arguments, frames and subjects of approvals have the same bytes in every process, whatever order their sets have."""

from __future__ import annotations

import enum
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path

import msgspec
import pytest
from pydantic import BaseModel, Field, RootModel, field_serializer

from flowfabric import App, Context, each
from flowfabric.client.values import encode_json
from flowfabric.worker.answers import encode_about
from flowfabric.worker.frame_values import frame_payload

NAMES = frozenset("abcdefgh")
Colour = enum.Enum("Colour", "red green blue black white grey")


@dataclass
class Data:
    names: frozenset[str]


class Renamed(msgspec.Struct, rename="camel", tag=True):
    all_names: frozenset[str]


class Row(msgspec.Struct, array_like=True):
    names: frozenset[str]


class Person(BaseModel, frozen=True):
    name: str


class Model(BaseModel):
    names: frozenset[str] = Field(serialization_alias="Names")
    people: list[set[Person]] = []
    numbers: set[int] = set()


class Ranked(BaseModel):
    names: frozenset[str]

    @field_serializer("names")
    def backwards(self, names):
        return sorted(names, reverse=True)


VALUES = [
    NAMES,
    {7: [NAMES], date(2026, 1, 2): (1, NAMES)},
    set(Colour),
    {None, 1, *NAMES},
    {frozenset({name, "z"}) for name in NAMES},
    Data(NAMES),
    Renamed(NAMES),
    Model(names=NAMES, people=[{Person(name=name) for name in NAMES}]),
    Ranked(names=NAMES),
]
app = App("sets")


@app.task
def take(value, other=None) -> None: ...


def encoded() -> list[str]:
    flow = app.workflow("sets")
    first = flow.add(take, None)
    for value in VALUES:
        flow.add(take, value, first.result)
    payloads = [
        encode_about("review", value) for value in (*VALUES, Row(NAMES), RootModel[frozenset[str]](NAMES))
    ]
    payloads += [frame_payload(value, None) for value in VALUES]
    payloads += [take.encode_arguments({"value": value}) for value in VALUES]
    return [one.data.decode() for one in (*payloads, *(member.input for member in flow.members))]


def test_another_process_has_the_same_bytes() -> None:
    code = f"import json, {__name__} as sets; print(json.dumps(sets.encoded()))"
    seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    found = subprocess.check_output(
        [sys.executable, "-c", code], env=os.environ | {"PYTHONHASHSEED": seed}, cwd=Path(__file__).parents[2]
    )
    assert json.loads(found) == encoded()


@pytest.mark.parametrize("value", VALUES)
def test_nothing_but_the_order_changes(value) -> None:
    assert sorted(encode_about("review", value).data) == sorted(encode_json(value))


class Shifting(frozenset):
    """A set as each start of a task might have it."""

    starts = 0

    def __iter__(self):
        members = sorted(super().__iter__())
        return iter(members[self.starts :] + members[: self.starts])


@pytest.fixture
def flowfabric_app(monkeypatch) -> App:
    monkeypatch.setattr(Shifting, "starts", 0)
    return app


@app.task
async def doubled(name: str, again: str) -> str:
    return name + again


@app.task
async def mapped(ctx: Context) -> dict[str, str]:
    Shifting.starts += 3
    names = Shifting(NAMES)
    return dict(zip(names, await ctx.map(doubled, names, each(names)), strict=True))


async def test_the_results_of_a_map_over_a_set_belong_to_its_members(ff, caplog) -> None:
    assert await (await ff.submit(mapped)).result() == {name: 2 * name for name in NAMES}
    assert not caplog.messages


class Turning(frozenset):
    """The same for tasks."""

    def __iter__(self):
        return iter(sorted(super().__iter__(), key=lambda task: task.name, reverse=Shifting.starts % 2))


ran = []


@app.task
async def near() -> None:
    ran.append("near")


@app.task
async def far() -> None:
    ran.append("far")


@app.task
async def raced(ctx: Context) -> None:
    Shifting.starts += 1
    await ctx.race(Turning({near, far}))


async def test_a_race_over_a_set_runs_once(ff, caplog) -> None:
    await (await ff.submit(raced)).result()
    assert len(ran) == len(set(ran)) > 0
    assert Shifting.starts == 2
    assert not caplog.messages


@pytest.mark.parametrize(
    ("items", "warns"), [(NAMES, True), (sorted(NAMES), False), ({8, 1}, False), ({"a"}, False)]
)
def test_a_workflow_warns_of_an_order_that_differs(items, warns: bool, caplog) -> None:
    app.workflow("sets").map(take, items)
    assert ("sorted(items)" in caplog.text) is warns


def test_stored_orders_stay() -> None:
    """Runs under way have these bytes."""
    about = {"z": {8, 1}, "a": [3, 2], "cents": {Decimal(10), Decimal(9)}}
    assert encode_about("review", about).data == b'{"z":[1,8],"a":[3,2],"cents":["9","10"]}'
    assert take.encode_arguments({"value": {8, 1}}).data == b'{"value":[8,1]}'
    for model in (Ranked(names=NAMES), Model(names=frozenset(), numbers={8, 1})):
        assert encode_about("review", model).data == encode_json(model)
