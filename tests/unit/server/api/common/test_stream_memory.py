"""A closed stream is freed without the garbage collector, whose full collections are rare."""

import gc
import weakref

import pytest

from dss.server.api.common import stream
from dss.server.api.common.auth import Guard
from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_streams import PATH as CACHE_PATH
from helpers.in_process.cache_streams import run_with_cache_streams
from helpers.in_process.lock_server import server
from helpers.in_process.queue_servers import PATH as QUEUE_PATH
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.inputs.token_specs import bearer_of, token_spec
from helpers.waiting import run, until

TOKENS = pytest.mark.parametrize("prefixes", [(), ("a",)], ids=["unscoped", "scoped"])


@pytest.fixture(autouse=True)
def no_collector():
    gc.disable()
    yield
    gc.enable()


async def assert_freed(connecting, *requests):
    """Send the requests over a new stream, close it, and wait until the node has freed it."""
    others = set(stream._connections)
    async with connecting as websocket:
        client = RawStream(websocket)
        for op, args in requests:
            status, body = await client.one(op, **args)
            assert status < 400, body
        [connection] = map(weakref.ref, set(stream._connections) - others)
        flow_id = id(connection().flow)
    await until(lambda: connection() is None, timeout_s=10)
    flows = [each for each in gc.get_objects() if type(each) is stream.StreamFlow]
    assert flow_id not in map(id, flows)


@TOKENS
def test_lock_stream(prefixes):
    async def main():
        async with server(Guard([token_spec("team", *prefixes)])) as (_, http, _):
            connecting = http.ws_connect("/v1/locks:stream", headers=bearer_of("team"))
            await assert_freed(connecting, ("session.create", {"ttl_ms": 10_000}))

    run(main())


@TOKENS
def test_queue_stream(prefixes):
    async def scenario(setting):
        await assert_freed(
            setting.http.ws_connect(setting.urls[0] + QUEUE_PATH, headers=bearer_of("team")),
            ("queue.put", {"queue": "a"}),
            ("receive", {"queue": "a", "wait_ms": 10}),
        )

    run_with_queue_servers(scenario, Guard([token_spec("team", *prefixes)]))


def test_cache_stream(tmp_path):
    async def scenario(setting, *_):
        await assert_freed(
            setting.http.ws_connect(setting.urls[0] + CACHE_PATH),
            ("set", {"key": "a", "value": b"1"}),
            ("near_renew", {}),
            ("near_get", {"key": "a"}),
        )

    run_with_cache_streams(tmp_path, scenario)
