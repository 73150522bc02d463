"""Admission control as clients see it, over streams and HTTP."""

import asyncio
import gzip
import math
import os
import socket
from collections import Counter
from unittest.mock import patch

import pytest

from dss.base.errors import Overloaded
from dss.base.limits import MIB, STREAM_IN_FLIGHT_MAX
from dss.client import connect
from dss.server.api.common.stream import ADMISSION, drain_streams
from dss.server.api.http_server.http_admission import urgent_paths
from dss.server.api.http_server.http_screen import Screen
from dss.server.api.locks.operations import ROUTES
from dss.server.services.admission.control import AdmissionControl
from dss.server.services.admission.memory import TransferMemory
from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_client import run_with_cache_clients
from helpers.in_process.lock_machine import sid
from helpers.in_process.lock_server import create, post, scenario, server, session_of
from helpers.waiting import run, until

SESSION = {"session": sid(1)}
GET = b"GET /v1/locks/a HTTP/1.1\r\nHost: localhost\r\n\r\n"


def saturate(admission, *, sheds=False):
    """Let no ordinary request start, until the returned function is called."""
    admission.free_passes = 0
    admission.try_start = admission._has_capacity = lambda *_: False
    admission.overload.is_shedding, admission.overload.observe = sheds, lambda *_: None

    shed = admission._shed

    def shed_all(before_s):
        with patch("dss.server.services.admission.control.QUANTUM", 0):
            shed(before_s)

    admission._shed = shed_all

    def relieve():
        del admission.try_start, admission._has_capacity, admission.overload.observe

    return relieve


async def stream_with_session(http):
    stream = RawStream(await http.ws_connect("/v1/locks:stream"))
    await stream.request_many(create(0, 1)[1:])
    return stream


@scenario
async def test_overload__sheds_acquires_but_not_keepalives_or_releases(consensus, http, app):
    stream = await stream_with_session(http)
    tokens = [(await stream.one("acquire", name=name, **SESSION))[1]["token"] for name in "ab"]
    saturate(app[ADMISSION], sheds=True)
    responses = await stream.request_many(
        ("acquire", {"name": "c", **SESSION}),
        ("session.keepalive", SESSION),
        ("release", {"name": "a", "token": tokens[0], **SESSION}),
    )
    responses += [
        await post(http, "/v1/locks/c/acquire", SESSION),
        await post(http, f"/v1/sessions/{sid(1)}/keepalive"),
        await post(http, "/v1/locks/b/release", {"token": tokens[1], **SESSION}),
    ]
    outcomes = [(status, body.get("reason")) for status, body in responses]
    assert outcomes == 2 * [(429, "queue_delay"), (200, None), (200, None)]
    assert consensus.lock_machine.held == app[ADMISSION].memory.request_bytes == 0


@scenario
async def test_callers_give_up__their_waiting_requests_are_not_executed(consensus, http, app):
    async with connect(str(http._base_url)) as client:
        stream, session = client._locks.channel.stream, {"session": await session_of(http)}
        relieve, admission = saturate(app[ADMISSION]), app[ADMISSION]
        kept, *calls = [stream.submit("acquire", {"name": name, **session}) for name in "abc"]
        calls.append(asyncio.create_task(post(http, "/v1/locks/d/acquire", session)))
        await until(lambda: len(admission._ready) == 2)
        for call in calls:
            call.cancel()
        await until(lambda: stream.backlog == 1)
        relieve()
        assert (await kept)[0] == 200
        await until(lambda: not admission.memory.request_bytes)
        assert consensus.lock_machine.grants == 1


