"""`/v1/cache` over HTTP: a client of two real nodes."""

from collections.abc import Awaitable, Callable
from io import BytesIO
from pathlib import Path
from urllib.parse import quote

import pytest
from aiohttp import ClientSession

from dss.base.errors import Unavailable
from dss.base.limits import VALUE_BYTES_MAX
from dss.base.names import has_dot_segment
from helpers.in_process.cache_cluster import Cluster, cluster
from helpers.in_process.cache_http import Call, http
from helpers.waiting import run


def run_with_http(
    folder: Path, scenario: Callable[[ClientSession, Call, Call], Awaitable[None]]
) -> None:
    async def main() -> None:
        async with cluster(folder) as made, http(made) as (client, one, two):
            await scenario(client, one, two)

    run(main())


def test_put_get_delete__preserve_body_type_and_version(tmp_path: Path) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        path = "/v1/cache/a%2Fb%20c"
        body = b"\x00\xffbytes"
        put = await client.put(one(path), data=body, headers={"Content-Type": "image/x"})
        assert put.status == 201
        etag = put.headers["ETag"]
        assert etag == f'"{(await put.json())["version"]}"'
        for url in (one(path), two(path), two(path)):
            got = await client.get(url)
            assert (got.status, await got.read()) == (200, body)
            assert (got.headers["Content-Type"], got.headers["ETag"]) == ("image/x", etag)
        line = await (await client.get(two(path + "/line"))).json()
        assert (line["key"], line["state"], line["sharers"]) == (
            "a/b c",
            "S",
            ["cache-1", "cache-2"],
        )
        assert (await client.delete(two(path))).status == 204
        gone = await client.get(one(path))
        assert (gone.status, (await gone.json())["code"]) == (404, "not_found")
        assert (await client.delete(two(path))).status == 404

    run_with_http(tmp_path, scenario)


def test_conditional_requests__304_and_412(tmp_path: Path) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        path = "/v1/cache/k"
        made = await client.put(one(path), data=b"1", headers={"If-None-Match": "*"})
        etag = made.headers["ETag"]
        same = await client.get(two(path), headers={"If-None-Match": f'"5000", {etag}'})
        assert (same.status, await same.read(), same.headers["ETag"]) == (304, b"", etag)
        refused = await client.put(two(path), data=b"2", headers={"If-None-Match": "*"})
        problem = await refused.json()
        assert (refused.status, problem["code"]) == (412, "precondition_failed")
        assert problem["version"] == int(etag.strip('"'))
        swapped = await client.put(two(path), data=b"2", headers={"If-Match": etag})
        assert swapped.status == 200
        stale = await client.delete(one(path), headers={"If-Match": etag})
        assert stale.status == 412
        wrong = await client.get(one(path), headers={"If-Match": "abc"})
        assert wrong.status == 422

    run_with_http(tmp_path, scenario)


def test_limits__named_in_the_problem(tmp_path: Path) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        big = await client.put(one("/v1/cache/k"), data=BytesIO(b"x" * (VALUE_BYTES_MAX + 1)))
        assert (big.status, (await big.json())["code"]) == (413, "too_large")
        full = await client.put(one("/v1/cache/k"), data=BytesIO(b"x" * VALUE_BYTES_MAX))
        assert full.status == 201
        assert len(await (await client.get(two("/v1/cache/k"))).read()) == VALUE_BYTES_MAX
        for ttl in ("-1", "99", "abc", str(366 * 86_400_000 + 1)):
            bad = await client.put(one(f"/v1/cache/k?ttl_ms={ttl}"), data=b"x")
            assert bad.status == 422, ttl
            assert ttl in (await bad.json())["detail"]
        assert (await client.get(one("/v1/cache/" + "k" * 257))).status == 422
        # A claim response has an empty `claim` for a client that must load without storing.
        assert (await client.put(one("/v1/cache/k?claim="), data=b"old")).status == 422

    run_with_http(tmp_path, scenario)


def test_batches_and_counters(tmp_path: Path) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        items = [
            {"key": "a", "value": "text"},
            {"key": "b", "value_base64": "AP8="},
            {"key": "c", "value": "[1]", "ttl_ms": 60_000, "content_type": "application/json"},
        ]
        made = await (await client.post(one("/v1/cache:set"), json={"items": items})).json()
        assert [r["ok"] for r in made["results"]] == [True, True, True]
        got = await (
            await client.post(two("/v1/cache:get"), json={"keys": ["b", "no", "a"]})
        ).json()
        b, no, a = got["results"]
        assert (b["value_base64"], a["value"]) == ("AP8=", "text")
        assert (no["ok"], no["code"]) == (False, "not_found")
        assert await (await client.get(two("/v1/cache/c"))).json() == [1]
        for delta, expected in ((5, 5), (-7, -2)):
            count = await client.post(one("/v1/cache:incr"), json={"key": "n", "delta": delta})
            assert (await count.json())["value"] == expected
        text = await client.post(one("/v1/cache:incr"), json={"key": "a"})
        assert text.status == 422
        both = [{"key": "x", "value": "1", "value_base64": "AA=="}]
        assert (await client.post(one("/v1/cache:set"), json={"items": both})).status == 422

    run_with_http(tmp_path, scenario)


