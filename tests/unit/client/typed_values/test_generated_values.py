"""Generated types and values arrive equal, with the same classes and the same set fields."""

import dataclasses
import json
from collections import deque
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from ipaddress import IPv4Address, IPv6Network
from itertools import count
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID, uuid4

import pydantic
import pytest
from pydantic import AliasPath, ConfigDict, Field, HttpUrl, RootModel, SerializeAsAny, create_model
from typed_round_trips import fingerprint, task_for

from dss.client.cache.values import stored, value_of
from dss.client.json_text import json_text


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Kind(NamedTuple):
    """An annotation, and a function that draws one of its values."""

    annotation: Any
    draw: Callable[[], Any]


# The strings look like the JSON of other members, so that unions are ambiguous.
KEYS: list[tuple[Any, list[Any]]] = [
    (int, [0, 1, -7]),
    (str, ["", "1", "red", "2030-01-02", "/tmp/a", "10.0.0.1", "é\n"]),
    (date, [date(2030, 1, 2), date(1, 1, 1)]),
    (UUID, [UUID(int=1), UUID(int=2**127)]),
    (Color, list(Color)),
    (Level, list(Level)),
]
LEAVES = [
    *KEYS,
    (float, [0.0, 1.0, -2.5]),
    (bool, [True, False]),
    (type(None), [None]),
    (bytes, [b"", b"tea"]),
    (Decimal, [Decimal("1.10"), Decimal(1)]),
    (datetime, [datetime(2030, 1, 2), datetime(2030, 1, 2, 3, 4, 5, 6, UTC)]),
    (time, [time(1, 2, 3)]),
    (timedelta, [timedelta(0), timedelta(days=-400, microseconds=1)]),
    (Path, [Path("/tmp/a"), Path("b")]),
    (IPv4Address, [IPv4Address("10.0.0.1")]),
    (IPv6Network, [IPv6Network("2001:db8::/32")]),
    (HttpUrl, [HttpUrl("https://example.org/a?b=1")]),
    (pydantic.AwareDatetime, [datetime(2030, 1, 2, tzinfo=UTC)]),
    (pydantic.PositiveInt, [1, 2**53]),
    (Annotated[str, Field(max_length=3)], ["abc"]),
    (Literal["a", 3], ["a", 3]),
]
CONFIGS = [
    ConfigDict(),
    ConfigDict(extra="forbid"),
    ConfigDict(extra="allow"),
    ConfigDict(strict=True),
    ConfigDict(frozen=True),
    ConfigDict(alias_generator=str.upper),
]


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.numbers = count(1_000 * seed)

    def kind(self, depth: int) -> Kind:
        if depth == 0:
            return self.leaf(LEAVES)
        makers = [self.collection, self.mapping, self.union, self.dataclass, self.root]
        return self.random.choice([*makers, *[self.model] * 3])(depth - 1)

    def part(self, depth: int) -> Kind:
        return self.kind(self.random.randint(0, depth))

    def leaf(self, leaves: list[tuple[Any, list[Any]]]) -> Kind:
        annotation, values = self.random.choice(leaves)
        return Kind(annotation, lambda: self.random.choice(values))

    def several(self, kind: Kind) -> list[Any]:
        return [kind.draw() for _ in range(self.random.randint(0, 3))]

    def collection(self, depth: int) -> Kind:
        cls = self.random.choice([list, list, tuple, deque, set, frozenset])
        item = self.leaf(LEAVES) if cls in (set, frozenset) else self.part(depth)
        annotation = tuple[item.annotation, ...] if cls is tuple else cls[item.annotation]
        return Kind(annotation, lambda: cls(self.several(item)))

    def mapping(self, depth: int) -> Kind:
        key = self.leaf(KEYS)
        part = self.part(depth)
        annotation = dict[key.annotation, part.annotation]
        return Kind(annotation, lambda: {name: part.draw() for name in self.several(key)})

    def union(self, depth: int) -> Kind:
        members = self.part(depth), self.part(depth)
        annotation = members[0].annotation | members[1].annotation
        return Kind(annotation, lambda: self.random.choice(members).draw())

    def dataclass(self, depth: int) -> Kind:
        part = self.part(depth)
        cls = dataclasses.make_dataclass(f"Data{next(self.numbers)}", [("a", part.annotation)])
        if self.random.random() < 0.5:
            cls = pydantic.dataclasses.dataclass(cls)
        return Kind(cls, lambda: cls(part.draw()))

    def root(self, depth: int) -> Kind:
        part = self.part(depth)
        cls = create_model(f"Root{next(self.numbers)}", __base__=RootModel[part.annotation])
        return Kind(cls, lambda: cls(part.draw()))

    def model(self, depth: int) -> Kind:
        parts = {"a": self.part(depth), "b": self.part(depth), "c": self.part(depth)}
        config = self.random.choice(CONFIGS)
        alias = self.random.choice([None, None, "other", "b", AliasPath("b", 0)])
        base = create_model(
            f"Model{next(self.numbers)}",
            __config__=config,
            a=(parts["a"].annotation, Field(validation_alias=alias, serialization_alias="out")),
            b=(parts["b"].annotation, Field(default_factory=parts["b"].draw)),
            generated=(UUID, Field(default_factory=uuid4)),
            note=(str | None, None),
        )
        subclass = create_model(
            f"Submodel{next(self.numbers)}", __base__=base, c=(parts["c"].annotation, ...)
        )

        def draw() -> Any:
            cls = self.random.choice([base, base, subclass])
            names = ["a", *self.random.choice([[], ["b"]]), *(["c"] if cls is subclass else [])]
            values = {name: parts[name].draw() for name in names}
            values |= self.random.choice([{}, {"note": None}])
            if config.get("extra") == "allow":
                values["more"] = [1, "two"]
            return cls.model_validate(values, by_name=True, by_alias=False)

        return Kind(self.random.choice([base | subclass, SerializeAsAny[base]]), draw)


def check_seed(seed: int) -> None:
    kind = Generator(seed).kind(depth=1 + seed % 3)
    task = task_for(kind.annotation)
    for _ in range(4):
        value = kind.draw()
        expected = fingerprint(value)
        for _ in range(2):  # The second time, a model may reuse its hints.
            body = json.loads(json_text(task.body((value,), {})))
            (received,), _ = task.arguments(body["args"], {}, body.get("dss_hints"))
            assert fingerprint(received) == expected, (seed, value)
        assert fingerprint(value_of(*stored(value, kind.annotation), kind.annotation)) == expected


@pytest.mark.parametrize("first_seed", range(0, 400, 50))
def test_generated_value__arrives_unchanged(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + 50):
        check_seed(seed)
