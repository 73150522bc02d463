"""Which requests of a lock node count as client traffic, and which of them are timed."""

import msgspec

from dss.base.limits import STREAM_IN_FLIGHT_MAX
from dss.server.api.http_server.console_proxy import CONSOLE_HEADER
from dss.server.observe.metrics import Registry
from dss.server.observe.traffic import Traffic
from helpers.in_process.lock_machine import sid
from helpers.in_process.lock_server import create, get, post, responses, server, session_of
from helpers.waiting import run, until


def sample_of(scenario):
    """Run `scenario(consensus, http)` against a node, and return the node's traffic meanwhile."""
    traffic = Traffic(Registry())

    async def main():
        async with server(traffic=traffic) as (consensus, http, _):
            await scenario(consensus, http)

    run(main())
    traffic.sample(5_000)
    return traffic.since(0)[0], traffic.streams


def test_probes_administration_and_the_console__are_not_client_traffic():
    async def scenario(consensus, http):
        for path in ("/healthz", "/readyz", "/metrics", "/v1/cluster", "/v1/nothing"):
            (await http.get(path)).release()
        assert (await http.get("/v1/locks", headers={CONSOLE_HEADER: "1"})).status == 200
        assert 'route="console"' in await (await http.get("/metrics")).text()
        await session_of(http)
        await get(http, "/v1/locks")

    sample, _ = sample_of(scenario)
    assert (sample.requests, sample.errors) == (2, 0)
    assert sample.p50_ms > 0


def test_acquire_over_http__is_counted_but_not_timed():
    async def scenario(consensus, http):
        assert (await post(http, "/v1/locks/a/acquire", {"session": sid(1)}))[0] == 409

    sample, _ = sample_of(scenario)
    assert (sample.requests, sample.errors, sample.p99_ms) == (1, 0, None)


def test_stream__counts_every_request_and_times_one_per_message_unless_it_waits():
    async def scenario(consensus, http):
        async with http.ws_connect("/v1/locks:stream") as ws:
            held = [3, "acquire", {"name": "a", "session": sid(1)}]
            await ws.send_bytes(msgspec.msgpack.encode([create(1, 1), create(2, 2), held]))
            await responses(ws, 3)
            waits = [4, "acquire", {"name": "a", "session": sid(2), "wait_ms": 20_000}]
            await ws.send_bytes(msgspec.msgpack.encode([waits]))
            await until(lambda: consensus.lock_machine.waiting)
            await ws.send_bytes(msgspec.msgpack.encode([[5, "session.end", {"session": sid(1)}]]))
            assert (await responses(ws, 2))[4][0] == 200

    sample, streams = sample_of(scenario)
    assert (sample.requests, sample.errors, streams.latency.count) == (5, 0, 2)


def test_stream__counts_refused_requests_as_errors():
    async def scenario(consensus, http):
        async with http.ws_connect("/v1/locks:stream") as ws:
            reads = [[n + 1, "get", {"name": "a"}] for n in range(STREAM_IN_FLIGHT_MAX + 3)]
            await ws.send_bytes(msgspec.msgpack.encode(reads))
            await responses(ws, len(reads))

    sample, streams = sample_of(scenario)
    assert sample.errors == streams.error_counter(429).value == 3