def test_stats_and_metrics__count_hits_and_invalidations(tmp_path: Path) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        await client.put(one("/v1/cache/k"), data=b"1")
        for _ in range(3):
            await (await client.get(two("/v1/cache/k"))).read()
        await client.put(one("/v1/cache/k"), data=b"2")
        stats = await (await client.get(two("/v1/cache:stats"))).json()
        assert (stats["hits"], stats["misses"], stats["invalidations"]) == (2, 1, 1)
        assert (stats["memory"], stats["lines"]) == ("sqlite", 0)
        text = await (await client.get(two("/metrics"))).text()
        assert "dss_cache_hits_total 2.0" in text
        assert "dss_cache_invalidations_total 1.0" in text

    run_with_http(tmp_path, scenario)


def test_every_route__honours_conditions_and_content_type_exactly_as_documented(
    tmp_path: Path,
) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        api = await (await client.get(one("/openapi.json"))).json()
        bodies = {"/v1/cache:get": {"keys": ["k"]}, "/v1/cache:incr": {"key": "n"}}
        bodies["/v1/cache:set"] = {"items": [{"key": "s", "value": "1"}]}
        bodies["/v1/cache:delete"] = {"keys": ["k"]}
        bodies["/v1/cache:delete-prefix"] = {"prefix": "k"}
        conditions, declared_conditions, kinds = set(), set(), set()
        for path, operations in api["paths"].items():
            if not path.startswith("/v1/cache") or path.endswith(":stream"):
                continue
            for method, operation in operations.items():
                await client.put(one("/v1/cache/k"), data=b"1")
                sent, query = bodies.get(path), "?key=k" if path == "/v1/cache:value" else ""
                url = one(path.replace("{key}", "k") + query)
                for parameter in operation.get("parameters", []):
                    if parameter["in"] == "header":
                        declared_conditions.add((method, path, parameter["name"]))
                for name in ("If-Match", "If-None-Match"):
                    headers = {name: "no version"}
                    async with client.request(method, url, json=sent, headers=headers) as reply:
                        said = name if method == "head" else await reply.text()
                        if reply.status == 422 and name in said:
                            conditions.add((method, path, name))
                headers = {"Content-Type": "text/" + "x" * 300}
                body = b"{}" if path == "/v1/cache:get" else b"1"
                async with client.request(method, url, data=body, headers=headers) as reply:
                    if reply.status == 422 and "Content-Type" in await reply.text():
                        kinds.add((method, path))
        assert conditions == declared_conditions
        assert len(conditions) == 16, "GET, HEAD, PUT, DELETE at two paths"
        put = api["paths"]["/v1/cache/{key}"]["put"]
        assert kinds == {("put", "/v1/cache/{key}"), ("put", "/v1/cache:value")}
        assert "*/*" in put["requestBody"]["content"], "any type, and it is kept"

    run_with_http(tmp_path, scenario)


def test_read_with_a_failed_precondition__412_is_declared(tmp_path: Path) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        await client.put(one("/v1/cache/k"), data=b"1")
        for url in (one, two):
            got = await client.get(url("/v1/cache/k"), headers={"If-Match": '"99"'})
            assert got.status == 412

    run_with_http(tmp_path, scenario)


KEYS = [
    "https://example.org/a?b=1&c=%2F", "/index.html", "page:/news/", "a//b", "user:1:", "..",
    "tag:", ".", "/", "%", "%FF", "a+b c", "grün/€", "k" * 256,
]  # fmt: skip


@pytest.mark.parametrize("key", KEYS)
def test_any_text__is_a_valid_key_on_the_query_route(tmp_path: Path, key: str) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        path, value = "/v1/cache/" + quote(key, safe=""), "/v1/cache:value?key=" + quote(key)
        put = await client.put(one(value), data=b"v", headers={"Content-Type": "text/x"})
        assert put.status == 201
        got = await client.get(two(value))
        assert (got.content_type, await got.read()) == ("text/x", b"v")
        line = await (await client.get(two(value.replace(":value", ":line")))).json()
        assert (line["key"], line["version"]) == (key, (await put.json())["version"])
        asked = {"keys": [key]}
        [many] = (await (await client.post(two("/v1/cache:get"), json=asked)).json())["results"]
        assert (many["key"], many["value"]) == (key, "v")
        by_path = await client.get(one(path))
        if has_dot_segment(key):
            problem = await by_path.json()
            assert (by_path.status, problem["code"]) == (422, "invalid")
            assert problem["route"] == "/v1/cache:value"
        else:
            assert await by_path.read() == b"v"
        assert (await client.delete(two(value))).status == 204
        assert (await client.get(one(value))).status == 404

    run_with_http(tmp_path, scenario)


