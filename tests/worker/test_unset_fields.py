"""pydantic tells a field that was never set from one that is set to None. Partial updates depend on it."""

from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, RootModel, model_validator

from flowfabric import App, Context, PermanentError, SyncContext, TaskFailed
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import Payload
from flowfabric.worker import kept_undos
from flowfabric.worker.returned import decode_step
from flowfabric.worker.step_records import payload_of

app = App("unset_fields")
defaults = {"owner": None}


class Patch(BaseModel):
    model_config = ConfigDict(populate_by_name=True)

    name: str | None = None
    mail: str | None = Field(default=None, alias="eMail")
    phone: str | None = None


class Batch(BaseModel):
    first: Patch
    rest: list[Patch | None]
    named: dict[str, Patch]


class Patches(RootModel[list[Patch]]): ...


class Other(BaseModel):
    number: int


@dataclass
class Job:
    patch: Patch


class Order(BaseModel):
    note: str | None = None
    currency: str = "EUR"
    owner: str | None = Field(default_factory=lambda: defaults["owner"])


class Filled(BaseModel):
    note: str | None = None

    @model_validator(mode="before")
    @classmethod
    def fill(cls, fields):
        return {"note": "new", **fields}


PATCH = Patch(name="Ada", phone=None)
SET = {"name": "Ada", "phone": None}
BATCH = Batch(first=PATCH, rest=[None, PATCH], named={"a": PATCH})


def returning(annotation):
    def function(): ...

    function.__annotations__["return"] = annotation
    return function


def through_step(annotation, value):
    function = returning(annotation)
    return decode_step("load", function, payload_of("load", value, function))


@pytest.mark.parametrize(
    ("annotation", "value", "find"),
    [
        (Patch, PATCH, lambda found: found),
        (Patch | None, PATCH, lambda found: found),
        (Other | Patch, PATCH, lambda found: found),
        (list[Patch], [PATCH], lambda found: found[0]),
        (Job, Job(PATCH), lambda found: found.patch),
        (Patches, Patches([PATCH]), lambda found: found.root[0]),
        (Batch, BATCH, lambda found: found.first),
        (Batch, BATCH, lambda found: found.rest[1]),
        (Batch, BATCH, lambda found: found.named["a"]),
    ],
)
def test_a_step_keeps_them_unset(annotation, value, find) -> None:
    assert find(through_step(annotation, value)).model_dump(exclude_unset=True) == SET


@pytest.mark.parametrize("annotation", [Any, dict[str, Any], tuple[Patch, Any]])
def test_plain_json_has_all_fields(annotation) -> None:
    is_pair = annotation == tuple[Patch, Any]
    found = through_step(annotation, (PATCH, PATCH) if is_pair else PATCH)
    assert (found[1] if is_pair else found) == {"name": "Ada", "eMail": None, "phone": None}


def test_defaults_that_may_change_are_stored() -> None:
    assert payload_of("load", Order(), returning(Order)).data == b'{"currency":"EUR","owner":null}'


def test_a_validator_does_not_fill_them() -> None:
    assert through_step(Filled, Filled.model_construct()).note is None


def test_a_result_is_stored_before_its_annotation_is_refused() -> None:
    function = returning(Exception | None)
    payload = payload_of("load", None, function)
    with pytest.raises(Misuse, match="Exception cannot be decoded"):
        decode_step("load", function, payload)


def load() -> Patch:
    return PATCH


@app.task
async def loads(ctx: Context) -> dict:
    patch = await ctx.step("load", load)
    await ctx.sleep("start again", 1)
    return patch.model_dump(exclude_unset=True)


@app.task
def loads_plainly(ctx: SyncContext) -> dict:
    return ctx.step("load", load).model_dump(exclude_unset=True)


@pytest.fixture
def flowfabric_app() -> App:
    return app


@pytest.mark.parametrize("task", [loads, loads_plainly])
def test_tasks_get_them_unset(ff, task) -> None:
    assert ff.submit(task).result() == SET


restored = []


def restore(patch: Patch, note: str | None) -> None:
    restored.append((patch.model_dump(exclude_unset=True), note))


@app.task
async def renames(ctx: Context) -> None:
    async def rename() -> None:
        await ctx.undo("inner", restore, PATCH, None)  # only its stored arguments are known afterwards
        await ctx.step("inner", load)

    await ctx.step("rename", rename)
    raise PermanentError("no")


def test_an_undo_function_gets_them_unset(ff) -> None:
    restored.clear()
    with pytest.raises(TaskFailed):
        ff.submit(renames).result()
    assert restored == [(SET, None)]


def test_a_registration_of_an_earlier_version_is_the_same() -> None:
    undo = kept_undos.Undo("rename", restore, (PATCH, None))
    now = kept_undos.keep(undo)
    then = Payload(now.data.replace(b'"phone"', b'"eMail":null,"phone"'))
    assert then != now and kept_undos.is_same(then, now)
    assert kept_undos.find(kept_undos.read(then), restore).registered == kept_undos.plain_arguments(undo)


def dumps(patch: Patch) -> dict:
    return patch.model_dump(exclude_unset=True)


def lists(patch: Patch) -> set:
    return patch.model_fields_set


def greets(patch: Patch) -> str:
    return f"hello {patch.name}"


@pytest.mark.parametrize(("function", "warnings"), [(dumps, 1), (lists, 1), (greets, 0)])
def test_an_argument_with_unset_fields_is_warned_of_once(function, warnings, caplog) -> None:
    task = App("patches").task(function)
    dumped = task.encode_arguments({"patch": PATCH.model_dump(by_alias=True, exclude_unset=True)})
    assert task.signature.decode(dumped)["patch"].model_fields_set == SET.keys()
    task.encode_arguments({"patch": Patch(name=None, mail=None, phone=None)})
    assert not caplog.text
    for _ in range(2):
        task.encode_arguments({"patch": PATCH})
    assert caplog.text.count("would arrive as set") == warnings
