"""pydantic models as cached values."""

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from pydantic import BaseModel, ConfigDict, Field, RootModel, SecretStr, computed_field

from dss.client.cache.values import TypeMismatch, stored, value_of
from dss.client.typed_values.conversion import convert
from helpers.in_process.cache_client import run_with_cache_clients


class Item(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid")

    item_id: int = Field(validation_alias="in", serialization_alias="out")
    price: Decimal
    since: datetime
    raw: bytes = b"tea"

    @computed_field
    @property
    def label(self) -> str:
        return f"#{self.item_id}"


class Reading(BaseModel):
    level: float


class Login(BaseModel):
    passwords: list[SecretStr]


class Row(BaseModel):
    id: int = Field(alias="pk")
    old_id: int = Field(alias="id")


class Table(BaseModel):
    rows: list[Row]
    parent: Table | None = None


@dataclass
class Cart:
    items: list[Item]


ITEM = Item(**{"in": 7}, price=Decimal("1.10"), since=datetime(2026, 1, 1, tzinfo=UTC))


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (ITEM, Item),
        ({1: [ITEM, None]}, dict[int, list[Item | None]]),
        (Reading(level=1), Item | Reading),
        (Cart([ITEM]), Cart),
        (RootModel[str]("text"), RootModel[str]),
        ("sold out", Item | str),
        (Table(rows=[Row(pk=1, id=2)]), Table | None),
    ],
)
def test_model__is_read_back_equal(value, kind):
    assert value_of(*stored(value), kind) == value
    assert convert(value_of(*stored(value)), kind) == value


def test_value_from_another_producer__may_use_aliases():
    plain = value_of(*stored(ITEM))
    plain["in"] = plain.pop("item_id")
    assert convert(plain, Item) == ITEM


@pytest.mark.parametrize("kind", [Item, Cart, Item | Reading])
@pytest.mark.parametrize("value", [{"items": [{"price": "private"}]}, "private", b"private"])
def test_other_value__is_a_mismatch_that_does_not_quote_it(value, kind):
    with pytest.raises(TypeMismatch) as raised:
        value_of(*stored(value), kind)
    assert "private" not in str(raised.value)


def test_model_that_json_would_corrupt__is_refused():
    with pytest.raises(ValueError, match=r"value\[0\]\['level'\] is nan"):
        stored([Reading(level=float("nan"))])
    with pytest.raises(TypeError, match="has a secret field"):
        stored(Login(passwords=["hunter2"]))
    with pytest.raises(TypeError, match="object"):
        stored([object()])


def test_cached_function__returns_its_annotated_model(tmp_path):
    async def scenario(one, two):
        calls = []

        async def items(shop: int) -> list[Item]:
            calls.append(shop)
            return [ITEM]

        for client in (one, two):
            assert await client.cache.cached("items/{shop}")(items)(1) == [ITEM]
        assert calls == [1]
        assert (await two.cache.get("items/1"))[0]["price"] == "1.10"

    run_with_cache_clients(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_program_without_models__does_not_import_pydantic():
    program = """
import datetime, sys
from dss.client.cache.values import stored, value_of
value_of(*stored([datetime.date.min]), list[datetime.date])
sys.exit("pydantic" in sys.modules)
"""
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0