@pytest.mark.parametrize(
    ("path", "status", "code"),
    [
        ("/v1/cache/a/b", 404, "unknown_route"),
        ("/v1/cache/https://example.org/a", 422, "invalid"),
        ("/v1/cache/nothing", 404, "not_found"),
        ("/v1/cache:value", 422, "invalid"),
        ("/v1/cache:value?key=", 422, "invalid"),
        ("/v1/cache:value?key=a&key=b", 422, "invalid"),
        ("/v1/cache:value?key=%FF", 422, "invalid"),
        ("/v1/cache:line?key=" + "k" * 257, 422, "invalid"),
    ],
)
def test_key_altered_in_the_path__is_not_reported_as_a_miss(
    tmp_path: Path, path: str, status: int, code: str
) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        got = await client.get(one(path))
        assert (got.status, (await got.json())["code"]) == (status, code)

    run_with_http(tmp_path, scenario)


def test_ttl__ranges_from_zero_to_a_year(tmp_path: Path) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        k = "/v1/cache/k"
        year = await client.put(one(f"{k}?ttl_ms={365 * 86_400_000}"), data=b"5")
        assert year.status == 201
        assert (await client.get(two(k))).status == 200
        refused = await client.put(two(f"{k}?ttl_ms=0"), data=b"6", headers={"If-Match": '"99"'})
        assert refused.status == 412
        for _ in range(2):  # the second time, the key has no value
            gone = await client.put(two(f"{k}?ttl_ms=0"), data=b"6")
            assert (gone.status, await gone.json()) == (200, {"version": 0})
            assert (await client.get(one(k))).status == 404
        await client.put(one(k), data=b"5")
        body = {"key": "k", "delta": 2, "ttl_ms": 0}
        counted = await (await client.post(two("/v1/cache:incr"), json=body)).json()
        assert counted["value"] == 7
        assert (await client.get(one(k))).status == 404
        await client.put(one(k), data=b"5")
        items = {"items": [{"key": "k", "value": "6", "ttl_ms": 0}, {"key": "l", "value": "7"}]}
        results = (await (await client.post(two("/v1/cache:set"), json=items)).json())["results"]
        assert [result["ok"] for result in results] == [True, True]
        assert (await client.get(one(k))).status == 404
        short = {"items": [{"key": "l", "value": "6", "ttl_ms": 99}]}
        assert (await client.post(two("/v1/cache:set"), json=short)).status == 422
        for wrong in ("ttl=60", "TTL_MS=60000", "expires=60"):
            ignored = await client.put(one(f"{k}?{wrong}"), data=b"6")
            assert ignored.status == 422
            assert "?ttl_ms=" in (await ignored.json())["detail"]
        assert (await client.put(one(f"{k}?trace=1"), data=b"6")).status == 201, "as ever"

    run_with_http(tmp_path, scenario)


def test_weak_etags__compared_weakly_to_read_and_match_nothing_to_write(tmp_path: Path) -> None:
    """A compressing proxy makes ETags weak (RFC 9110 §8.8.3.2, §13.1)."""

    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        k = "/v1/cache/k"
        etag = (await client.put(one(k), data=b"1")).headers["ETag"]
        weak = {"If-None-Match": f'"99", W/{etag}'}
        unchanged = await client.get(two(k), headers=weak)
        assert (unchanged.status, unchanged.headers["ETag"]) == (304, etag)
        assert (await client.put(one(k), data=b"2", headers=weak)).status == 412
        for headers, status in (
            ({"If-Match": f"W/{etag}"}, 412),
            ({"If-Match": f"W/{etag}, {etag}"}, 200),
        ):
            assert (await client.put(one(k), data=b"2", headers=headers)).status == status

    run_with_http(tmp_path, scenario)


def test_head__as_get_without_the_value(tmp_path: Path) -> None:
    async def scenario(client: ClientSession, one: Call, two: Call) -> None:
        await client.put(one("/v1/cache/k"), data=b"value", headers={"Content-Type": "text/x"})
        got = await client.get(two("/v1/cache/k"))
        head = await client.head(two("/v1/cache/k"))
        assert (head.status, await head.read()) == (200, b"")
        for name in ("ETag", "Content-Type", "Content-Length", "Cache-Control"):
            assert head.headers[name] == got.headers[name]
        assert got.headers["Cache-Control"] == "no-transform"
        assert (await client.head(two("/v1/cache/nothing"))).status == 404

    run_with_http(tmp_path, scenario)


def test_peek_before_the_node_serves_its_keys__is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        nodes = Cluster(2, f"sqlite://{tmp_path}/memory.db")
        alone = await nodes.start("cache-1")
        try:
            with pytest.raises(Unavailable, match="does not serve this key"):
                await alone.service.diagnostics.peek(nodes.key_at("cache-1"))
            await nodes.start("cache-2")
            await nodes.ready()
            assert (await alone.service.diagnostics.peek(nodes.key_at("cache-1"))).status == 404
        finally:
            for name in list(nodes.nodes):
                await nodes.stop(name)

    run(main())
