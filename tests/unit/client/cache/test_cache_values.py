"""Encoding and decoding of cached values (client/cache/values.py)."""

from dataclasses import dataclass
from datetime import date
from enum import Enum
from typing import Any
from uuid import UUID

import pytest

from dss.base.errors import Invalid
from dss.client.cache.values import TypeMismatch, stored, value_of, version_number


class Kind(Enum):
    A = "a"


@dataclass
class Item:
    kind: Kind
    days: dict[int, date]


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (Item(Kind.A, {5: date(2026, 1, 2)}), Item),
        ([Item(Kind.A, {})], list[Item]),
        ({1, 2}, set[int]),
        ((1, "a"), tuple[int, str]),
        (UUID(int=5), UUID),
        (Kind.A, Kind),
        ("5", int | str),
        ("null", str | None),
        (b"5", bytes | dict[str, int]),
        (b"5", bytes),
        (5, Any),
    ],
)
def test_value_with_its_type__round_trips(value: Any, kind: Any) -> None:
    assert value_of(*stored(value), kind) == value


def test_text__can_be_read_as_a_number_or_as_bytes() -> None:
    assert value_of(*stored("5"), int) == 5
    assert value_of(*stored("YQ=="), bytes) == b"YQ=="


@pytest.mark.parametrize(("value", "kind"), [({"a": 1}, Item), ("a", int), (b"a", str), (1, bytes)])
def test_value_of_another_type__raises_type_mismatch(value: Any, kind: Any) -> None:
    with pytest.raises(TypeMismatch):
        value_of(*stored(value), kind)


@pytest.mark.parametrize("version", ["17", 'W/"17"', None, True, 1.5, ""])
def test_invalid_version__is_refused_with_advice(version: Any) -> None:
    assert version_number('"17"') == version_number(17) == 17
    with pytest.raises(Invalid, match="use add"):
        version_number(version)


@pytest.mark.parametrize(
    ("data", "content_type", "value"),
    [
        (b"caf\xe9", "text/plain; charset=iso-8859-1", "café"),
        ("café".encode("utf-16"), 'text/plain;CHARSET="UTF-16"; format=flowed', "café"),
        ("café".encode(), "text/plain", "café"),
        (b"caf\xe9", "text/plain", b"caf\xe9"),
        ("café".encode(), "text/plain; charset=us-ascii", "café"),
        ("café".encode(), "text/plain; charset=utf8mb4", "café"),
        (b"caf\xe9", "text/plain; charset=unknown", b"caf\xe9"),
        (b"cafe", "text/plain; charset=hex", "cafe"),
    ],
)
def test_text__is_decoded_by_its_charset_or_stays_bytes(
    data: bytes, content_type: str, value: str | bytes
) -> None:
    assert value_of(data, content_type) == value
    assert value_of(data, content_type, type(value)) == value
