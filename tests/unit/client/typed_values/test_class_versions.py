"""A receiver with another version of an annotation gets the value as it was sent, or refuses it.

Each seed generates an annotation, changes it as a deploy would, and sends values both ways.
"""

import dataclasses
import operator
from collections import namedtuple
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import reduce
from random import Random
from typing import Any, NamedTuple

import msgspec
import pytest
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, create_model, model_validator
from typed_round_trips import delivered, result_of, sent, stored_result

from dss.client import Invalid
from dss.client.cache.values import TypeMismatch, stored, value_of
from helpers.in_process.cache_client import run_with_cache_clients

LEAVES = {"int": (int, 7), "date": (date, date(2030, 1, 2)), "decimal": (Decimal, Decimal("1.5"))}
CHANGES = ["none", "add field", "add member", "reorder", "move", "retype", "rename"]


class Spec(NamedTuple):
    """An annotation without its classes: a leaf, a list, a dict, a record or a union."""

    kind: str
    parts: tuple[Spec, ...] = ()
    name: str = ""
    has_note: bool = False
    """True if a record has the further field `note`, whose default is None."""


def generate(random: Random, depth: int, names: list[str]) -> Spec:
    kind = random.choice(["record", "record", "union", "list", "dict"] if depth else [*LEAVES])
    if kind in LEAVES:
        return Spec(kind)
    part = generate(random, depth - 1, names)
    if kind == "union":  # Its members have the same fields.
        return Spec(kind, tuple(Spec("record", (part,), names.pop()) for _ in range(2)))
    return Spec(kind, (part,), names.pop())


def changed(spec: Spec, change: str, random: Random) -> Spec:
    if spec.kind in LEAVES:
        return Spec(random.choice(["str", "any"])) if change == "retype" else spec
    if spec.kind == "union" and change in ("add member", "reorder"):
        added = [spec.parts[0]._replace(name="Added")] if change == "add member" else []
        return spec._replace(parts=(*added, *reversed(spec.parts)))
    if spec.kind == "record" and random.random() < 0.6:
        if change == "add member":
            return Spec("union", (spec._replace(name="Added"), spec))
        if change in ("add field", "rename"):
            new = {"has_note": True} if change == "add field" else {"name": f"New{spec.name}"}
            return spec._replace(**new)
    if spec.kind == "union" and change != "add field":
        part = changed(spec.parts[0].parts[0], change, random)
        return spec._replace(parts=tuple(each._replace(parts=(part,)) for each in spec.parts))
    return spec._replace(parts=tuple(changed(part, change, random) for part in spec.parts))


class Release:
    """The classes of one version."""

    def __init__(self, spec: Spec, module: str, uses_models: bool) -> None:
        self.spec = spec
        self.module = module
        self.uses_models = uses_models
        self.classes: dict[Spec, type] = {}
        self.annotation = self.build(spec)

    def build(self, spec: Spec) -> Any:
        parts = [self.build(part) for part in spec.parts]
        if spec.kind == "union":
            return reduce(operator.or_, parts)
        if spec.kind in ("list", "dict"):
            return list[parts[0]] if spec.kind == "list" else dict[str, parts[0]]
        if spec.kind != "record":
            return {"str": str, "any": Any}.get(spec.kind) or LEAVES[spec.kind][0]
        if spec not in self.classes:
            note = {"note": (str | None, None)} if spec.has_note else {}
            if self.uses_models:
                cls = create_model(spec.name, part=(parts[0], ...), **note)
            else:
                fields = [("part", parts[0]), *((name, *rest) for name, rest in note.items())]
                cls = dataclasses.make_dataclass(spec.name, fields)
            cls.__module__ = self.module
            self.classes[spec] = cls
        return self.classes[spec]

    def draw(self, spec: Spec, random: Random) -> Any:
        if spec.kind == "union":
            return self.draw(random.choice(spec.parts), random)
        if spec.kind in ("list", "dict"):
            items = [self.draw(spec.parts[0], random) for _ in range(random.randint(1, 2))]
            return items if spec.kind == "list" else dict(zip("ab", items, strict=False))
        if spec.kind != "record":
            return LEAVES[spec.kind][1] if spec.kind in LEAVES else "text"
        note = {"note": "set"} if spec.has_note and random.random() < 0.5 else {}
        return self.classes[spec](part=self.draw(spec.parts[0], random), **note)


def content(value: Any) -> Any:
    """Return what a task can observe of a value, apart from its modules and renamed classes."""
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        name = type(value).__name__.removeprefix("New")
        return name, content(value.part), getattr(value, "note", None)
    if isinstance(value, dict):
        return {key: content(part) for key, part in value.items()}
    return [content(item) for item in value] if isinstance(value, list) else repr(value)