@pytest.mark.parametrize("outcome", ["dropped", "granted", "waiting"])
def test_many_acquires_time_out__none_is_retried_and_no_lock_remains(outcome):
    count, sent = 100, Counter()

    async def main():
        async with server() as (consensus, http, app), connect(str(http._base_url)) as client:
            held, machine = await client.lock("busy").acquire(), consensus.lock_machine
            stream = client._locks.channel.stream
            submit = stream.submit
            stream.submit = lambda op, *rest: sent.update([op]) or submit(op, *rest)
            relieve = saturate(app[ADMISSION])
            names = ["busy" if outcome == "waiting" else f"free/{n}" for n in range(count)]
            calls = [asyncio.create_task(client.lock(name, wait=9).acquire()) for name in names]
            await until(lambda: app[ADMISSION]._ready)
            for call in calls:
                call.cancel()
            if outcome == "dropped":
                await until(lambda: stream.backlog < count or sent["acquire"] > count)
            relieve()
            await until(lambda: len(held.session.uses) == 1)
            assert (machine.held, machine.waits_bytes) == (1, 0)
            assert held.session._window.floor == held.session._window.newest

    run(main())
    assert sent["acquire"] == count
    assert sent["cancel"] <= (count if outcome == "waiting" else count // 2)


@scenario
async def test_backlog_grows_in_a_client__the_node_keeps_shedding(consensus, http, app):
    stream, overload = await stream_with_session(http), app[ADMISSION].overload
    overload.is_shedding = True
    for backlogs, is_shedding in ((range(1, 20), True), (range(19, 0, -1), False)):
        for unsent in backlogs:
            await stream.one("backlog", unsent=unsent)
            overload.observe(0, 100, 0, 1, may_shed=True)
        assert overload.is_shedding == is_shedding


@scenario
async def test_invalid_backlog_report__422(consensus, http, app):
    stream = await stream_with_session(http)
    for args in ({"unsent": -1}, {"abandoned": "x"}, {"other": 1}):
        assert (await stream.one("backlog", **args))[0] == 422


@scenario
async def test_shutdown__waiting_requests_may_be_resent_elsewhere(consensus, http, app):
    stream = await stream_with_session(http)
    saturate(app[ADMISSION])
    await stream.send(("acquire", {"name": "a", **SESSION}))
    await until(lambda: app[ADMISSION].memory.request_bytes)
    drain_streams(app)
    assert (await stream.ws.receive()).data == 1001
    assert consensus.lock_machine.grants == app[ADMISSION].memory.request_bytes == 0


@pytest.mark.slow
@scenario
async def test_stream_is_full__the_lock_is_kept_and_released(consensus, http, app):
    async with connect(str(http._base_url)) as client:
        stream = client._locks.channel.stream
        async with client.lock("held", ttl=1) as held:
            relieve = saturate(app[ADMISSION])
            reads = [stream.submit("get", {"name": "a"}) for _ in range(STREAM_IN_FLIGHT_MAX + 99)]
            await asyncio.sleep(2)
            assert held.is_safe
        relieve()
        assert {status for status, _ in await asyncio.gather(*reads)} == {200}


@pytest.mark.slow
@scenario
async def test_keepalives_take_longer_than_their_interval__the_lock_is_kept(consensus, http, app):
    async with connect(str(http._base_url)) as client, client.lock("held", ttl=3) as held:
        channel = client._locks.channel
        keep_alive = channel.keep_alive

        async def slowly(*args):
            await keep_alive(*args)
            await asyncio.sleep(1.3)

        channel.keep_alive = slowly
        await asyncio.sleep(5)
        assert held.is_safe


@pytest.mark.slow
@pytest.mark.parametrize("over_http", [False, True])
@pytest.mark.parametrize("options", [{"wait": None}, {"wait": 10}])
def test_acquires_are_shed_for_a_while__each_live_caller_gets_its_lock_once(over_http, options):
    async def main():
        async with server() as (consensus, http, app), connect(str(http._base_url)) as client:

            async def cycle(number):
                async with client.lock(f"job/{number}", **options):
                    pass

            client._locks.channel._http_until_s = math.inf if over_http else 0
            await cycle(0)
            relieve = saturate(app[ADMISSION], sheds=True)
            tasks = [asyncio.create_task(cycle(number)) for number in range(60)]
            await asyncio.sleep(2)
            assert app[ADMISSION]._refused["queue_delay"].value < 100
            for task in tasks[40:]:
                task.cancel()
            relieve()
            await asyncio.gather(*tasks[:40])
            await until(lambda: not client._locks.pool._cleanups)
            assert consensus.lock_machine.held == 0
            assert 41 <= consensus.lock_machine.grants <= 43

    run(main())


@pytest.mark.slow
@scenario
async def test_acquires_are_shed_beyond_their_wait__overloaded_and_no_grant(consensus, http, app):
    async with connect(str(http._base_url)) as client, client.lock("held"):
        saturate(app[ADMISSION], sheds=True)
        for waits in ([0], [0, 0.1, 0.5] * 5):
            calls = [client.lock(f"job/{n}", wait=wait).acquire() for n, wait in enumerate(waits)]
            with patch("dss.client.transport.throttle.RETRY_S", math.inf):
                async with asyncio.timeout(10):
                    errors = await asyncio.gather(*calls, return_exceptions=True)
            assert all(isinstance(error, Overloaded) for error in errors)
        assert consensus.lock_machine.grants == 1


@scenario
async def test_screened_requests__get_a_429_on_open_and_new_connections(consensus, http, app):
    relieve = saturate(app[ADMISSION], sheds=True)
    await post(http, "/v1/locks/a/acquire", SESSION)
    relieve()
    app[ADMISSION].sheds_arrival = lambda: True
    status, problem = await post(http, "/v1/locks/a", method="GET")
    assert (status, problem["code"]) == (429, "overloaded")
    for _ in range(3):
        with socket.create_connection(("127.0.0.1", http._base_url.port)) as sock:
            sock.sendall(GET)
            sock.setblocking(False)
            assert b" 429 " in await asyncio.get_running_loop().sock_recv(sock, 9_999)
    app[ADMISSION].overload.is_shedding = False
    assert (await post(http, "/v1/locks/a", method="GET"))[0] == 200


@pytest.mark.parametrize(
    ("data", "is_shed"),
    [
        (GET, True),
        (b"POST /nodes/lock-1/v1/locks:acquire?a=1 HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}", True),
        (GET + GET, False),
        (GET[:-1], False),
        (GET.replace(b"GET", b"HEAD"), False),
        (GET.replace(b"locks", b"cache"), False),
        (GET.replace(b"/a", b"/a/release"), False),
        (GET.replace(b"Host: localhost", b"Content-Length: 2"), False),
        (GET.replace(b"Host: localhost", b"Content-Length:\t2"), False),
        (GET.replace(b"Host: localhost", b"Transfer-Encoding: chunked"), False),
        (GET.replace(b"Host: localhost", b"Connection: close"), False),
    ],
)
def test_screen__sheds_only_exactly_one_ordinary_request(data, is_shed):
    admission, screen = AdmissionControl(), Screen()
    admission.overload.is_shedding, admission.sheds_arrival = True, lambda: True
    screen.add("/v1/locks/{name}", admission, urgent_paths(ROUTES))
    assert (screen.refusal(data, closes=False) is not None) == is_shed


@scenario
async def test_memory_is_full__large_bodies_of_any_encoding_are_refused(consensus, http, app):
    body, memory = b"{%s}" % (b" " * 600_000), app[ADMISSION].memory

    async def chunks():
        yield body

    for used, expected in ((2 * memory.requests_max(), 429), (0, 201)):
        memory.request_bytes = used
        compressed = {"data": gzip.compress(body), "headers": {"Content-Encoding": "gzip"}}
        for options in ({"data": body}, {"data": chunks()}, compressed):
            async with http.post("/v1/sessions", **options) as response:
                assert response.status == expected
        assert await session_of(http)
        assert (memory.request_bytes, memory.upload_bytes) == (used, 0)


@pytest.mark.slow
@pytest.mark.parametrize("over_http", [False, True])
def test_many_large_reads_beside_writes__all_succeed_in_bounded_memory(
    tmp_path, monkeypatch, over_http
):
    page, peaks, set_unread = os.urandom(400_000), [], TransferMemory.set_unread

    def recording(memory, *args):
        memory.responses_max = lambda: 2 * MIB
        set_unread(memory, *args)
        peaks.append(memory.response_bytes)

    monkeypatch.setattr(TransferMemory, "set_unread", recording)

    async def read_pages(writer, reader):
        async def visit(number):
            assert await reader.cache.get("page") == page
            await reader.cache.set(f"visit/{number}", number)
            assert await reader.cache.get_many(["page"]) == {"page": page}

        await writer.cache.set("page", page)
        await asyncio.gather(*map(visit, range(100)))

    run_with_cache_clients(tmp_path, read_pages, over_http=over_http)
    assert max(peaks) < 6 * MIB
