"""Rows of SQLModel's table classes as arguments and cached values, with a real database."""

from datetime import date
from decimal import Decimal

import pytest
from pydantic import BaseModel, create_model
from sqlalchemy.orm.exc import DetachedInstanceError
from sqlmodel import Field, Relationship, Session, SQLModel, create_engine, select
from typed_round_trips import delivered, received, sent, stored_result

from dss.client import Invalid
from dss.client.cache.values import TypeMismatch, stored, value_of
from dss.client.json_text import json_text


class Bill(SQLModel, table=True):
    id: int = Field(default=None, primary_key=True)
    due: date
    total: Decimal = Field(decimal_places=2)
    scan: bytes = b"pdf"
    lines: list[Line] = Relationship()


class Line(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    bill_id: int | None = Field(default=None, foreign_key="bill.id")


class Statement(BaseModel):
    bills: list[Bill]


FIELDS = {"id": 1, "due": date(2030, 3, 4), "total": Decimal("9.50"), "scan": b"pdf"}


@pytest.fixture
def session():
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Bill(**FIELDS, lines=[Line()]))
        session.commit()
        yield session
    engine.dispose()


def copies_of(annotation, value):
    """Return the value as a task, a cached function, and the reader of a `cache.set` get it."""
    return [
        received(annotation, value),
        value_of(*stored(value, annotation), annotation),
        value_of(*stored(value), annotation),
    ]


def test_loaded_row__keeps_the_types_of_its_fields(session):
    bill = session.exec(select(Bill)).one()
    statements = copies_of(Statement, Statement(bills=[bill]))
    for copy in [*copies_of(Bill, bill), *(each.bills[0] for each in statements)]:
        assert (type(copy), copy.model_dump()) == (Bill, FIELDS)


def test_new_row__can_be_inserted_by_the_receiver(session):
    session.add_all(copies_of(Bill, Bill(due=date.max, total=Decimal(1))))
    session.commit()
    assert len(session.exec(select(Bill).where(Bill.due == date.max)).all()) == 3


def test_json_without_hints__is_converted_or_refused():
    data = {"id": 1, "due": "2030-03-04", "total": "9.50"}
    assert delivered(list[Bill], {"args": [[data]]})[0].model_dump() == FIELDS
    for other in ({"colour": "red"}, {"id": 1}, data | {"due": "soon"}, data | {"paid": True}):
        with pytest.raises(TypeMismatch):
            value_of(*stored(other), Bill)


def test_row_that_a_commit_has_expired__is_refused(session):
    bill = session.get(Bill, 1)
    statement = Statement(bills=[bill])
    session.commit()
    for annotation, value in [(Bill, bill), (list[Bill], [bill]), (Statement, statement)]:
        for encode in (stored, json_text, lambda value, kind=annotation: sent(kind, value)):
            with pytest.raises(ValueError, match=r"\.id` is not loaded"):
                encode(value)


def test_unloaded_relationship__raises_instead_of_looking_empty(session):
    for copy in copies_of(Bill, session.get(Bill, 1)):
        with pytest.raises(DetachedInstanceError):
            assert copy.lines


def test_loaded_relationship__is_refused_or_a_miss(session):
    bill = session.get(Bill, 1)
    assert len(bill.lines) == 1
    with pytest.raises(Invalid, match=r"`\$.lines` is not a field"):
        sent(Bill, bill)
    with pytest.raises(TypeMismatch):
        value_of(*stored(bill), Bill)


def test_worker_lacks_a_column__the_arguments_are_wrong(session):
    older = create_model("Bill", id=int, due=date, total=Decimal)
    bill = session.get(Bill, 1)
    bill.scan = b"png"
    session.commit()
    session.expunge_all()
    with pytest.raises(Invalid, match="Bill has no field 'scan'"):
        delivered(older, sent(Bill, session.get(Bill, 1)))


def test_row_for_a_model_with_fewer_fields__only_those_leave_the_process(session):
    public = list[create_model("PublicBill", id=int, due=date)]
    bills = [session.get(Bill, 1)]
    texts = sent(public, bills), stored_result(public, bills), stored(bills, public)
    assert ["due" in str(text) and "total" not in str(text) for text in texts] == [True] * 3