def arrivals(value: Any, sender: Any, receiver: Any) -> list[Any]:
    """Return the content of a value as an argument, a result and a cached value, or else None."""
    body, outcome, cached = sent(sender, value), stored_result(sender, value), stored(value, sender)
    found = []
    for read in (
        lambda: delivered(receiver, body),
        lambda: result_of(receiver, outcome),
        lambda: value_of(*cached, receiver, is_load=True),
    ):
        try:
            found.append(content(read()))
        except Invalid, TypeMismatch:
            found.append(None)
    return found


def check_seed(seed: int) -> bool:
    """Check one pair of versions. Return True if the receiver has refused a value."""
    random = Random(seed)
    spec = generate(random, 1 + seed % 3, [f"Class{number}" for number in range(20)])
    change = CHANGES[seed % len(CHANGES)]
    uses_models = random.random() < 0.7
    old = Release(spec, "shop", uses_models)
    new = Release(
        changed(spec, change, random), "store" if change == "move" else "shop", uses_models
    )
    has_refused = False
    for sender, receiver in ((old, new), (new, old)):
        for _ in range(3):
            value = sender.draw(sender.spec, random)
            expected = content(value)
            # A receiver must accept a value whose classes and set fields it has.
            # Only a model tracks which fields are set.
            is_known = not any(mark in str(expected) for mark in ("Added", "'set'"))
            is_known &= uses_models or change != "add field" or sender is old
            for arrived in arrivals(value, sender.annotation, receiver.annotation):
                has_refused |= arrived is None
                if arrived is not None or (is_known and change in ("none", "add field", "move")):
                    assert arrived == expected, (seed, change)
    return has_refused


@pytest.mark.parametrize("first_seed", range(0, 420, 70))
def test_generated_versions__a_value_arrives_as_sent_or_is_refused(first_seed: int) -> None:
    refusals = [check_seed(seed) for seed in range(first_seed, first_seed + 70)]
    assert 0 < sum(refusals) < len(refusals) / 2


def model(name: str, module: str = "shop", **fields: Any) -> Any:
    return create_model(name, __module__=module, cents=int, **fields)


Charge, Payout, Refund = map(model, ["Charge", "Payout", "Refund"])


@pytest.mark.parametrize(
    ("sender", "receiver", "value"),
    [
        (Charge, Refund | Charge, Charge(cents=1)),
        (Charge | Refund, Refund | Charge, Charge(cents=1)),
        (Charge | Refund, Refund, Refund(cents=1)),
        (list[Charge], list[Refund | Charge | None], [Charge(cents=1)]),
        (Decimal, str | Decimal, Decimal(12)),
        (str, Decimal | str, "007"),
        (list[str], list[bytes | str], ["abcd"]),
        (dict[str, date], dict[str, str | date], {"due": date.min}),
    ],
)
def test_receiver_has_the_class__the_value_arrives(sender, receiver, value):
    assert repr(delivered(receiver, sent(sender, value))) == repr(value)


Invoice = model("Created", "billing")
Parcel = model("Created", "shipping")


@pytest.mark.parametrize(
    ("sender", "receiver", "value"),
    [
        (Refund | Charge, Charge, Refund(cents=1)),
        (Charge | Payout | Refund, Charge | Payout, Refund(cents=1)),
        (Refund, Charge | Payout, Refund(cents=1)),
        (Parcel | Invoice, Invoice, Parcel(cents=1)),
        (Invoice | Parcel, Invoice, Parcel(cents=1)),
        (int | Decimal, int | str, Decimal(12)),
        (Decimal, Any, Decimal(12)),
        (Decimal | str, Decimal, "007"),
        (Kind := Enum("Kind", "REFUND CHARGE"), Enum("Kind", "CHARGE"), Kind.REFUND),
        (Move := namedtuple("Move", "src dst"), namedtuple("Move", "dst src"), Move(1, 2)),
        (
            Row := msgspec.defstruct("Row", ["a", ("b", int, 0)], array_like=True),
            msgspec.defstruct("Row", ["a"], array_like=True),
            Row(1, 2),
        ),
        (Dated := model("Dated", due=date), dict, Dated(cents=1, due=date.min)),
        (dict[int, str], dict, {7: "tea"}),
    ],
)
def test_receiver_lacks_the_class__the_arguments_are_wrong(sender, receiver, value):
    with pytest.raises(Invalid, match=r"which the annotation lacks|has no class"):
        delivered(receiver, sent(sender, value))


def test_new_field_in_a_set_or_a_struct__is_not_dropped():
    old = dataclasses.make_dataclass("Tag", [("name", str)], frozen=True)
    new = dataclasses.make_dataclass("Tag", [("name", str), ("colour", str, "")], frozen=True)
    with pytest.raises(Invalid, match="Tag has no field 'colour'"):
        delivered(set[old], sent(set[new], {new("a", "red")}))
    old = msgspec.defstruct("Tag", ["name"], rename="upper")
    new = msgspec.defstruct("Tag", ["name", ("colour", str, "")], rename="upper")
    with pytest.raises(Invalid, match="Tag has no field 'COLOUR'"):
        delivered(old, sent(new, new("a", "red")))


