"""`/v1/cache:stream` over real WebSockets to two real nodes: responses and synchronous hits."""

import asyncio
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from dss.base import limits
from dss.base.errors import TooLarge
from dss.base.limits import STREAM_MESSAGE_BYTES_MAX, VALUE_BYTES_MAX
from dss.client import connect
from dss.server.api.cache.stream import PATH, CacheStream
from dss.server.api.common.audit import AuditLog
from dss.server.api.common.callers import Caller
from helpers.clients.packed_commands import requests_of
from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_streams import Setting, run_with_cache_streams
from helpers.waiting import until


def test_set_get_delete__bytes_type_and_version_travel_between_nodes(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        value = bytes(range(256))
        status, made = await one.one("set", key="a/b c", value=value, content_type="image/x")
        assert status == 201
        found = {"value": value, "version": made["version"], "content_type": "image/x"}
        for stream in (one, two, two):
            assert await stream.one("get", key="a/b c") == (200, found)
        async with setting.http.get(f"{setting.urls[1]}/v1/cache/a%2Fb%20c") as got:
            assert (await got.read(), got.headers["ETag"]) == (value, f'"{made["version"]}"')
        status, changed = await two.one("set", key="a/b c", value=b"")
        assert (status, changed["version"] > made["version"]) == (200, True)
        status, found = await one.one("get", key="a/b c")
        assert (found["value"], found["content_type"]) == (b"", "application/octet-stream")
        assert await one.one("delete", key="a/b c") == (204, None)
        for op in ("get", "delete"):
            status, missing = await two.one(op, key="a/b c")
            assert (status, missing["code"]) == (404, "not_found")

    run_with_cache_streams(tmp_path, scenario)


def test_conditions__304_and_412_on_hits_and_misses(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        _, made = await one.one("set", key="k", value=b"1", if_none_match="*")
        version = made["version"]
        for _ in range(2):  # the first read goes to the home; the second is a local hit
            fresh = await two.one("get", key="k", if_none_match=[5_000, version])
            assert fresh == (304, {"version": version})
            status, problem = await two.one("get", key="k", if_match=[5_000])
            assert (status, problem["code"], problem["version"]) == (
                412, "precondition_failed", version,
            )  # fmt: skip
        status, problem = await two.one("set", key="k", value=b"2", if_none_match="*")
        assert (status, problem["version"]) == (412, version)
        assert (await two.one("set", key="k", value=b"2", if_match=[version]))[0] == 200
        assert (await one.one("delete", key="k", if_match=[version]))[0] == 412

    run_with_cache_streams(tmp_path, scenario)


def test_any_key_and_a_ttl_of_0__accepted_by_every_op(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        for key in ("https://example.org/a", "/index.html", "a//b", "..", "tag:"):
            assert (await one.one("set", key=key, value=b"5"))[0] == 201
            status, counted = await two.one("incr", key=key)
            assert (status, counted["value"]) == (200, 6)
            _, many = await one.one("get_many", keys=[key])
            assert many["results"][0]["value"] == b"6"
            gone = await two.one("set", key=key, value=b"7", ttl_ms=0)
            assert gone == (200, {"version": 0})
            assert (await one.one("get", key=key))[0] == 404
            assert (await one.one("incr", key=key, ttl_ms=0))[1]["value"] == 1
            assert (await two.one("delete", key=key))[0] == 404
            items = [{"key": key, "value": b"8"}, {"key": key + "x", "value": b"9", "ttl_ms": 0}]
            _, many = await two.one("set_many", items=items)
            assert [result["ok"] for result in many["results"]] == [True, True]
            assert (await one.one("get", key=key + "x"))[0] == 404
            assert (await one.one("delete", key=key))[0] == 204

    run_with_cache_streams(tmp_path, scenario)


def test_incr_on_two_nodes_at_once__counts_every_one(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        incr = ("incr", {"key": "n", "delta": 2})
        await asyncio.gather(one.request_many(*[incr] * 20), two.request_many(*[incr] * 20))
        status, counted = await one.one("incr", key="n", delta=0)
        assert (status, counted["value"]) == (200, 80)
        await one.one("set", key="text", value=b"x")
        status, problem = await one.one("incr", key="text")
        assert (status, problem["code"]) == (422, "invalid")

    run_with_cache_streams(tmp_path, scenario)


def test_batches__results_in_order_with_bytes(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        items = [
            {"key": "a", "value": b"\xff", "content_type": "x/y"},
            {"key": "b", "value": b"2", "ttl_ms": 60_000},
        ]
        status, response = await one.one("set_many", items=items)
        versions = [result["version"] for result in response["results"]]
        assert (status, [result["key"] for result in response["results"]]) == (200, ["a", "b"])
        await two.one("get", key="b")  # now one key is cached on this node and the other is not
        for _ in range(2):
            status, response = await two.one("get_many", keys=["a", "none", "b"])
            first, missing, last = response["results"]
            assert first == {
                "ok": True, "key": "a", "version": versions[0], "value": b"\xff",
                "content_type": "x/y",
            }  # fmt: skip
            assert (missing["ok"], missing["code"]) == (False, "not_found")
            assert (last["value"], last["version"]) == (b"2", versions[1])

    run_with_cache_streams(tmp_path, scenario)


def test_hit__is_served_synchronously_by_submit(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.one("set", key="hot", value=b"1")
        service = setting.made.nodes["cache-2"].service
        await until(lambda: service.readiness() is None)
        await two.one("get", key="hot")
        assert service.lookup("hot") is not None
        connection = FakeConnection()
        stream = CacheStream(service, connection)  # type: ignore[arg-type]
        requests = requests_of([[1, "get", {"key": "hot"}], [2, "get_many", {"keys": ["hot"]}]])
        stream.submit(requests, None)
        [frame] = connection.frames  # nothing has run but submit
        assert [(number, status) for number, status, _ in frame] == [(1, 200), (2, 200)]
        assert frame[0][2].value == b"1"
        await one.one("set", key="hot", value=b"2")  # invalidates the copy
        stream.submit(requests_of([[3, "get", {"key": "hot"}]]), None)
        await until(lambda: len(connection.frames) > 1)
        assert connection.frames[1][0][2].value == b"2"

    run_with_cache_streams(tmp_path, scenario)


class FakeConnection:
    """The part of a StreamConnection that StreamDispatcher uses."""

    def __init__(self) -> None:
        self.caller = Caller(None, "127.0.0.1", AuditLog())
        self.pending: list[Any] = []
        self.frames: list[list[Any]] = []

    def respond(self, *response: Any) -> None:
        self.pending.append(response)

    def flush(self) -> None:
        if self.pending:
            self.frames.append(self.pending)
            self.pending = []


def test_many_requests_of_one_message__few_frames(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        keys = [f"k{n}" for n in range(64)]
        responses = await one.request_many(
            *[("set", {"key": key, "value": key.encode()}) for key in keys]
        )
        assert {status for status, _ in responses} == {201}
        await one.request_many(*[("get", {"key": key}) for key in keys])
        one.frames = []
        responses = await one.request_many(*[("get", {"key": key}) for key in keys])
        assert [body["value"] for _, body in responses] == [key.encode() for key in keys]
        assert one.frames == [one.frames[0]]

    run_with_cache_streams(tmp_path, scenario)


@pytest.mark.parametrize(
    ("op", "args", "status", "field"),
    [
        ("get", {"key": ""}, 422, None),
        ("get", {"key": "k" * 257}, 422, None),
        ("get", {}, 422, "key"),
        ("get", {"key": "k", "if_match": "abc"}, 422, "if_match"),
        ("set", {"key": "k"}, 422, "value"),
        ("set", {"key": "k", "value": "text"}, 422, "value"),
        ("set", {"key": "k", "value": b"", "ttl_ms": 99}, 422, "ttl_ms"),
        ("set", {"key": "k", "value": b"", "content_type": "x" * 257}, 422, "content_type"),
        ("set", {"key": "k", "value": b"", "content_type": "x\r\nY: 1"}, 422, "content_type"),
        ("set", {"key": "k", "value": b"x" * (VALUE_BYTES_MAX + 1)}, 413, None),
        ("delete", {"key": "k", "ttl_ms": 1_000}, 422, "ttl_ms"),
        ("incr", {"key": "k", "delta": 1.5}, 422, "delta"),
        ("get_many", {"keys": []}, 422, "keys"),
        ("get_many", {"keys": ["k"] * 1_001}, 422, "keys"),
        ("set_many", {"items": [{"key": "a", "value": 1}]}, 422, "items[0].value"),
        ("put", {"key": "k"}, 422, None),
    ],
)
def test_invalid_request__fails_without_affecting_the_others(
    tmp_path: Path, op: str, args: dict[str, Any], status: int, field: str | None
) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        wrong, right = await one.request_many((op, args), ("incr", {"key": "n"}))
        assert (wrong[0], wrong[1].get("field")) == (status, field), wrong
        assert wrong[1]["code"] == ("invalid" if status == 422 else "too_large")
        assert right[0] == 200

    run_with_cache_streams(tmp_path, scenario)


def test_largest_value__round_trips(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        value = b"x" * VALUE_BYTES_MAX
        assert (await one.one("set", key="k", value=value))[0] == 201
        assert (await two.one("get", key="k"))[1]["value"] == value

    run_with_cache_streams(tmp_path, scenario)


def test_values_too_large_together__413(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "STREAM_MESSAGE_BYTES_MAX", 1_000)

    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.one("set", key="k", value=b"x" * 600)
        for stream in (one, two):
            for _ in range(2):  # first through the home, then from local copies
                status, problem = await stream.one("get_many", keys=["k", "k"])
                assert (status, problem["code"], problem["limit"]) == (413, "too_large", 1_000)

    run_with_cache_streams(tmp_path, scenario)


def test_home_fails__another_node_serves_its_keys_and_other_keys_do_not_wait(
    tmp_path: Path,
) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        far = setting.made.key_at("cache-2")
        near = setting.made.key_at("cache-1")
        await setting.made.stop("cache-2")
        lost, kept = await one.request_many(
            ("set", {"key": far, "value": b"1"}), ("incr", {"key": near})
        )
        assert (lost[0], kept[0]) == (201, 200)

    run_with_cache_streams(tmp_path, scenario)


def test_client_disconnects_with_writes_in_flight__they_complete(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.send(*[("incr", {"key": "n"})] * 10)
        await one.ws.close()
        for _ in range(200):
            status, counted = await two.one("get", key="n")
            if status == 200 and counted["value"] == b"10":
                return
            await asyncio.sleep(0.01)
        raise AssertionError(f"{status} {counted}")

    run_with_cache_streams(tmp_path, scenario)


def test_tokens__checked_at_the_handshake(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        async with (
            aiohttp.ClientSession() as stranger,
            stranger.get(setting.urls[0] + PATH) as refused,
        ):
            assert refused.status == 401
        assert (await one.one("incr", key="n"))[0] == 200

    run_with_cache_streams(tmp_path, scenario)


def test_sdk__all_operations_use_only_the_stream(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        async with connect(setting.urls, token="secret") as client:
            cache = client.cache
            assert await cache.get("k", default=5) == 5
            for value in (b"\x00\xff", "text ü", {"a": [1, None]}, 17):
                etag = await cache.set("k", value, ttl=60)
                assert await cache.get("k") == value
            assert etag == f'"{(await one.one("get", key="k"))[1]["version"]}"'
            values = await asyncio.gather(*(cache.get("k") for _ in range(50)))
            assert values == [17] * 50
            assert (await cache.delete("k"), await cache.delete("k")) == (True, False)
            with pytest.raises(TooLarge):
                await cache.set("k", b"x" * (VALUE_BYTES_MAX + 1))
            with pytest.raises(TooLarge):
                await cache.set("k", b"x" * (STREAM_MESSAGE_BYTES_MAX + 1))
            assert await cache.get("k") is None
        seen = b"".join(registry.render() for registry in setting.registries)
        assert b'method="PUT"' not in seen
        assert b'route="/v1/cache/{key}"' not in seen

    run_with_cache_streams(tmp_path, scenario)


def test_node_stops_serving__a_pending_set_gets_504_and_a_later_one_503(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        service, key = setting.made.nodes["cache-1"].service, setting.made.key_at("cache-1")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(service.memory, "start_write", lambda *args: None)
            pending = asyncio.create_task(one.one("set", key=key, value=b"1"))
            await until(lambda: service.core.directory.open_transactions)
        service.reset("a test resets the cache")
        status, body = await pending
        assert (status, body["code"]) == (504, "indeterminate")
        status, body = await one.one("set", key=key, value=b"2")
        assert (status, body["code"]) == (503, "unavailable")

    run_with_cache_streams(tmp_path, scenario)
