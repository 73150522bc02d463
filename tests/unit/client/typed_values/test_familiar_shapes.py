"""A model that reuses the hints of an earlier one is checked as strictly as that one."""

import math
from datetime import UTC, date, datetime
from enum import IntEnum
from typing import Any

import pytest
from pydantic import BaseModel, Field, PrivateAttr, SecretStr, field_serializer, model_validator
from typed_round_trips import fingerprint, received, result_of, sent, stored_result

from dss.client import Invalid
from dss.client.typed_values import codec


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Line(BaseModel):
    sku: str


class SecretLine(Line):
    cost: int


class Order(BaseModel):
    name: str = ""
    total: float = 0.0
    due: date | str = ""
    at: datetime | None = None
    level: Level = Level.LOW
    tags: list[str] = ["new"]
    line: Line | None = None
    anything: Any = None
    password: str = Field("", exclude=True)
    _note: str = PrivateAttr()

    @field_serializer("name")
    def hide(self, name: str) -> str:
        return name.replace("hidden", "*")

    @model_validator(mode="before")
    @classmethod
    def drop_marker(cls, data: Any) -> Any:
        return {key: part for key, part in data.items() if (key, part) != ("total", 7.0)}


def changed(order: Order, **fields: Any) -> Order:
    for name, part in fields.items():
        setattr(order, name, part)
    return order


def with_tag(tag: str) -> Order:
    order = Order()
    order.tags[0] = tag
    return order


@pytest.fixture(autouse=True)
def no_familiar_shapes() -> None:
    codec._hints_by_shape(Order).clear()


def test_second_model_of_a_shape__is_not_compared_part_by_part(monkeypatch):
    first, second = (Order(name=name, at=datetime.now(UTC), line=Line(sku=name)) for name in "ab")
    expected = sent(Order, second), stored_result(Order, second)
    codec._hints_by_shape(Order).clear()
    sent(Order, first)
    monkeypatch.delattr(codec, "Comparison")
    assert (sent(Order, second), stored_result(Order, second)) == expected


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (Order(name="a"), Order(name="hidden")),
        (Order(total=1.0), Order(total=math.inf)),
        (Order(total=1.0), Order(total=math.nan)),
        (Order(total=1.0), changed(Order(), total=7.0)),
        (Order(password=""), Order(password="secret")),
        (Order(), changed(Order(), _note="private")),
        (Order(anything="a"), Order(anything=SecretStr("a"))),
        (Order(name="a"), changed(Order(), name=7)),
        (Order(line=Line(sku="a")), Order(line=SecretLine(sku="a", cost=1))),
    ],
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_model_that_would_arrive_changed__is_refused_after_a_similar_one(first, second):
    sent(Order, first)
    with pytest.raises((Invalid, TypeError, ValueError)):
        sent(Order, second)


@pytest.mark.parametrize(
    "orders",
    [
        (Order(due="soon"), Order(due="2030-01-02"), Order(due=date(2030, 1, 2))),
        (Order(level=Level.LOW), Order(level=Level.HIGH)),
        (with_tag("new"), with_tag("old"), Order(tags=["new"])),
        (Order(anything=[1]), Order(anything=(1,)), Order(anything={"a": 1})),
    ],
)
def test_similar_models__get_the_hints_that_each_would_get_alone(orders):
    alone = []
    for order in orders:
        codec._hints_by_shape(Order).clear()
        alone.append(sent(Order, order))
    assert [sent(Order, order) for order in orders * 2] == alone * 2
    for order in orders:
        assert fingerprint(received(Order, order)) == fingerprint(order)
        assert fingerprint(result_of(Order, stored_result(Order, order))) == fingerprint(order)
