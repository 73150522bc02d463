"""api/cache/operations.py: validation of tags, load leases and prefixes, and their HTTP form."""

from pathlib import Path
from typing import Any

import pytest

from dss.server.core.mesi.messages import TAGS
from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_streams import Setting, run_with_cache_streams


def test_tags_over_http__work_and_the_stored_generations_stay_hidden(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        url, http = setting.urls[0], setting.http
        tags = {"tag": "a"}
        kind = {"Content-Type": "text/x"}
        async with http.put(f"{url}/v1/cache/k?tag=b", params=tags, data=b"1", headers=kind) as put:
            assert put.status == 201
        async with http.get(f"{url}/v1/cache/k") as got:
            assert (got.headers["Content-Type"], await got.read()) == ("text/x", b"1")
        body = {"items": [{"key": "l", "value": "1", "tags": ["b"]}]}
        async with http.post(f"{url}/v1/cache:set", json=body) as put:
            assert put.status == 200
        async with http.post(f"{url}/v1/cache:get", json={"keys": ["k", "l"]}) as got:
            text = await got.text()
            assert '"text/x"' in text
            assert "dss-tags" not in text
        async with http.post(f"{url}/v1/cache:forget", json={"tags": ["b"]}) as done:
            assert (done.status, await done.json()) == (200, {})
        for path in ("k", "l"):
            async with http.head(f"{url}/v1/cache/{path}") as gone:
                assert gone.status == 404

    run_with_cache_streams(tmp_path, scenario)


@pytest.mark.parametrize(
    ("op", "args", "field"),
    [
        ("set", {"key": "k", "value": b"", "tags": ["t"] * 9}, "tags"),
        ("set", {"key": "k", "value": b"", "tags": [""]}, "tags[0]"),
        ("set", {"key": "k", "value": b"", "tags": ["ü" * 101]}, None),
        ("set", {"key": "k", "value": b"", "content_type": "x" + TAGS}, None),
        ("forget", {"tags": []}, "tags"),
    ],
)
def test_wrong_tags__refused(
    tmp_path: Path, op: str, args: dict[str, Any], field: str | None
) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        status, problem = await one.one(op, **args)
        assert (status, problem["code"], problem.get("field")) == (422, "invalid", field)

    run_with_cache_streams(tmp_path, scenario)


def test_claim_over_http__returns_text_bytes_or_no_value(tmp_path: Path) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        url, http = setting.urls[0], setting.http

        async def claim(key: str) -> dict[str, Any]:
            async with http.post(f"{url}/v1/cache:claim", json={"key": key}) as got:
                assert got.status == 200
                return dict(await got.json())

        found = await claim("k")
        assert (found["value"], found["value_base64"], found["version"]) == (None, None, 0)
        params = {"claim": found["claim"], "ttl_ms": "60000"}
        async with http.put(f"{url}/v1/cache/k", params=params, data=b"text") as put:
            assert put.status == 201
        found = await claim("k")
        assert (found["value"], found["claim"]) == ("text", "")
        assert 0 < found["ttl_ms"] <= 60_000
        await one.one("set", key="k", value=b"\xff")
        assert (await claim("k"))["value_base64"] == "/w=="
        async with http.put(f"{url}/v1/cache/k", params=params, data=b"late") as put:
            assert (put.status, (await put.json())["code"]) == (412, "claim_ended")

    run_with_cache_streams(tmp_path, scenario)


@pytest.mark.parametrize("text", ["x", "-1", "0", "1.x", "1.gaFh", "", str(2**63)])
def test_malformed_lease_token__refused(tmp_path: Path, text: str) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        await one.one("set", key="k", value=b"1")
        status, problem = await one.one("claim_back", key="k", claim=text)
        assert (status, problem["code"], problem["field"]) == (422, "invalid", "claim")
        async with setting.http.delete(f"{setting.urls[0]}/v1/cache/k?claim={text}") as back:
            assert back.status == 422
        assert (await one.one("get", key="k"))[0] == 200, "above all, nothing is deleted"

    run_with_cache_streams(tmp_path, scenario)


@pytest.mark.parametrize(
    ("op", "args", "field"),
    [
        ("keys", {"limit": 1_001}, "limit"),
        ("keys", {"after": "x" * 257}, "after"),
        ("delete_prefix", {}, "prefix"),
        ("delete_many", {"keys": []}, "keys"),
        ("delete_many", {"keys": ["a", ""]}, "keys[1]"),
    ],
)
def test_wrong_request__names_the_field(
    tmp_path: Path, op: str, args: dict[str, Any], field: str
) -> None:
    async def scenario(setting: Setting, one: RawStream, two: RawStream) -> None:
        status, problem = await one.one(op, **args)
        assert (status, problem["code"], problem["field"]) == (422, "invalid", field)

    run_with_cache_streams(tmp_path, scenario)
