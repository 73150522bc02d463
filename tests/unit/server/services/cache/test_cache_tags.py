"""Tags: an invalidated value is missing on every node, for every operation, permanently."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dss.server.core.mesi.messages import DELETE, INCR, TAG_KEY_PREFIX
from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_streams import Setting, run_with_cache_streams
from helpers.waiting import until


async def statuses(stream: RawStream, *keys: str) -> list[int]:
    return [
        status for status, _ in await stream.request_many(*[("get", {"key": key}) for key in keys])
    ]


def test_forget__all_values_of_the_tag_on_every_node_and_no_others(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.one("set", key="a", value=b"1", tags=["shop/1", "ü, ;="], content_type="x/y")
        await two.one("set", key="b", value=b"1", tags=["shop/2"])
        items = [{"key": "c", "value": b"1", "tags": ["shop/1"]}, {"key": "d", "value": b"1"}]
        status, many = await one.one("set_many", items=items)
        assert [result["ok"] for result in many["results"]] == [True, True]
        for stream in (one, two, two):
            status, found = await stream.one("get", key="a")
            assert (status, found["value"], found["content_type"]) == (200, b"1", "x/y")
            assert await statuses(stream, "a", "b", "c", "d") == [200] * 4
        assert await one.one("forget", tags=["shop/1", "never used"]) == (200, {})
        for stream in (one, two):
            assert await statuses(stream, "a", "b", "c", "d") == [404, 200, 404, 200]
            _, many = await stream.one("get_many", keys=["a", "b", "c", "d"])
            assert [result["ok"] for result in many["results"]] == [False, True, False, True]
            _, listed = await stream.one("keys")
            assert sorted(listed["keys"]) == ["b", "d"], "neither forgotten keys nor tags"
        await two.one("set", key="a", value=b"2", tags=["shop/1"])
        assert await statuses(one, "a") == [200], "the tag is still usable"
        await two.one("forget", tags=["ü, ;="])
        assert await statuses(one, "a") == [200], "it has another tag now"

    run_with_cache_streams(tmp_path, scenario)


def test_invalidated_value__counts_as_missing_for_every_operation(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        async def forgotten(key: str) -> int:
            _, made = await one.one("set", key=key, value=b"5", tags=["t"])
            await two.one("get", key=key)
            await two.one("forget", tags=["t"])
            return int(made["version"])

        for stream in (one, two):
            version = await forgotten("k")
            assert (await stream.one("get", key="k", if_none_match=[version]))[0] == 404
            assert (await stream.one("touch", key="k", ttl_ms=60_000))[0] == 404
            assert await statuses(one, "k") == [404], "touch does not revive it"
            assert (await stream.one("set", key="k", value=b"6", if_match=[version]))[0] == 412
            await forgotten("k")
            assert (await stream.one("set", key="k", value=b"6", if_match="*"))[0] == 412
            await forgotten("k")
            assert (await stream.one("set", key="k", value=b"6", if_none_match="*"))[0] == 201
            refused = await stream.one("set", key="k", value=b"7", if_none_match="*")
            assert refused[0] == 412, "and that one is there"
            await forgotten("k")
            assert (await stream.one("incr", key="k", delta=2))[1]["value"] == 2
            assert await statuses(one, "k") == [200]
            await forgotten("k")
            assert (await stream.one("set", key="k", value=b"8"))[0] < 300
            assert await statuses(two, "k") == [200]

    run_with_cache_streams(tmp_path, scenario)


def test_counter_with_tags__keeps_them(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.one("set", key="n", value=b"5", tags=["t"])
        assert (await two.one("incr", key="n"))[1]["value"] == 6
        assert (await two.one("get", key="n"))[1]["content_type"] == "text/plain; charset=utf-8"
        assert (await one.one("touch", key="n"))[0] == 200
        await one.one("forget", tags=["t"])
        counted = await asyncio.gather(*(stream.one("incr", key="n") for stream in [one, two]))
        assert sorted(body["value"] for _, body in counted) == [1, 2], (
            "the counter was reset exactly once"
        )

    run_with_cache_streams(tmp_path, scenario)


def test_concurrent_increments_after_an_invalidation__none_is_lost(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        for _ in range(5):
            await one.one("set", key="n", value=b"100", tags=["t"])
            await one.one("forget", tags=["t"])
            incr = ("incr", {"key": "n"})
            await asyncio.gather(one.request_many(*[incr] * 10), two.request_many(*[incr] * 10))
            assert (await one.one("get", key="n"))[1]["value"] == b"20"
            await one.one("delete", key="n")

    run_with_cache_streams(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_home_of_a_tag_is_down__the_read_fails_and_names_the_tag(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        made = setting.made
        ring = made.ring
        tag = next(t for t in map(str, range(99)) if ring.home(TAG_KEY_PREFIX + t) == "cache-2")
        near = made.key_at("cache-1")
        assert (await one.one("set", key=near, value=b"1", tags=[tag]))[0] == 201
        assert (await one.one("set", key=near + "x", value=b"1"))[0] == 201
        service = made.nodes["cache-1"].service
        assert service.core.takeovers is not None
        service.core.handover.is_serving = lambda now_ms: False
        await made.stop("cache-2")
        await until(lambda: service.lookup(TAG_KEY_PREFIX + tag) is None)
        status, problem = await one.one("get", key=near)
        assert status == 503
        assert problem["message"].startswith(f"cache tag '{tag}': ")
        assert "cache key" not in problem["message"]
        _, many = await one.one("get_many", keys=[near])
        assert many["results"][0]["code"] == problem["code"]

    run_with_cache_streams(tmp_path, scenario)


def test_incr_that_keeps_losing_the_race_to_delete__never_returns_the_invalidated_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.one("set", key="n", value=b"100", tags=["t"])
        await one.one("forget", tags=["t"])
        service = setting.made.nodes["cache-1"].service
        write = service.write

        def write_after_a_rival(key: str, op: int, *args: Any, **options: Any) -> Any:
            if op == DELETE:  # another client's increment changes the version first
                write(key, INCR, delta=1)
            return write(key, op, *args, **options)

        with monkeypatch.context() as patch:
            patch.setattr(service, "write", write_after_a_rival)
            status, problem = await one.one("incr", key="n")
        assert (status, problem.get("code")) == (503, "unavailable"), problem
        assert (await one.one("incr", key="n"))[1]["value"] == 1

    run_with_cache_streams(tmp_path, scenario)
