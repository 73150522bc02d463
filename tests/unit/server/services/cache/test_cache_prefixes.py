"""Listing keys by prefix, and deleting them by name or prefix, over the stream and HTTP."""

from pathlib import Path
from typing import Any

import pytest

from dss.base import limits
from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_streams import Setting, run_with_cache_streams


async def put(stream: RawStream, *keys: str, **more: Any) -> None:
    responses = await stream.request_many(
        *[("set", {"key": key, "value": b"1", **more}) for key in keys]
    )
    assert {status for status, _ in responses} == {201}


async def pages(stream: RawStream, op: str, **args: Any) -> list[dict[str, Any]]:
    found, after = [], ""
    while True:
        status, page = await stream.one(op, after=after, **args)
        assert status == 200, page
        found.append(page)
        if page["next"] is None:
            return found
        after = page["next"]


def test_keys__every_node_and_http_list_the_same_pages(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        wanted = [f"price/ü {n}" for n in range(7)]
        await put(one, *wanted, "prices", "x")
        await put(one, "price/short", ttl_ms=100)
        while (await two.one("get", key="price/short"))[0] == 200:
            pass
        for stream in (one, two):
            found = await pages(stream, "keys", prefix="price/", limit=3)
            assert sorted(key for page in found for key in page["keys"]) == wanted
            assert len(found) >= 3
        _, everything = await one.one("keys")
        assert sorted(everything["keys"]) == [*wanted, "prices", "x"]
        url = f"{setting.urls[1]}/v1/cache:keys"
        query = {"prefix": "price/ü", "limit": "1000"}
        async with setting.http.get(url, params=query) as got:
            page = await got.json()
            assert (sorted(page["keys"]), page["next"]) == (wanted, None)
        for wrong in ({"limit": "0"}, {"limit": "x"}, {"prefix": "x" * 257}):
            async with setting.http.get(url, params=wrong) as got:
                assert got.status == 422, wrong
                assert next(iter(wrong)) in (await got.json())["detail"]

    run_with_cache_streams(tmp_path, scenario)


def test_delete_many__returns_a_result_per_key(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await put(one, "a", "b", "c")
        await two.one("get", key="b")
        status, response = await one.one("delete_many", keys=["a", "none", "b"])
        assert status == 200
        assert [result["ok"] for result in response["results"]] == [True, False, True]
        assert response["results"][1]["code"] == "not_found"
        reads = await two.request_many(*[("get", {"key": key}) for key in "abc"])
        assert [status for status, _ in reads] == [404, 404, 200]
        url = f"{setting.urls[1]}/v1/cache:delete"
        async with setting.http.post(url, json={"keys": ["c", "a"]}) as got:
            results = (await got.json())["results"]
            assert [result["ok"] for result in results] == [True, False]

    run_with_cache_streams(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_delete_prefix__deletes_all_matching_keys_and_no_others(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await put(one, *(f"many/{n}" for n in range(1_100)))
        await put(one, "other", "many")
        await put(one, "forgotten", tags=["t"])
        await one.one("forget", tags=["t"])
        found = await pages(two, "delete_prefix", prefix="many/")
        assert sum(page["deleted"] for page in found) == 1_100
        assert len(found) > 1, "a page is bounded"
        assert (await two.one("keys", prefix="many/"))[1] == {"keys": [], "next": None}
        url = f"{setting.urls[1]}/v1/cache:delete-prefix"
        async with setting.http.post(url, json={}) as got:
            assert got.status == 422, "deleting everything needs an explicit empty prefix"
        async with setting.http.post(url, json={"prefix": ""}) as got:
            assert await got.json() == {"deleted": 2, "next": None}

    run_with_cache_streams(tmp_path, scenario)


def test_delete_prefix__ends_the_load_leases_of_its_keys_at_every_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        keys = [*(f"row/{n}" for n in range(20)), "other"]
        claims = await one.request_many(*[("claim", {"key": key}) for key in keys])
        monkeypatch.setattr(limits, "BATCH_ITEMS_MAX", 3)
        assert await pages(two, "delete_prefix", prefix="row/") == [{"deleted": 0, "next": None}]
        writes = [
            ("set", {"key": key, "value": b"old", "claim": body["claim"]})
            for key, (_, body) in zip(keys, claims, strict=True)
        ]
        assert [status for status, _ in await one.request_many(*writes)] == [412] * 20 + [201]

    run_with_cache_streams(tmp_path, scenario)


def test_incr_without_create__a_missing_or_invalidated_counter_is_404(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await put(one, "n", tags=["t"])
        assert (await two.one("incr", key="n", create=False))[1]["value"] == 2
        await one.one("forget", tags=["t"])
        url = f"{setting.urls[1]}/v1/cache:incr"
        for key in ("n", "none"):
            async with setting.http.post(url, json={"key": key, "create": False}) as got:
                assert (got.status, (await got.json())["code"]) == (404, "not_found")
            assert (await one.one("get", key=key))[0] == 404

    run_with_cache_streams(tmp_path, scenario)


UUID = "0b9d3c1e-7a52-4f0e-9c11-5d2f6e8a4b70"
TASK_STATE = {
    "dss/results/mail/17": b"{}",
    "dss/django-tasks/mail/17": b"{}",
    "dss/schedules/mail/digest": b"{}",
    "celery/revoked/7": b"1",
    "celery/task/7": b"compressed",
    "celery/eu_group/7": b"compressed",
    "celery/exchange/orders": b"[]",
    "celery/moved-to-redis": b"true",
    "dramatiq/results/add/7": b"3",
    "dramatiq/limits/mutex": b"true",
    f"limits/rate-limit:fixed:{'a' * 64}": b"1",
    "shop/chord/7/counter": b"1",
    "shop/exchange/orders": b'[[{"exchange":"orders","exchange_type":"topic"},null]]',
    f"shop/message/{'a' * 32}/0": b"chunk",
    f"shop/eu:task/{UUID}": b"compressed",
    "shop/task/order-7": b'{"status": "SUCCESS", "task_id": "order-7"}',
    f"shop/task/order-8/{'a' * 32}/0": b"chunk",
    f"shop/results/add/{UUID}": b"3",
    "shop/limits/mutex": b'{"value":1,"writes":1,"write_ids":["a"]}',
}
CACHED_VALUES = (
    "price/42", "shop/task/7", "shop/group/7", "shop/results/2027/january", "shop/limits/7",
    "rates/exchange/usd", "flask::view/revoked", f"django::1:page/task/{UUID}", "celery/page",
)  # fmt: skip


async def fill(stream: RawStream) -> None:
    values = TASK_STATE | dict.fromkeys(CACHED_VALUES, b"1")
    await stream.request_many(*[("set", {"key": key, "value": values[key]}) for key in values])
    as_json = {"value": b'{"task_id": 7}', "content_type": "application/json"}
    assert (await stream.one("set", key=f"api/task/{UUID}", **as_json))[0] < 300


async def remaining(stream: RawStream) -> set[str]:
    return set((await stream.one("keys"))[1]["keys"])


def test_clearing_the_cache__spares_task_state_but_no_similar_key(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        expected = {"deleted": len(CACHED_VALUES) + 1, "kept": len(TASK_STATE), "next": None}
        await fill(one)
        assert await pages(two, "delete_prefix", prefix="") == [expected]
        assert await remaining(one) == TASK_STATE.keys()
        await fill(one)
        url = f"{setting.urls[1]}/v1/cache:delete-prefix"
        async with setting.http.post(url, json={"prefix": ""}) as got:
            assert await got.json() == expected
        await pages(two, "delete_prefix", prefix="", keep_control_state=False)
        assert await remaining(one) == set()

    run_with_cache_streams(tmp_path, scenario)


def test_delete_prefix__deletes_task_state_only_if_the_prefix_names_it(tmp_path: Path) -> None:
    naming = (
        "dss/results/", "dss/schedules/mail/", "celery/", "dramatiq/", "shop/chord", "shop/task/",
        "shop/eu:task/", "shop/results/add/", "shop/message/", "limits/rate-limit:",
    )  # fmt: skip

    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await fill(one)
        for prefix in ("d", "celery", "shop/", "shop/ta", "limits/"):
            await pages(two, "delete_prefix", prefix=prefix)
        for prefix in naming:
            await pages(two, "delete_prefix", prefix=prefix, keep_control_state=True)
        assert await remaining(one) >= TASK_STATE.keys()
        for prefix in naming:
            await pages(two, "delete_prefix", prefix=prefix)
            assert not [key for key in await remaining(one) if key.startswith(prefix)]

    run_with_cache_streams(tmp_path, scenario)


def test_clearing_the_cache__ends_the_load_lease_of_a_key_named_like_a_result(
    tmp_path: Path,
) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        _, lease = await one.one("claim", key="shop/task/7")
        await pages(two, "delete_prefix", prefix="")
        status, _ = await one.one("set", key="shop/task/7", value=b"old", claim=lease["claim"])
        assert status == 412

    run_with_cache_streams(tmp_path, scenario)
