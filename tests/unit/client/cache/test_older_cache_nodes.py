"""The cache client against nodes of an older release that lack some operations."""

import asyncio

import pytest
from aiohttp import web

from dss.base.errors import Conflict
from dss.client import connect
from dss.client.cache.cache import Cache
from dss.client.transport.channel import Channel
from helpers.fakes.stream_node import FakeNode, run_with_fake_node
from helpers.waiting import until

UNKNOWN_OP = (422, {"code": "invalid", "message": "unknown op 'x'; known: get"})
MISSING = (404, {"code": "not_found", "message": "no such key"})


def test_get_or_load__loads_but_does_not_store() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [MISSING, UNKNOWN_OP]
        assert await Cache(channel).get_or_load("k", lambda: 5) == 5
        assert [op for op, _ in node.requests] == ["get", "claim"]

    run_with_fake_node(scenario, "cache")


def test_load_fails__its_lease_is_released_without_the_unknown_field() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        unknown = {"code": "invalid", "message": "unknown field `failed`", "field": "failed"}
        node.responses = [MISSING, (200, {"claim": "7", "version": 0}), (422, unknown), (204, None)]
        assert await Cache(channel).get_or_load("k", lambda: None) is None
        await until(lambda: len(node.requests) == 4)
        assert node.requests[-1] == ("claim_back", {"key": "k", "claim": "7"})

    run_with_fake_node(scenario, "cache")


def test_tags_while_some_nodes_are_older__the_value_is_still_loaded() -> None:
    refused = (409, {"code": "feature_level", "message": "upgrade all nodes first"})

    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        node.responses = [MISSING, refused]
        assert await cache.get_or_load("k", lambda: 5, tags=["t"]) == 5
        node.responses = [refused]
        with pytest.raises(Conflict, match="upgrade all nodes first"):
            await cache.put("k", 5, tags=["t"])

    run_with_fake_node(scenario, "cache")


def test_unsupported_request__error_advises_an_upgrade() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        cache = Cache(channel)
        field = {"code": "invalid", "message": "unknown field `tags`", "field": "tags"}
        node.responses = [UNKNOWN_OP, (422, field)]
        for call in (cache.touch("k", 5), cache.put("k", 5, tags=["t"])):
            with pytest.raises(Conflict, match=r"a cache node of an older release.*upgrade all"):
                await call

    run_with_fake_node(scenario, "cache")


class OlderNode:
    """An older node behind a proxy that blocks WebSockets. It ignores unknown parameters."""

    def __init__(self) -> None:
        self.values = {"k": b"1"}

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if request.path.endswith(":stream"):
            return web.Response(status=400)
        key = request.path.removeprefix("/v1/cache/")
        if key == request.path:
            return _missing(f"no route {request.method} {request.path}; GET /docs lists them")
        if request.method == "PUT":
            self.values[key] = await request.read()
            return web.json_response({"version": 7}, headers={"ETag": '"7"'})
        if key not in self.values:
            return _missing(f"cache key {key!r} is not there")
        if request.method == "DELETE":
            del self.values[key]
            return web.Response(status=204)
        headers = {"Content-Type": "application/json", "ETag": '"7"'}
        return web.Response(body=self.values[key], headers=headers)


def _missing(message: str) -> web.Response:
    return web.json_response({"code": "not_found", "detail": message}, status=404)


def test_over_http__requests_that_would_be_partly_ignored_are_refused() -> None:
    async def main() -> None:
        node = OlderNode()
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", node.handle)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        try:
            async with connect(f"http://127.0.0.1:{runner.addresses[0][1]}") as client:
                cache = client.cache
                for call in (
                    cache.give_back("k", "7"),
                    cache.put("k", 2, claim="7"),
                    cache.put("k", 2, tags=["t"]),
                    cache.touch("k", 60),
                    cache.delete("https://example.org/"),
                ):
                    with pytest.raises(Conflict, match="a cache node of an older release"):
                        await call
                assert await cache.get("k") == 1
                assert await cache.get("https://example.org/") is None
                assert await cache.get_or_load("l", lambda: 5, tags=["t"]) == 5
                assert node.values == {"k": b"1"}
                await cache.put("l", 2)
                assert [await cache.delete("l"), await cache.delete("l")] == [True, False]
        finally:
            await runner.cleanup()

    asyncio.run(asyncio.wait_for(main(), 60))
