"""What is submitted arrives as it was and as the annotation says, or is refused with the way out."""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import Payload
from flowfabric.worker.errors import ResultError
from flowfabric.worker.signature import Signature

Item = TypeVar("Item")
ID = UUID("9f0e7f60-3f0e-4b5c-9df0-3a1c5f1c2b11")
BERLIN = ZoneInfo("Europe/Berlin")


class Colour(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 3


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


class Corner(NamedTuple):
    x: int
    name: str = ""


class Extra(TypedDict, total=False):
    depth: int


@dataclass
class Base:
    number: int


@dataclass
class Sub(Base):
    more: int = 0


@dataclass
class SameData(Base):
    """Adds no field to its base class."""


@dataclass
class Order(Generic[Item]):
    item: Item
    total: Decimal = Decimal("1.10")
    paid: Colour | None = None
    _note: str = ""
    seen: set[tuple[int, int]] = field(default_factory=set)


@dataclass
class Counted:
    number: int
    times: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self.times = self.number


@dataclass
class Either:
    value: str | date


class Struct(msgspec.Struct, rename="camel"):
    first_name: str


class SubStruct(Struct):
    last_name: str = ""


class Cat(msgspec.Struct, tag=True):
    lives: int


class Dog(msgspec.Struct, tag=True):
    lives: int


@attrs.define
class Attrs:
    number: int


class Model(pydantic.BaseModel):
    number: int


class SubModel(Model):
    more: int = 0


class Aliases(pydantic.BaseModel):
    both: int = pydantic.Field(alias="BOTH")
    read: int = pydantic.Field(default=0, validation_alias="READ")
    choice: int = pydantic.Field(default=0, validation_alias=pydantic.AliasChoices("one", "other"))
    written: int = pydantic.Field(default=0, serialization_alias="WRITTEN")


class Computed(pydantic.BaseModel, extra="forbid"):
    number: int

    @pydantic.computed_field
    @property
    def double(self) -> int:
        return 2 * self.number


class Kinded(pydantic.BaseModel):
    kind: Literal["kinded"] = "kinded"
    both: int = pydantic.Field(validation_alias="READ", serialization_alias="WRITTEN")


class Other(pydantic.BaseModel):
    kind: Literal["other"] = "other"
    both: int = 0


class Roots(pydantic.RootModel[list[Aliases]]):
    pass


class Nested(pydantic.BaseModel):
    one: Aliases
    many: list[Aliases | None]
    named: dict[str, tuple[int, Aliases]]
    either: Other | Kinded
    roots: Roots
    computed: Computed
    again: Annotated[Nested | None, pydantic.Field(serialization_alias="AGAIN")] = None


class Unchecked(pydantic.BaseModel):
    day: pydantic.SkipValidation[date]


class OpenComputed(Computed):
    model_config = pydantic.ConfigDict(extra="allow")


class Private(pydantic.BaseModel):
    number: int
    _cache: int = pydantic.PrivateAttr(default=0)
    _made: object = pydantic.PrivateAttr(default_factory=object)
    _lock: Any = pydantic.PrivateAttr(default=None)

    def model_post_init(self, _context: Any, /) -> None:
        self._lock = object()


class Excluded(pydantic.BaseModel):
    number: int
    hidden: int = pydantic.Field(default=0, exclude=True)


class Secret(pydantic.BaseModel):
    keys: list[pydantic.SecretStr]


class Revealed(Secret):
    @pydantic.field_serializer("keys", when_used="json")
    def reveal(self, keys: list[pydantic.SecretStr]) -> list[str]:
        return [key.get_secret_value() for key in keys]


class Holder(pydantic.BaseModel):
    inner: list[Model]


class OpenHolder(pydantic.BaseModel):
    inner: pydantic.SerializeAsAny[Model]


class Blob(pydantic.BaseModel):
    data: bytes


class Many(pydantic.BaseModel, Generic[Item]):
    items: dict[str, Item]
    after: timedelta = timedelta(seconds=1.5)


def private_with(cache: int) -> Private:
    made = Private(number=1)
    made._cache = cache
    return made


def signature_of(annotation: Any) -> Signature:
    def work(value: Any) -> Any: ...

    work.__annotations__ = {"value": annotation, "return": annotation}
    return Signature(work, "work")


ALIASES = Aliases(BOTH=1, READ=2, one=3, written=4)
NESTED = Nested(
    one=ALIASES,
    many=[None, ALIASES],
    named={"a": (1, ALIASES)},
    either=Kinded(READ=5),
    roots=Roots([ALIASES]),
    computed=Computed(number=2),
)

ARRIVE: list[tuple[Any, Any]] = [
    (int, 2**70),
    (int | None, None),
    (str, "\u00fc\x00"),
    (list[bytes], [b"\x00\xff"]),
    (Colour, Colour.RED),
    (dict[Colour, Level], {Colour.RED: Level.HIGH}),
    (Rights, Rights.READ | Rights.WRITE),
    (Decimal, Decimal("1.10")),
    (UUID, ID),
    (UUID | str, ID),
    (Path, Path("/tmp/x")),
    (PurePosixPath, PurePosixPath("x")),
    (date, date(2024, 2, 29)),
    (time, time(1, 2, 3, 4)),
    (timedelta, timedelta(days=-1, microseconds=3)),
    (datetime, datetime(2024, 1, 1)),
    (datetime, datetime(2024, 1, 1, microsecond=1, tzinfo=timezone(timedelta(hours=5, minutes=30)))),
    (set[tuple[int, int]], {(1, 2), (3, 4)}),
    (frozenset[str], frozenset({"a"})),
    (tuple[int, ...], (1, 2)),
    (tuple[int, str, date], (1, "a", date(2024, 1, 1))),
    (Corner, Corner(1, "a")),
    (Extra, Extra(depth=1)),
    (dict[int, date], {1: date(2024, 1, 1)}),
    (Mapping[UUID, Sequence[int]], {ID: [1]}),
    (Literal["a", 1], 1),
    (int | str | None, "1"),
    (list[Cat | Dog], [Dog(1), Cat(2)]),
    (Model | Sub | None, Sub(1, 2)),
    (Model | SubModel, SubModel(number=1, more=2)),
    (Order[date], Order(date(2024, 1, 1), Decimal("2.50"), Colour.RED, "n", {(1, 2)})),
    (Counted, Counted(3)),
    (Struct, Struct("Ada")),
    (Attrs, Attrs(1)),
    (Aliases, ALIASES),
    (Nested, NESTED.model_copy(update={"again": NESTED})),
    (Annotated[Kinded | Other, pydantic.Field(discriminator="kind")], Kinded(READ=5)),
    (Computed, Computed(number=2)),
    (Revealed, Revealed(keys=[pydantic.SecretStr("k")])),
    (Many[Model], Many[Model](items={"a": Model(number=1)})),
    (Any, {"a": [1, None, 1.5, "x", True]}),
]


@pytest.mark.parametrize(("annotation", "value"), ARRIVE, ids=repr)
def test_values_arrive_as_they_were(annotation: Any, value: Any) -> None:
    """Arguments and results come back equal and of the same type."""
    signature = signature_of(annotation)
    arrived = signature.decode(signature.encode_arguments({"value": value}))["value"]
    returned = signature.decode_result(signature.encode_result(value))
    for found in (arrived, returned):
        assert found == value
        assert type(found) is type(value)
        assert repr(found) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "value", "arrives"),
    [
        (float, 1, 1.0),
        (str, Path("x"), "x"),
        (str | Path, Path("x"), "x"),
        (int, Level.HIGH, 3),
        (str, type("Markup", (str,), {})("x"), "x"),
        (list[int], (1, 2), [1, 2]),
        (list[tuple[int, int]], ((1, 2),), [(1, 2)]),
        (Base, SameData(1), Base(1)),
        (Base, {"number": 1, "more": 2}, Base(1)),
        (dict[str, Any], {"at": date(2024, 1, 1)}, {"at": "2024-01-01"}),
        (Any, [Sub(1, 2), ID], [{"number": 1, "more": 2}, str(ID)]),
        (dict, {1: (2, Colour.RED)}, {"1": [2, "red"]}),
        (datetime, datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=BERLIN), datetime(2024, 10, 27, 1, 30, tzinfo=UTC)),
    ],
    ids=repr,
)  # fmt: skip
def test_values_become_what_the_annotation_says(annotation: Any, value: Any, arrives: Any) -> None:
    """What stands for a value of the annotated type is taken; where none is annotated, plain JSON values arrive."""
    signature = signature_of(annotation)
    arrived = signature.decode(signature.encode_arguments({"value": value}))["value"]
    assert arrived == arrives
    assert type(arrived) is type(arrives)


