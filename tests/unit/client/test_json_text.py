"""JSON encoding of message bodies and cached values."""

import dataclasses
import math
from datetime import date
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import pytest

from dss.client.json_text import json_text


@dataclasses.dataclass
class Order:
    price: Any


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ({"a": [1, 2.5, None, True, {"b": ()}]}, b'{"a":[1,2.5,null,true,{"b":[]}]}'),
        ([date(2026, 1, 2), UUID(int=7), Decimal("1.50")],
         b'["2026-01-02","00000000-0000-0000-0000-000000000007","1.50"]'),
        (Order({1: Decimal(2)}), b'{"price":{"1":"2"}}'),
        ([msgspec.Raw(b" 1 ")], b"[ 1 ]"),
    ],
)  # fmt: skip
def test_value__as_json(value: Any, text: bytes) -> None:
    assert json_text(value) == text


@pytest.mark.parametrize(
    ("value", "error", "place"),
    [
        ([[0.5], [0.5, math.nan]], ValueError, r"value\[1\]\[1\] is nan"),
        ({"order": Order(math.inf)}, ValueError, r"value\['order'\]\['price'\] is inf"),
        (Order(b"x"), TypeError, r"value\['price'\] is bytes"),
        ([bytearray(b"x")], TypeError, r"value\[0\] is bytearray"),
        ({"a": {b"k": 1}}, TypeError, r"value\['a'\] has the key b'k'"),
    ],
)
def test_value_that_json_would_change__refused_with_its_path(
    value: Any, error: type[Exception], place: str
) -> None:
    with pytest.raises(error, match=place):
        json_text(value, "value")


def test_value_contains_itself__refused() -> None:
    value: list[Any] = []
    value.append(value)
    with pytest.raises(ValueError, match="contains itself"):
        json_text(value)


@pytest.mark.parametrize("key", [7, UUID(int=7)])
def test_keys_that_become_the_same_text__are_refused(key: Any) -> None:
    with pytest.raises(ValueError, match=r"body\[0\] has keys that become the same text"):
        json_text([{str(key): "old", key: "new"}])
