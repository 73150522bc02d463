"""The SDK's cache against real nodes, over the stream and over HTTP."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from dss.base.errors import Conflict, Invalid
from dss.client import Client, sync
from helpers.in_process.cache_client import run_blocking, run_with_cache_clients

KEYS = [
    "plain",
    "a/b c",
    "https://example.org/a?b=1&c=%2F#d",
    "/index.html",
    "a//b",
    "..",
    "tag:",
    "ü+",
]
stream_and_http = pytest.mark.parametrize("over_http", [False, True])


@dataclass
class Price:
    eur: int
    since: datetime


async def listed(keys: AsyncIterator[str]) -> list[str]:
    return sorted([key async for key in keys])


@pytest.mark.slow
@pytest.mark.smoke
@stream_and_http
def test_key__can_be_any_text(tmp_path: Path, over_http: bool) -> None:
    async def scenario(one: Client, two: Client) -> None:
        for number, key in enumerate(KEYS):
            await one.cache.set(key, {"n": number}, ttl=60)
        assert [await two.cache.get(key) for key in KEYS] == [{"n": n} for n in range(len(KEYS))]
        assert all([await one.cache.delete(key) for key in KEYS])
        assert [await two.cache.get(key) for key in KEYS] == [None] * len(KEYS)

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


@stream_and_http
def test_value__is_decoded_to_the_requested_type(tmp_path: Path, over_http: bool) -> None:
    async def scenario(one: Client, two: Client) -> None:
        price = Price(7, datetime(2026, 1, 2, tzinfo=UTC))
        await one.cache.set("price", price)
        assert await two.cache.get("price") == {"eur": 7, "since": "2026-01-02T00:00:00Z"}
        assert await two.cache.get("price", type=Price) == price
        assert await two.cache.get("price", "none", type=list[int]) == "none"
        for value in (b"\xff\0", "text", 5, None, [1, "a"]):
            await one.cache.set("k", value)
            assert await two.cache.get("k", "none") == value
        await one.cache.incr("n", 5)
        assert await two.cache.get("n", type=int) == 5

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


@stream_and_http
def test_put_with_if_version__is_a_compare_and_swap(tmp_path: Path, over_http: bool) -> None:
    async def scenario(one: Client, two: Client) -> None:
        version = await one.cache.set("cart", ["tea"], ttl=60)
        entry = await two.cache.entry("cart")
        assert entry is not None
        assert (entry.value, entry.version) == (["tea"], version)
        assert entry.ttl is not None
        assert 0 < entry.ttl <= 60
        newer = await two.cache.set("cart", ["milk"], if_version=entry.version)
        with pytest.raises(Conflict, match="its version is") as refused:
            await one.cache.set("cart", ["bread"], if_version=entry.version)
        assert refused.value.code == "precondition_failed"
        with pytest.raises(Conflict):
            await one.cache.set("cart", ["bread"], if_version=version, ttl=0)
        stayed = await one.cache.entry("cart")
        assert stayed is not None
        assert (stayed.value, stayed.ttl) == (["milk"], None)
        await one.cache.set("cart", ["bread"], if_version=int(newer.strip('"')))
        assert await two.cache.get("cart") == ["bread"]
        assert await one.cache.entry("none") is None
        with pytest.raises(Conflict):
            await one.cache.set("none", 1, if_version=newer)

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


@stream_and_http
def test_add__stores_only_if_the_key_is_missing(tmp_path: Path, over_http: bool) -> None:
    async def scenario(one: Client, two: Client) -> None:
        assert await one.cache.add("k", 1, ttl=60)
        assert not await two.cache.add("k", 2)
        assert await two.cache.get("k") == 1

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


@stream_and_http
def test_ttl__touch_replaces_it_and_incr_from_created_keeps_it(
    tmp_path: Path, over_http: bool
) -> None:
    async def ttl(client: Client, key: str) -> float | None:
        entry = await client.cache.entry(key)
        assert entry is not None
        return entry.ttl

    async def scenario(one: Client, two: Client) -> None:
        assert not await one.cache.touch("k", 60)
        await one.cache.set("k", "v", ttl=60)
        assert await two.cache.touch("k", 3_600)
        assert (await ttl(one, "k") or 0) > 60
        assert await two.cache.touch("k", None)
        assert await ttl(one, "k") is None
        assert await one.cache.get("k") == "v"
        assert await two.cache.touch("k", 0)
        assert await one.cache.get("k") is None

        assert await one.cache.incr("window", ttl=60, ttl_from="created") == 1
        assert await two.cache.incr("window", 2, ttl=3_600, ttl_from="created") == 3
        assert (await ttl(one, "window") or 0) <= 60
        assert await two.cache.incr("window", -1, ttl=3_600) == 2
        assert (await ttl(one, "window") or 0) > 60

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


@stream_and_http
def test_multi_key_calls__put_get_and_delete(tmp_path: Path, over_http: bool) -> None:
    async def scenario(one: Client, two: Client) -> None:
        values: dict[str, Any] = {f"k/{n}": [n] for n in range(30)} | {"b": b"\xff", "t": "text"}
        versions = await one.cache.set_many(values, ttl=60)
        assert versions.keys() == values.keys()
        assert await two.cache.get_many([*values, "none"]) == values
        entry = await two.cache.entry("b")
        assert entry is not None
        assert entry.version == versions["b"]
        assert await two.cache.delete_many(["b", "t", "none"]) == 2
        assert await one.cache.get_many(["b", "t", "k/1"]) == {"k/1": [1]}
        assert await one.cache.get_many([]) == {}

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


def test_values_exceed_one_response__get_many_returns_all(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        values = {f"k/{n}": bytes([n]) * 1_000_000 for n in range(6)}
        await one.cache.set_many(values)
        assert await two.cache.get_many(values) == values

    run_with_cache_clients(tmp_path, scenario)


def test_get_many_with_a_type__decodes_values_and_leaves_out_those_that_do_not_match(
    tmp_path: Path,
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        await one.cache.set_many({"pair": [1, 2], "text": "no pair", "triple": [1, 2, 3]})
        keys = ["pair", "text", "triple", "missing"]
        assert await two.cache.get_many(keys, type=tuple[int, int]) == {"pair": (1, 2)}

    run_with_cache_clients(tmp_path, scenario)


def test_put_many_with_an_invalid_key__names_it_and_stores_the_others(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        with pytest.raises(Invalid) as refused:
            await one.cache.set_many({"a": 1, "": 2, "c": 3})
        assert refused.value.extra["failed"] == [""]
        assert await two.cache.get_many(["a", "c"]) == {"a": 1, "c": 3}

    run_with_cache_clients(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
@stream_and_http
def test_prefix__its_keys_are_listed_and_deleted_and_no_others(
    tmp_path: Path, over_http: bool
) -> None:
    async def scenario(one: Client, two: Client) -> None:
        keys = [f"customer/7/{n}" for n in range(30 if over_http else 1_100)]
        await one.cache.set_many(dict.fromkeys([*keys, "customer/70/1", "x"], 1), ttl=60)
        assert await listed(two.cache.keys("customer/7/")) == sorted(keys)
        assert await two.cache.delete_prefix("customer/7/") == len(keys)
        assert await listed(one.cache.keys()) == ["customer/70/1", "x"]
        assert await one.cache.clear() == 2
        assert await listed(one.cache.keys()) == []

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


@stream_and_http
def test_forget__invalidates_the_keys_with_that_tag(tmp_path: Path, over_http: bool) -> None:
    async def scenario(one: Client, two: Client) -> None:
        await one.cache.set("a", 1, ttl=60, tags=["shop/1", "red & blue"])
        await two.cache.set_many({"b": 2, "c": 3}, tags=["shop/2"])
        await one.cache.add("d", 4, tags=["shop/2"])
        assert await two.cache.get_many([*"abcd"]) == {"a": 1, "b": 2, "c": 3, "d": 4}
        await two.cache.forget("red & blue")
        assert await one.cache.get_many([*"abcd"]) == {"b": 2, "c": 3, "d": 4}
        await two.cache.forget("shop/2", "shop/1")
        assert await one.cache.get_many([*"abcd"]) == {}
        assert await one.cache.add("d", 5)

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


def test_blocking_client__supports_all_operations(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        cache = client.cache
        cache.set_many({"a": 1, "b": 2}, ttl=60)
        entry = cache.entry("a")
        assert entry is not None
        assert cache.set("a", 3, if_version=entry.version)
        assert not cache.add("a", 4)
        assert cache.touch("a", 50)
        assert cache.incr("a", 2) == 5
        assert sorted(cache.keys()) == ["a", "b"]
        assert cache.get_many([*"ab"]) == {"a": 5, "b": 2}
        cache.set("t", 1, tags=["x"])
        cache.forget("x")
        assert cache.get("t") is None
        assert cache.delete_many(["a"]) == 1
        assert cache.delete_prefix("b") == 1

    run_blocking(tmp_path, scenario)


def test_incr__a_json_number_stays_a_number_and_text_stays_text(tmp_path: Path) -> None:
    async def scenario(one: Client, two: Client) -> None:
        await one.cache.set_many({"number": 5, "text": "5"}, tags=["t"])
        for key in ("number", "text", "new"):
            await two.cache.incr(key, -5)
        found = await one.cache.get_many(["number", "text", "new"])
        assert found == {"number": 0, "text": "0", "new": "-5"}
        await two.cache.forget("t")
        assert await one.cache.get("number") is None

    run_with_cache_clients(tmp_path, scenario)


@pytest.mark.parametrize("keys", ["ab", b"ab"])
def test_one_string_as_a_list_of_keys__is_refused(tmp_path: Path, keys: Any) -> None:
    async def scenario(one: Client, two: Client) -> None:
        values = {"a": 1, "b": 2, "ab": 3}
        await one.cache.set_many(values)
        for call in (one.cache.get_many, one.cache.delete_many):
            with pytest.raises(Invalid, match="keys takes a list of strings, not one"):
                await call(keys)
        assert await two.cache.get_many(values) == values

    run_with_cache_clients(tmp_path, scenario)


def test_set_and_put__are_the_same_operation_in_both_clients(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        version = client.cache.set("a", 1)
        client.cache.set("a", 2, if_version=version)
        assert client.cache.set_many({"b": 3}).keys() == {"b"}
        assert client.cache.set_many({"c": 4}).keys() == {"c"}
        client.run(lambda inner: inner.cache.set("d", 5))
        assert client.cache.get_many(["a", "b", "c", "d"]) == {"a": 2, "b": 3, "c": 4, "d": 5}

    run_blocking(tmp_path, scenario)


def test_timedelta__is_accepted_for_every_duration(tmp_path: Path) -> None:
    minute, hour = timedelta(minutes=1), timedelta(hours=1)

    async def scenario(one: Client, two: Client) -> None:
        cache = one.cache
        await cache.set("set", 1, ttl=hour)
        await cache.add("add", 1, ttl=hour)
        await cache.incr("incr", ttl=hour)
        await cache.set_many({"many": 1, "touch": 1, "gone": 1}, ttl=hour)
        await cache.touch("touch", hour)
        await cache.get_or_load("load", lambda: 1, ttl=hour / 2, stale=hour / 2, load_time=minute)
        await cache.set_many({"gone": 1}, ttl=timedelta(0))
        for key in ("set", "add", "incr", "many", "touch", "load"):
            assert 3_000 < (await two.cache.entry(key)).ttl <= 3_600, key
        assert (await cache.claim("gone", wait=minute, load_time=minute, stale=minute)).claim
        with pytest.raises(Invalid, match="not -60"):
            await cache.set("set", 1, ttl=-minute)

    run_with_cache_clients(tmp_path, scenario)
