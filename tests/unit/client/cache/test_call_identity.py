"""Calls of a `@cached` function that differ never share a result, although they may share a key."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from functools import partial, wraps
from itertools import product
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from dss.base.errors import Invalid
from dss.client import Client, sync
from dss.client.cache.cached import Cached, CacheSpec
from helpers.in_process.cache_client import run_blocking, run_with_cache_clients

Size = IntEnum("Size", {"ONE": 1, "SEVEN": 7})
Rank = IntEnum("Rank", {"ONE": 1})
Plan = StrEnum("Plan", {"A": "a", "ONE": "1"})
Mixed = Enum("Mixed", {"NUMBER": 1, "TEXT": "1", "NOTHING": None})


class Markup(str):
    __slots__ = ()


class Secret(str):
    __slots__ = ()

    def __str__(self) -> str:
        return "a"


class Money(Decimal):
    def __init__(self, amount: str) -> None:
        self.currency = "eur"


@dataclass
class Customer:
    id: Any


class Supplier(Customer):
    pass


DOLLAR = Money("1")
DOLLAR.currency = "usd"
NOON = datetime(2026, 1, 2, 12)
HOUR = timedelta(hours=1)
ZONES = (UTC, timezone(HOUR), timezone(HOUR, "CET"), *map(ZoneInfo, ("CET", "Africa/Lagos")))
VALUES = [
    None, "None", "!None", True, "True", "!True", False, 0, 0.0, -0.0, "-0.0", 1, "1", "01", 1.0,
    "1.0", Decimal(1), Decimal("1.0"), Money("1"), DOLLAR, 7, "7", -7, "-7", float("inf"), "inf",
    *Size, *Rank, *Plan, *Mixed, "a", "", Markup("a"), Secret("a"), Secret("b"), "/", "%2F",
    "%252F", UUID(int=1), str(UUID(int=1)), NOON.date(), "2026-01-02", NOON, NOON.isoformat(),
    NOON.replace(fold=1), *(NOON.replace(tzinfo=zone) for zone in ZONES), time(12), "12:00:00",
    time(12, tzinfo=ZONES[-1]),
]  # fmt: skip
"""Values that all differ, most of which have the text of another."""


def identify(function: Callable[..., Any], key: str, **more: Any) -> Cached[..., Any]:
    """Wrap `function`, so that a call returns the key and the digest of its result."""
    spec = CacheSpec.of(key, more.get("tags", ()), more.get("ignore", ()))
    return Cached(function, spec, lambda key, _, type, **more: (key, type.digest), str)


def assert_distinct(function: Callable[..., Any], values: list[Any]) -> None:
    seen: dict[Any, Any] = {}
    for value in values:
        identity = function(value)
        assert identity not in seen, (value, seen[identity])
        assert function(value) == identity
        seen[identity] = value


@pytest.mark.parametrize("where", [{"key": "k/{a}"}, {"key": "k", "tags": ["t/{a}"]}], ids=str)
@pytest.mark.parametrize(
    "annotation", [None, "int | str", Any, str, "int", float, Size, Mixed, datetime, Secret, Money]
)
def test_values_with_one_text__have_different_identities(where: Any, annotation: Any) -> None:
    def look_up(a: Any) -> None: ...

    look_up.__annotations__ = {"a": annotation} if annotation else {}
    assert_distinct(identify(look_up, **where), VALUES)


@pytest.mark.parametrize("where", [{"key": "{a.id}"}, {"key": "k", "tags": ["{a.id}"]}], ids=str)
def test_attribute__is_told_apart_by_its_own_class_and_that_of_its_owner(where: Any) -> None:
    def look_up(a: Customer) -> None: ...

    owners = [kind(value) for kind, value in product((Customer, Supplier), VALUES)]
    assert_distinct(identify(look_up, **where), owners)


@pytest.mark.slow
def test_any_accepted_template__tells_all_short_arguments_apart() -> None:
    generator, symbols, accepted = random.Random(1), "a/:~~#%!-.2F é", 0
    while accepted < 300:
        literals = ["".join(generator.choices(symbols, k=generator.randrange(3))) for _ in range(4)]
        template = "x" * generator.choice([0, 250]) + "{}{{a}}{}{{b}}{}{{c}}{}".format(*literals)
        try:
            function = identify(lambda a, b, c: None, template)
        except Invalid:
            continue
        accepted += 1
        texts = sorted({"", *generator.choices(symbols, k=2), *literals[1:3], "%2F"})
        calls = [partial(function, *call) for call in product(texts, repeat=3)]
        assert_distinct(lambda call: call(), calls)


def test_arguments_spell_the_shortened_key_of_another_call__get_another_identity() -> None:
    function = identify(lambda a, b: None, "{a}#{b}")
    key, digest = function("a" * 300, "b")
    assert function(*key.split("#")) == (key, "")
    assert digest


def test_variable_arguments__are_refused_in_a_key_and_told_apart_in_a_tag() -> None:
    def search(*args: Any, **kwargs: Any) -> None: ...

    with pytest.raises(Invalid, match="differ in 'kwargs'"):
        identify(search, "{args}")
    with pytest.raises(Invalid, match="'args' is of type tuple"):
        identify(search, "{args}/{kwargs}")(1)
    function = identify(search, "k", tags=["{args}", "{kwargs}"])
    calls = [partial(function, value) for value in VALUES]
    calls += [partial(function, a=value) for value in VALUES]
    assert_distinct(lambda call: call(), calls)
    with pytest.raises(Invalid, match="may not identify it"):
        function(Customer(1))


def test_closures_and_partials__are_told_apart_by_their_constants_unless_ignored() -> None:
    def closure(tenant: Any, **more: Any) -> Any:
        return identify(lambda: tenant, "k", **more)()

    constants = [*VALUES, Customer, Supplier, (1, 2), (1, "2"), b"a", Path("a")]
    assert_distinct(closure, constants)
    assert_distinct(lambda value: identify(partial(lambda a: a, value), "k")(), constants)
    assert closure(7, ignore=["tenant"]) == closure([]) == closure(object()) == ("k", "")


def test_ordinary_calls__have_no_digest() -> None:
    def annotated(a: str, b: UUID, c: Size, d: date, e: datetime, f: Customer) -> None: ...

    class Shop:
        id = 7
        price = identify(lambda self: None, "k", ignore=["self"])

        def stock(self, item: Any) -> None: ...

        stock = identify(stock, "{self.id}/{item}")

    function = identify(annotated, "{a}/{b}/{c}/{d}/{e}/{f.id}")
    moment = NOON.replace(tzinfo=UTC)
    assert function("7", UUID(int=1), Size.ONE, NOON.date(), moment, Customer(7))[1] == ""
    assert {Shop().stock(item)[1] for item in (7, "tea", None, True, "a~b")} == {""}
    assert Shop().price() == ("k", "")


def test_subclasses_inherit_a_cached_method__each_gets_its_own_result(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        class Party:
            id = 1

            @client.cache.cached("kind/{self.id}")
            def kind(self) -> str:
                return type(self).__name__

            @classmethod
            @client.cache.cached("table/{cls.id}")
            def table(cls) -> str:
                return cls.__name__

        class Bank(Party):
            pass

        for kind in (Party, Bank, Party, Bank):
            assert [kind().kind(), kind.table()] == [kind.__name__] * 2
        # `classmethod` does not bind `forget` to the class.
        assert Bank.table.forget(Bank)

    run_blocking(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("over_http", [False, True])
def test_calls_with_one_key__get_their_own_results_which_others_can_read_and_delete(
    tmp_path: Path, over_http: bool
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        loads = []

        @one.cache.cached("k/{a}~{b}")
        async def load(a: Any, b: str) -> str:
            loads.append(a)
            return str(len(loads))

        calls = [*((value, "b") for value in VALUES), ("a~b", "c"), ("a", "b~c")]
        for number, call in enumerate(calls, 1):
            assert [await load(*call), await load(*call)] == [str(number)] * 2
            assert await two.cache.get(load.key(*call)) == str(number)
        await load("7", "b")
        assert await two.cache.delete("k/7~b")
        await two.cache.set("k/7~b", "from another program")
        assert await load(7, "b") == "from another program"
        await load(8, "b")
        _, body = await two.cache._requests.read("k/8~b")
        assert "dss-variant" not in body["content_type"]

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


def test_inner_decorator_supplies_an_ignored_argument__calls_share_no_result(tmp_path):
    async def orders(session, user: int, page: int = 1) -> str:
        return f"{user}/{page}"

    @wraps(orders)
    async def with_session(*args, **kwargs):
        return await orders("session", *args, **kwargs)

    async def scenario(one, two):
        cached = one.cache.cached("orders/{user}/{page}", ignore=["session"])(with_session)
        assert [await cached(user=user, page=2) for user in (1, 9)] == ["1/2", "9/2"]
        with pytest.raises(Invalid, match="Pass them by keyword"):
            await cached(1, 2)

    run_with_cache_clients(tmp_path, scenario)