def test_a_subclass_without_more_fields_is_warned_of_once(caplog) -> None:
    signature = signature_of(list[Base])
    for _ in range(2):
        signature.encode_arguments({"value": [Base(1), SameData(1)]})
    assert caplog.text.count("`value[1]` would lose its class") == 1


@pytest.mark.parametrize(("annotation", "value"), [(dict[int | str, int], {1: 2}), (dict, {1: 2, "1": 3})])
def test_a_lost_key_is_warned_of(annotation, value, caplog) -> None:
    signature_of(annotation).encode_arguments({"value": value})
    assert "`value[1]` would be missing" in caplog.text


@pydantic.dataclasses.dataclass(frozen=True)
class Parcel:
    grams: int = pydantic.Field(gt=0)
    labels: list[str] = pydantic.Field(default_factory=list)


def test_a_pydantic_dataclass_gets_the_defaults_of_its_fields() -> None:
    """Inputs of REST and of earlier versions leave fields out."""
    signature = signature_of(list[Parcel])
    assert signature.decode(Payload(b'{"value": [{"grams": 5}]}'))["value"] == [Parcel(grams=5)]
    with pytest.raises(ValueError, match="missing required field `grams`"):
        signature.decode(Payload(b'{"value": [{}]}'))


def test_a_computed_field_does_not_become_an_extra_one() -> None:
    signature = signature_of(OpenComputed)
    arrived = signature.decode(signature.encode_arguments({"value": OpenComputed(number=1)}))["value"]
    assert arrived.model_extra == {}