def test_unset_field_that_was_changed_in_place__is_not_dropped():
    new = model("Charge", tags=(list[str], []), notes=(dict, Field(default_factory=dict)))
    assert delivered(Charge, sent(new, new(cents=1))) == Charge(cents=1)
    for name, change in [
        ("tags", lambda tags: tags.append("a")),
        ("notes", lambda notes: notes.update(a=1)),
    ]:
        value = new(cents=1)
        change(getattr(value, name))
        with pytest.raises(Invalid, match=f"Charge has no field '{name}'"):
            delivered(Charge, sent(new, value))


def test_text_field_that_gains_a_union__stays_text():
    old, new = model("Item", code=str), model("Item", code=Decimal | str)
    item = old(cents=1, code="007")
    assert delivered(new, sent(old, item)).code == value_of(*stored(item), new).code == "007"
    older = model("Item", code=int | str)
    with pytest.raises(Invalid, match=r"`\$.code` is a str"):
        delivered(model("Item", code=int), sent(older, older(cents=1, code="007")))


def test_nested_default_that_was_changed__is_not_dropped():
    options = create_model("Options", is_dry_run=(bool, False))
    new = model("Charge", options=(options, Field(default_factory=options)))
    value = new(cents=1)
    assert delivered(Charge, sent(new, value)) == Charge(cents=1)
    value.options.is_dry_run = True
    with pytest.raises(Invalid, match="has no field 'options'"):
        delivered(Charge, sent(new, value))


def renamed(kind: Any) -> Any:
    """Return an `Order` whose field `old` has become `new`."""
    return model("Order", new=(kind, Field(None, validation_alias=AliasChoices("new", "old"))))


@pytest.mark.parametrize(
    ("sender", "receiver", "part"),
    [
        (str, str, "de"),
        (str | date, str | date, date.min),
        (Charge | Refund, Charge | Refund, Refund(cents=1)),
        (Charge | Refund, Refund | Charge, Charge(cents=1)),
        (list[Charge | Refund], list[Refund | Charge], [Charge(cents=1)]),
    ],
)
def test_field_renamed_with_an_alias__keeps_its_value_and_class(sender, receiver, part):
    old = model("Order", old=(sender, None))
    assert repr(delivered(renamed(receiver), sent(old, old(cents=1, old=part))).new) == repr(part)


def test_field_renamed_with_an_alias_lacks_the_class__the_arguments_are_wrong():
    old = model("Order", old=Charge | Refund)
    with pytest.raises(Invalid, match="which the annotation lacks"):
        delivered(renamed(Payout | Refund), sent(old, old(cents=1, old=Charge(cents=1))))


def test_field_renamed_with_an_alias__stays_unset():
    address = create_model("Address", city=(str | None, None), zip=(str | None, None))
    old = model("Order", old=(address | None, None))
    orders = [old(cents=1), old(cents=2), old(cents=3, old=address(city="Bonn"))]
    arrived = delivered(list[renamed(address | None)], sent(list[old], orders))
    assert [order.model_dump(exclude_unset=True) for order in arrived] == [
        {"cents": 1},
        {"cents": 2},
        {"cents": 3, "new": {"city": "Bonn"}},
    ]


def test_sender_has_both_names_of_a_renamed_field__the_new_one_stays_set():
    both = model("Order", old=(str, ""), new=(str, ""))
    order = delivered(renamed(str), sent(both, both(cents=1, new="de")))
    assert order.model_dump(exclude_unset=True) == {"cents": 1, "new": "de"}


def test_restructured_model_that_ignores_extra_keys__converts_old_messages():
    class Strict(BaseModel):
        languages: list[str]

        @model_validator(mode="before")
        @classmethod
        def upgrade(cls, data: Any) -> Any:
            return {"languages": [data["lang"]]} if "lang" in data else data

    class Page(Strict):
        model_config = ConfigDict(extra="ignore")

    old = create_model("Page", lang=str)
    message = sent(old, old(lang="de"))
    assert delivered(Page, message).languages == ["de"]
    with pytest.raises(Invalid, match='extra="ignore"'):
        delivered(Strict, message)


def test_cached_function_without_an_annotation__misses_a_newer_versions_decimal(tmp_path):
    async def scenario(one, two):
        await one.cache.get_or_load("total", lambda: Decimal(12), type=Decimal)
        assert await two.cache.get_or_load("total", lambda: 12) == 12

    run_with_cache_clients(tmp_path, scenario)
