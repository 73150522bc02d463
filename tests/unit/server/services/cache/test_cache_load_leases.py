"""Load leases as clients see them: one client loads a value, and the others receive it."""

import asyncio
from pathlib import Path

from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_streams import Setting, run_with_cache_streams

HOUR_MS = 3_600_000


def test_one_client_loads__the_others_get_its_value(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        status, first = await one.one("claim", key="k")
        assert (status, first["value"], first["version"]) == (200, None, 0)
        assert first["claim"]
        waiting = [*await two.send(*[("claim", {"key": "k"})] * 5)]
        _, impatient = await one.one("claim", key="k", wait_ms=0)
        assert (impatient["value"], impatient["claim"]) == (None, ""), "load it, do not store it"
        fill = {"key": "k", "value": b"v", "ttl_ms": HOUR_MS, "claim": first["claim"]}
        status, made = await one.one("set", **fill)
        assert status == 201
        for status, found in await two.take(waiting):
            assert (status, found["value"], found["claim"]) == (200, b"v", "")
            assert found["version"] == made["version"]
            assert 0 < found["ttl_ms"] <= HOUR_MS
        status, problem = await one.one("set", **fill)
        assert (status, problem["code"]) == (412, "claim_ended")

    run_with_cache_streams(tmp_path, scenario)


def test_any_other_write_ends_a_load_lease__the_loaded_value_is_not_stored(
    tmp_path: Path,
) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        for write in (
            ("set", {"value": b"new"}),
            ("incr", {}),
            ("set", {"value": b"", "ttl_ms": 0}),
        ):
            _, first = await one.one("claim", key="k")
            assert first["claim"]
            await two.one(write[0], key="k", **write[1])
            late = await one.one("set", key="k", value=b"old", claim=first["claim"])
            assert (late[0], late[1]["code"]) == (412, "claim_ended")
            await two.one("delete", key="k")

    run_with_cache_streams(tmp_path, scenario)


def test_lease_released_or_client_disconnected__the_next_waiter_loads(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        args = {"key": "k", "load_ms": 600_000, "wait_ms": 30_000}
        _, first = await one.one("claim", **args)
        waiting = await two.send(("claim", args))
        assert await one.one("claim_back", key="k", claim=first["claim"]) == (204, None)
        [(_, second)] = await two.take(waiting)
        assert second["claim"] not in ("", first["claim"])
        gone = await setting.stream(1)
        await gone.send(("claim", args))
        [third] = await two.send(("claim", args))
        await gone.ws.close()
        assert await two.one("claim_back", key="k", claim=second["claim"]) == (204, None)
        [(_, last)] = await two.take([third])
        assert last["claim"], "and not the one who has gone"
        url = f"{setting.urls[0]}/v1/cache/k"
        async with setting.http.delete(url, params={"claim": last["claim"]}) as back:
            assert back.status == 204
        assert (await one.one("claim", key="k", wait_ms=0))[1]["claim"]

    run_with_cache_streams(tmp_path, scenario)


def test_value_about_to_expire__one_client_reloads_and_none_waits(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.one("set", key="k", value=b"old", ttl_ms=HOUR_MS)
        assert (await two.one("claim", key="k", stale_ms=1_000))[1]["claim"] == ""
        args = {"key": "k", "stale_ms": 2 * HOUR_MS}
        responses = [body for _, body in await one.request_many(*[("claim", args)] * 3)]
        responses += [body for _, body in await two.request_many(*[("claim", args)] * 3)]
        assert [found["value"] for found in responses] == [b"old"] * 6
        [claim] = [found["claim"] for found in responses if found["claim"]]
        assert (await two.one("set", key="k", value=b"new", claim=claim))[0] == 200
        assert (await one.one("get", key="k"))[1]["value"] == b"new"

    run_with_cache_streams(tmp_path, scenario)


def test_tag_invalidated_during_a_load__the_loaded_value_is_invalidated_too(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        _, first = await one.one("claim", key="k", tags=["t", "u"])
        await two.one("forget", tags=["t"])
        assert (await one.one("set", key="k", value=b"old", claim=first["claim"]))[0] == 201
        assert (await one.one("get", key="k"))[0] == 404
        _, second = await two.one("claim", key="k", tags=["t", "u"])
        assert (second["value"], bool(second["claim"])) == (None, True), "it counts as missing"
        await two.one("set", key="k", value=b"new", claim=second["claim"])
        assert (await one.one("get", key="k"))[1]["value"] == b"new"
        await one.one("forget", tags=["u"])
        assert (await two.one("get", key="k"))[0] == 404, "the claim's tags are the value's"

    run_with_cache_streams(tmp_path, scenario)


def test_invalidated_value_with_many_readers__one_client_loads(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.one("set", key="k", value=b"old", tags=["t"])
        await two.one("get", key="k")
        await two.one("forget", tags=["t"])
        args = {"key": "k", "tags": ["t"], "wait_ms": 30_000}
        loads = []

        async def get_or_load(stream: RawStream) -> bytes:
            _, found = await stream.one("claim", **args)
            if found["claim"]:
                loads.append(found["claim"])
                await stream.one("set", key="k", value=b"new", claim=found["claim"])
                return b"new"
            return bytes(found["value"])

        streams = [await setting.stream(node) for node in (1, 2, 1, 2, 1, 2)]
        assert await asyncio.gather(*map(get_or_load, streams)) == [b"new"] * 6
        assert len(loads) == 1

    run_with_cache_streams(tmp_path, scenario)