@pytest.mark.parametrize("value", [private_with(0)], ids=["private"])
def test_private_attributes_are_made_anew(value: Private) -> None:
    """What a model makes for itself is no data, and no reason to refuse it."""
    signature = signature_of(Private)
    assert signature.decode(signature.encode_arguments({"value": value}))["value"].number == 1


@pytest.mark.parametrize(
    ("annotation", "value", "part"),
    [
        (Base, Sub(1, 2), r"`value\.more` would be missing.*annotate Sub"),
        (list[Base | None], [None, Sub(1, 2)], r"`value\[1\]\.more`"),
        (dict[str, Struct], {"a": SubStruct("x", "y")}, r"`value\['a'\]\.last_name`"),
        (Model, SubModel(number=1, more=2), r"`value\.more`"),
        (Holder, Holder(inner=[SubModel(number=1)]), r"`Holder\.inner\[0\]` is of a subclass.*more"),
        (OpenHolder, OpenHolder(inner=SubModel(number=1)), r"`value\.inner\.more`"),
        (Any, Holder(inner=[SubModel(number=1)]), r"`Holder\.inner\[0\]`"),
        (Secret, Secret(keys=[pydantic.SecretStr("k")]), r"`Secret\.keys\[0\]` is a secret.*field_serializer"),
        (Any, {"a": Secret(keys=[pydantic.SecretStr("k")])}, r"`Secret\.keys\[0\]` is a secret"),
        (Excluded, Excluded(number=1, hidden=2), r"`value\.hidden` is excluded"),
        (Private, private_with(7), r"`value\._cache` is private"),
        (Blob, Blob(data=b"\xff"), r"ser_json_bytes"),
        (str | Colour, Colour.RED, r"`value` would arrive as str and not as Colour"),
        (Either, Either(date(2024, 1, 1)), r"`value\.value` would arrive as str and not as date"),
        (list[str | bytes], [b"a"], r"`value\[0\]` would arrive as str and not as bytes"),
        (list[int] | set[int], {1}, r"as list and not as set"),
        (Unchecked, Unchecked(day=date(2024, 1, 1)), r"`value\.day` would arrive as str.*not validated"),
        (list[Base], [SameData(1), Sub(1, 2)], r"`value\[1\]\.more`"),
        (float, 2**53 + 1, r"`value` would arrive changed"),
        (datetime, datetime(2024, 1, 1, tzinfo=timezone(timedelta(seconds=7))), r"`value` would arrive changed"),
        (float, math.nan, r"NaN"),
        (Decimal | None, 1j, r"complex has no JSON form"),
    ],
    ids=repr,
)  # fmt: skip
def test_what_would_not_arrive_is_refused(annotation: Any, value: Any, part: str) -> None:
    """Nothing is submitted without a part of it: the error names the field and the way out, and shows no value."""
    with pytest.raises(Misuse, match=part) as caught:
        signature_of(annotation).encode_arguments({"value": value})
    assert "2024" not in caught.value.message


@pytest.mark.parametrize(
    "value", [Secret(keys=[pydantic.SecretStr("k")]), [Holder(inner=[SubModel(number=1, more=2)])]], ids=repr
)
def test_results_are_stored_whole_or_not_at_all(value: Any) -> None:
    """A model that would leave something out of its JSON is no result."""
    with pytest.raises(
        ResultError, match=r"the result cannot be stored: `(Secret\.keys|Holder\.inner)\[0\]`"
    ):
        signature_of(Any).encode_result(value)


def test_results_of_a_subclass_are_stored_whole() -> None:
    """The result has the fields of what was returned, also of those that the annotation does not know."""
    for annotation, value in ((Base, Sub(1, 2)), (Model, SubModel(number=1, more=2))):
        stored = signature_of(annotation).encode_result(value)
        assert stored is not None
        assert stored.data == b'{"number":1,"more":2}'
