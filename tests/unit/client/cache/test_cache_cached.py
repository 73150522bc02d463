"""The `cached` decorator, which stores a function's results in the cache."""

import asyncio
import inspect
import pickle
import subprocess
import sys
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypedDict
from unittest import mock

import pytest

from dss.base.errors import Invalid
from dss.client import Client, sync
from dss.client.cache import cache
from dss.client.cache.cached import Cached, CacheSpec
from dss.client.sync import cache as sync_cache
from helpers.in_process.cache_client import run_blocking, run_with_cache_clients


class Row(TypedDict):
    id: int
    seen: date


@dataclass
class User:
    id: int


class Kind(Enum):
    A = "a"


def cached(function: Callable[..., Any], key: str, **more: Any) -> Cached[..., Any]:
    """Wrap `function` in a `Cached` that builds keys but stores nothing."""
    spec = CacheSpec.of(key, more.pop("tags", ()), more.pop("ignore", ()), **more)
    return Cached(function, spec, lambda key, load, **_: load(), lambda key: key)


def test_function__is_called_once_for_each_key_and_forgotten(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        calls = []

        @one.cache.cached("item/{item_id}", ttl=60, tags=["shop/{shop}"])
        async def item(shop: int, item_id: int = 7) -> Row:
            """An item."""
            calls.append((shop, item_id))
            return {"id": item_id, "seen": date(2026, 1, 2)}

        for _ in range(2):
            assert await item(1) == {"id": 7, "seen": date(2026, 1, 2)}
            assert await item(shop=1, item_id=8) == {"id": 8, "seen": date(2026, 1, 2)}
        assert calls == [(1, 7), (1, 8)]
        assert item.__doc__ == "An item."
        assert await two.cache.get(item.key(item_id=8)) == {"id": 8, "seen": "2026-01-02"}
        assert await item.forget(shop=1, item_id=8)
        assert not await item.forget(item_id=8)
        await item(1, 8)
        assert calls[2:] == [(1, 8)]
        await two.cache.forget("shop/1")
        await item(1)
        assert calls[3:] == [(1, 7)]
        await two.cache.set(item.key(), "of another release")
        assert (await item(1))["id"] == 7

    run_with_cache_clients(tmp_path, scenario)


def test_method__key_uses_its_arguments_and_the_named_attributes_of_self(
    tmp_path: Path,
) -> None:
    def scenario(client: sync.Client) -> None:
        class Shop:
            def __init__(self, number: int) -> None:
                self.number = number
                self.loads = 0

            @client.cache.cached("shop/{self.number}/{item}", ttl=60)
            def price(self, item: str) -> Decimal:
                self.loads += 1
                return Decimal(self.number)

        one, two = Shop(1), Shop(2)
        assert [one.price("a"), two.price("a"), one.price(item="a")] == [1, 2, 1]
        assert (one.loads, one.price.key("a")) == (1, "shop/1/a")
        assert one.price.forget("a")
        assert one.price("a") == Decimal(1)
        assert (one.loads, two.loads) == (2, 1)

    run_blocking(tmp_path, scenario)


def test_key__is_readable_and_escapes_separators() -> None:
    def look_up(a: Any, b: Any = None) -> None: ...

    key = cached(look_up, "{{x}}/{a}/{b}").key
    a_uuid = uuid.UUID(int=5)
    for value, text in (
        (7, "7"), ("7", "7"), (-1, "-1"), (1.5, "1.5"), (None, "!None"), ("None", "None"),
        (True, "!True"), ("!True", "%21True"), ("a/b", "a%2Fb"), ("100%", "100%25"), ("Öl", "Öl"),
        (Decimal("1.20"), "1.20"), (a_uuid, str(a_uuid)), (Kind.A, "a"),
        (date(2026, 1, 2), "2026-01-02"), (datetime(2026, 1, 2, 3), "2026-01-02T03%3A00%3A00"),
    ):  # fmt: skip
        assert key(value) == f"{{x}}/{text}/!None"
    assert key("a/b", "c") != key("a", "b/c")
    long = [key("ü" * n) for n in (200, 201)]
    assert [len(each.encode()) <= 256 for each in long] == [True, True]
    assert long[0] != long[1]


def test_argument_of_an_unsupported_type__is_named_in_the_error() -> None:
    def show(user: User, page: int = 1) -> None: ...

    with pytest.raises(Invalid, match=r"'user' is of type User.*\{user.id\}.*ignore=\['user'\]"):
        cached(show, "{user}/{page}").key(User(5))
    assert cached(show, "{user.id}/{page}").key(User(5)) == "5/1"
    with pytest.raises(TypeError, match="needs the argument 'user'"):
        cached(show, "{user.id}/{page}").key()


def test_key_that_two_different_calls_would_share__is_refused_at_once() -> None:
    def search(text: str, page: int, request: Any = None) -> None: ...

    with pytest.raises(Invalid, match=r"differ in 'page' would share.*ignore=\['page'\]"):
        cached(search, "search/{text}", ignore=["request"])
    with pytest.raises(Invalid, match=r"\{text\} and \{page\} need a '/'"):
        cached(search, "search/{text}-{page}", ignore=["request"])
    assert cached(search, "{text}:{page}", ignore=["request"]).key("a", 1) == "a:1"
    assert cached(search, "{text}{{{page}", ignore=["request"]).key("a", 1) == "a{1"


@pytest.mark.parametrize(
    ("key", "more", "message"),
    [
        ("{itm}", {}, "no argument 'itm'; it has: item"),
        ("{item}", {"tags": ["{shop}"]}, "no argument 'shop'"),
        ("{item}", {"ignore": ["shop"]}, "no argument 'shop'"),
        ("{item}", {"tags": "shop"}, "not one str"),
        ("{item", {}, "is not a valid template"),
        ("{}", {}, "a field must be"),
        ("{item:>5}", {}, "a field must be"),
        ("{item[0]}", {}, "a field must be"),
    ],
)
def test_invalid_template__error_states_the_problem(
    key: str, more: dict[str, Any], message: str
) -> None:
    def look_up(item: Any) -> None: ...

    with pytest.raises(Invalid, match=message):
        cached(look_up, key, **more)


@pytest.mark.parametrize("client", [cache.Cache, sync_cache.Cache])
@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"ttl": -1}, "ttl is 0.1 to"),
        ({"stale": 5}, "stale needs a ttl"),
        ({"ttl": 60, "load_time": 0}, "load_time is 0.1 to 600"),
    ],
)
def test_invalid_durations__are_refused_before_any_call(
    client: Any, more: dict[str, Any], message: str
) -> None:
    with pytest.raises(Invalid, match=message):
        client.cached(None, "k", **more)


