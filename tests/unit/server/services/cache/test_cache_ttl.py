"""TTLs: reads report the remaining time, and `touch` and `incr` set a new TTL."""

from pathlib import Path

from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_streams import Setting, run_with_cache_streams

HOUR_MS = 3_600_000


def test_remaining_ttl__is_reported_by_every_kind_of_read(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.one("set", key="k", value=b"1", ttl_ms=HOUR_MS)
        await one.one("set", key="tagged", value=b"1", ttl_ms=HOUR_MS, tags=["t"])
        await one.one("set", key="stays", value=b"1")
        for stream in (one, two, two):  # the last read is a local hit
            for key in ("k", "tagged"):
                _, found = await stream.one("get", key=key)
                assert HOUR_MS / 2 < found["ttl_ms"] <= HOUR_MS
            assert "ttl_ms" not in (await stream.one("get", key="stays"))[1]
        for url in setting.urls:
            async with setting.http.get(f"{url}/v1/cache/k") as got:
                assert HOUR_MS / 2 < int(got.headers["DSS-TTL-MS"]) <= HOUR_MS
            async with setting.http.get(f"{url}/v1/cache/stays") as got:
                assert "DSS-TTL-MS" not in got.headers

    run_with_cache_streams(tmp_path, scenario)


def test_touch__sets_a_new_ttl_and_keeps_the_value(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        assert (await one.one("touch", key="k", ttl_ms=HOUR_MS))[0] == 404
        _, made = await one.one("set", key="k", value=b"\xff", content_type="x/y", ttl_ms=HOUR_MS)
        await two.one("get", key="k")
        status, touched = await one.one("touch", key="k", ttl_ms=24 * HOUR_MS)
        assert (status, touched["version"] > made["version"]) == (200, True)
        _, found = await two.one("get", key="k")
        assert (found["value"], found["content_type"]) == (b"\xff", "x/y")
        assert found["ttl_ms"] > HOUR_MS
        url, http = f"{setting.urls[0]}/v1/cache:touch", setting.http
        async with http.post(url, json={"key": "k"}) as done:
            assert (await done.json())["version"] > touched["version"]
        assert "ttl_ms" not in (await two.one("get", key="k"))[1], "no end any more"
        async with http.post(url, json={"key": "k", "ttl_ms": 0}) as done:
            assert (done.status, await done.json()) == (200, {"version": 0})
        assert (await two.one("get", key="k"))[0] == 404
        async with http.post(url, json={"key": "k", "ttl_ms": 5_000}) as done:
            assert done.status == 404

    run_with_cache_streams(tmp_path, scenario)


def test_counter_with_ttl_from_created__expires_with_its_first_window(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        window = {"key": "n", "ttl_from": "created"}
        assert (await one.one("incr", **window, ttl_ms=HOUR_MS))[1]["value"] == 1
        assert (await two.one("incr", **window, ttl_ms=24 * HOUR_MS))[1]["value"] == 2
        assert (await one.one("get", key="n"))[1]["ttl_ms"] <= HOUR_MS
        url = f"{setting.urls[1]}/v1/cache:incr"
        async with setting.http.post(url, json={**window, "ttl_ms": 24 * HOUR_MS}) as counted:
            assert (await counted.json())["value"] == 3
        assert (await one.one("get", key="n"))[1]["ttl_ms"] <= HOUR_MS
        await one.one("incr", key="n", ttl_ms=24 * HOUR_MS)
        assert (await two.one("get", key="n"))[1]["ttl_ms"] > HOUR_MS
        status, problem = await one.one("incr", **window, ttl_ms=0)
        assert (status, problem["field"]) == (422, "ttl_ms")
        assert (await one.one("incr", key="n", ttl_from="later"))[1]["field"] == "ttl_from"

    run_with_cache_streams(tmp_path, scenario)
