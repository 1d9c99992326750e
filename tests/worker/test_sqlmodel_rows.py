"""Rows of SQLModel as arguments and results. The library validates none of them."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, field_validator
from sqlmodel import Field, Session, SQLModel, create_engine

from flowfabric import App, PermanentError
from flowfabric.contract.errors import Misuse
from flowfabric.worker.returned import decode_step, find_step_change
from flowfabric.worker.step_records import payload_of


class Plan(Enum):
    PRO = "pro"


class Invoice(SQLModel, table=True):
    id: UUID = Field(default_factory=uuid4, primary_key=True)
    due: datetime
    total: Decimal
    plan: Plan
    number: int
    name: str = "ada"

    @field_validator("name")
    @classmethod
    def shout(cls, name):
        return name.upper()


class Letter(BaseModel):
    invoices: dict[str, list[Invoice]]


@dataclass
class Post:
    content: Letter | Invoice


def new_invoice(number=1):
    return Invoice(due=datetime(2027, 1, 1, tzinfo=UTC), total=Decimal("1.50"), plan=Plan.PRO, number=number)


def task_of(annotation):
    def send(value): ...

    send.__annotations__ = {"value": annotation, "return": annotation}
    return App("rows").task(send)


PLACES = [
    (Invoice, lambda row: row, lambda found: found),
    (list[Invoice | None], lambda row: [row], lambda found: found[0]),
    (Letter | Invoice, lambda row: row, lambda found: found),
    (Post, Post, lambda found: found.content),
    (Letter, lambda row: Letter(invoices={"a": [row]}), lambda found: found.invoices["a"][0]),
]


@pytest.mark.parametrize(("annotation", "wrap", "find"), PLACES)
@pytest.mark.parametrize("number", [1, None], ids=["whole", "before its insert"])
def test_fields_have_their_types(annotation, wrap, find, number) -> None:
    task, row = task_of(annotation), new_invoice(number)
    signature, function, value = task.signature, task.function, wrap(row)
    of_step = decode_step("load", function, payload_of("load", value, function))
    argument = signature.decode(signature.encode_arguments({"value": value}))["value"]
    for found in (of_step, argument, signature.decode_result(signature.encode_result(value))):
        assert find(found).model_dump() == row.model_dump()
    assert find_step_change(function, value, of_step) is None


@pytest.mark.parametrize(("annotation", "wrap"), [place[:2] for place in PLACES])
def test_an_expired_row_is_refused(annotation, wrap) -> None:
    engine, task, row = create_engine("sqlite://"), task_of(annotation), new_invoice()
    Invoice.__table__.create(engine)
    with Session(engine) as session:
        session.add(row)
        session.commit()
        with pytest.raises(Misuse, match=r"`Invoice\.due` is expired.*session\.refresh"):
            task.encode_arguments({"value": wrap(row)})
        with pytest.raises(PermanentError, match="is expired"):
            payload_of("insert", wrap(row))
        session.refresh(row)
        assert b'"name":"ada"' in task.encode_arguments({"value": wrap(row)}).data
    engine.dispose()