def test_return_annotation_not_json_compatible__is_refused_at_once() -> None:
    def look_up() -> Exception:
        return Exception()

    with pytest.raises(Invalid, match=r"look_up: .*by type="):
        cached(look_up, "k")
    assert cached(look_up, "k", type=str).key() == "k"


def test_return_annotation_that_never_resolves__is_refused_at_the_first_call() -> None:
    def unknown() -> Nowhere:  # type: ignore[name-defined]  # noqa: F821
        return 1

    function = cached(unknown, "k")
    with pytest.raises(Invalid, match=r"unknown: .*'Nowhere' is not defined.*by type="):
        function()
    assert cached(unknown, "k", type=int)() == 1


def test_method_returns_its_own_class__results_are_decoded_to_it(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        @dataclass
        class Product:
            id: int

            @classmethod
            @client.cache.cached("product/{id}", ignore=["cls"])
            def find(cls, id: int) -> list[Product]:
                return [cls(id)]

        assert [Product.find(7), Product.find(7)] == [[Product(7)]] * 2
        assert Product.find.forget(7)

    run_blocking(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("over_http", [False, True])
def test_argument_that_only_a_tag_names__separates_results_under_one_key(
    tmp_path: Path, over_http: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def client_log() -> list[str]:  # The nodes run in this process, and have their own warnings.
        return [each.getMessage() for each in caplog.records if each.name == "dss.client"]

    async def scenario(one: Client, two: Client) -> None:
        calls = []

        @one.cache.cached("invoice/{number}", tags=["customer/{customer}"])
        async def invoice(customer: str, number: int) -> str:
            calls.append(customer)
            await asyncio.sleep(0.01)
            return f"{number} of {customer}"

        await two.cache.set("invoice/1", "stored without its customer")
        for _ in range(2):
            assert await invoice("north", 1) == "1 of north"
        assert (calls, client_log()) == (["north"], [])
        customers = ["south", "north", "east"] * 5
        found = await asyncio.gather(*(invoice(each, 1) for each in customers))
        assert found == [f"1 of {each}" for each in customers]
        (warning,) = client_log()
        assert "Put {customer} into the key" in warning
        assert await invoice("south", 1) == await two.cache.get("invoice/1") == "1 of south"
        assert await invoice.forget(number=1)

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


def test_attribute_that_only_a_tag_names__separates_results_unless_ignored(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        def shop_of(order: Any, shop: int = 0) -> list[int]:
            return [order.shop, shop]

        tags = ["shop/{order.shop}", "via/{shop}"]
        function = client.cache.cached("order/{order.id}", tags=tags, ignore=["shop"])(shop_of)
        assert function(SimpleNamespace(id=1, shop=1)) == [1, 0]
        assert function(SimpleNamespace(id=1, shop=2)) == [2, 0]
        assert function(SimpleNamespace(id=1, shop=2), shop=9) == [2, 0]

    run_blocking(tmp_path, scenario)


def test_instance_or_class_is_not_in_the_key__is_refused_however_it_is_bound() -> None:
    class Customer:
        id = 7

        def __call__(self, year: int) -> None: ...

        def closure(self) -> Callable[[int], int]:
            return lambda year: self.id + year

    def class_method(cls: Any, year: int) -> None: ...

    ann = Customer()
    bound = (ann, ann.__call__, partial(Customer.__call__, ann), ann.closure())
    for function in (Customer.__call__, *bound):
        with pytest.raises(Invalid, match=r"\{self.id\}.*ignore=\['self'\]"):
            cached(function, "{year}")
        assert cached(function, "{year}", ignore=["self"]).key(year=1) == "1"
    assert {cached(function, "{self.id}/{year}").key(1) for function in bound} == {"7/1"}
    with pytest.raises(Invalid, match=r"\{cls.__name__\}.*ignore=\['cls'\]"):
        cached(class_method, "{year}")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("value", [Kind.A, "ann@example.org", None, datetime(2026, 1, 2, 3)])
def test_tag__can_be_forgotten_in_escaped_and_in_plain_form(tmp_path: Path, value: Any) -> None:
    def scenario(client: sync.Client) -> None:
        @client.cache.cached("plan/{plan}", tags=["plan/{plan}"])
        def price(plan: Any) -> int:
            return 7

        for tag in (price.key(value), f"plan/{value}"):
            price(value)
            assert client.cache.get(price.key(value)) == 7
            client.cache.forget(tag)
            assert client.cache.get(price.key(value)) is None

    run_blocking(tmp_path, scenario)


def test_both_spellings_of_the_tags_exceed_the_limit__the_result_is_not_cached(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def scenario(client: sync.Client) -> None:
        @client.cache.cached("k", ttl=60, stale=5, tags=[f"{n}/{{path}}" for n in range(8)])
        def name(path: Path) -> str:
            return path.name

        assert [name(Path("/a")), name(Path("/a")), client.cache.get("k")] == ["a", "a", None]
        assert [name(Path("b")), client.cache.get("k")] == ["b", "b"]
        assert sum("a result is not cached" in each for each in caplog.messages) == 1

    run_blocking(tmp_path, scenario)


def test_tag_names_an_object_that_its_text_may_not_identify__is_refused() -> None:
    def show(user: Any) -> None: ...

    for user, ignore in ((User(5), []), (object(), ["user"])):
        with pytest.raises(Invalid, match=r"Name an attribute, as in \{user.id\}"):
            cached(show, "k", tags=["user/{user}"], ignore=ignore)(user)


def test_cached_function_of_the_asyncio_client__is_a_coroutine_function(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        class Bank:
            @one.cache.cached("rate/{currency}", ignore=["self"])
            async def rate(self, currency: str) -> int:
                return 7

        plain = one.cache.cached("plain")(lambda: 5)
        for function in (Bank.rate, Bank().rate, plain):
            assert inspect.iscoroutinefunction(function)
        assert list(inspect.signature(Bank.rate).parameters) == ["self", "currency"]
        assert list(inspect.signature(Bank().rate).parameters) == ["currency"]
        with mock.patch.object(Bank, "rate", return_value=8):
            assert await Bank().rate("eur") == 8
        assert [await Bank().rate("eur"), await plain()] == [7, 5]

    run_with_cache_clients(tmp_path, scenario)


def test_plain_function_with_an_argument_named_cls__key_and_forget_take_it() -> None:
    def pupils(cls: str, year: int) -> None: ...

    function = cached(pupils, "{cls}/{year}")
    assert function.key("5a", 2026) == function.forget(cls="5a", year=2026) == "5a/2026"


def square(n: int) -> int:
    return n * n


square = cached(square, "{n}")


@dataclass
class Account:
    id: int

    def number(self) -> int:
        return self.id

    number = cached(number, "{self.id}")


def test_cached_function_or_method__is_pickled_by_name() -> None:
    assert pickle.loads(pickle.dumps(square)) is square
    assert pickle.loads(pickle.dumps(Account(5).number))() == 5
    assert not inspect.iscoroutinefunction(square)


def test_decorator_is_misused__the_error_shows_the_right_form() -> None:
    async def rate() -> None: ...

    with pytest.raises(Invalid, match=r'not a function: write @client.cache.cached\("item'):
        cache.Cache.cached(None, rate)


def test_async_def_under_the_blocking_client__warns_and_can_still_be_forgotten(
    tmp_path: Path,
) -> None:
    def scenario(client: sync.Client) -> None:
        async def rate(currency: str) -> None: ...

        with pytest.warns(UserWarning, match="the blocking client cannot await") as caught:
            function = client.cache.cached("rate/{currency}")(rate)
        assert caught[0].filename == __file__
        client.cache.set("rate/eur", 7)
        assert function.forget("eur")

    run_blocking(tmp_path, scenario)


LAZY_ANNOTATIONS = """
import inspect
from dataclasses import dataclass
from dss.client.cache.cached import Cached, CacheSpec

def cached(key, **options):
    async def get_or_load(key, load, *, type, tags):
        return type.type
    return lambda function: Cached(function, CacheSpec.of(key, (), **options), get_or_load, str)

def scope():
    @dataclass
    class Product:
        id: int

        @classmethod
        @cached("product/{id}", ignore=["cls", "request"])
        async def find(cls, id: int, request: OnlyForTypeCheckers = None) -> list[Product]: ...

    assert inspect.iscoroutinefunction(Product.find)
    assert Product.find.key(7) == "product/7"
    import asyncio
    assert asyncio.run(Product.find(7)) == list[Product]

scope()
"""


@pytest.mark.slow
@pytest.mark.smoke
def test_lazy_annotations_and_classmethod__work() -> None:
    done = subprocess.run([sys.executable, "-c", LAZY_ANNOTATIONS], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
