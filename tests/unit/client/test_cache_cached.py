"""`cached`: functions whose results are in the cache."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, TypedDict

import pytest
from cache_client import run_blocking, run_with_cache_clients

from dss.base.errors import Invalid
from dss.client import Client, caches, sync, sync_cache
from dss.client.cached import Cached, How


class Row(TypedDict):
    id: int
    seen: date


@dataclass
class User:
    id: int


class Kind(Enum):
    A = "a"


def cached(function: Callable[..., Any], key: str, **more: Any) -> Cached[..., Any]:
    """Without a cache."""
    how = How.of(key, more.pop("tags", ()), more.pop("ignore", ()), **more)
    return Cached(function, how, lambda key, load, **_: load(), lambda key: key)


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
        await two.cache.put(item.key(), "of another release")
        assert (await item(1))["id"] == 7

    run_with_cache_clients(tmp_path, scenario)


def test_method__has_the_key_of_its_arguments_and_of_what_is_named_of_its_object(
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


def test_key__is_readable_and_no_value_reaches_into_another_one() -> None:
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


def test_argument_that_no_key_is_made_of__is_named() -> None:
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
    ("key", "more", "why"),
    [
        ("{itm}", {}, "no argument 'itm'; it has: item"),
        ("{item}", {"tags": ["{shop}"]}, "no argument 'shop'"),
        ("{item}", {"ignore": ["shop"]}, "no argument 'shop'"),
        ("{item}", {"tags": "shop"}, "not one str"),
        ("{item", {}, "is no template"),
        ("{}", {}, "has an argument's name"),
        ("{item:>5}", {}, "has an argument's name"),
        ("{item[0]}", {}, "has an argument's name"),
    ],
)
def test_template__what_is_wrong_with_it_is_said(key: str, more: dict[str, Any], why: str) -> None:
    def look_up(item: Any) -> None: ...

    with pytest.raises(Invalid, match=why):
        cached(look_up, key, **more)


@pytest.mark.parametrize("client", [caches.Cache, sync_cache.Cache])
@pytest.mark.parametrize(
    ("more", "why"),
    [
        ({"ttl": -1}, "ttl is 0.1 to"),
        ({"stale": 5}, "give a ttl, too"),
        ({"ttl": 60, "load_time": 0}, "load_time is 0.1 to 600"),
    ],
)
def test_times__what_is_wrong_with_them_is_said_before_any_call(
    client: Any, more: dict[str, Any], why: str
) -> None:
    with pytest.raises(Invalid, match=why):
        client.cached(None, "k", **more)


def test_return_annotation_that_json_cannot_carry__is_refused_at_once() -> None:
    def look_up() -> Path:
        return Path()

    def unknown() -> Nowhere:  # type: ignore[name-defined]  # noqa: F821
        return 1

    for function in (look_up, unknown):
        with pytest.raises(Invalid, match=f"{function.__name__}: .*by type="):
            cached(function, "k")
        assert cached(function, "k", type=str).key() == "k"
