"""The blocking client sends simple requests from the calling thread, with the same guarantees."""

import asyncio
import gc
import itertools
import math
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from dss.base.limits import VALUE_BYTES_MAX
from dss.client import Closed, Indeterminate, Invalid, Unavailable, sync
from dss.client.cache.requests import CacheLimits
from dss.client.clock import clock_s
from dss.client.sync import pool
from dss.client.sync.brief_read import BRIEF_S_MAX
from dss.client.sync.connection import REQUEST_ID, BlockingConnection, BrokenError
from dss.client.transport import health
from dss.client.transport.link import encode_request
from helpers.clients.blocking_calls import (
    TimeLimitError,
    interrupted_at,
    io_thread_stopped,
    pools,
    warm_up,
)
from helpers.in_process.cache_client import run_blocking
from helpers.inputs.tls_files import shared_directory, shared_settings
from helpers.waiting import run, wait_until


class Node:
    """A cache and queue node whose values are their keys. `faults` replace its next responses.

    A fault is a close code, "silence", "hang" (pings get no response either), bytes to send, or a
    (status, body) response.
    """

    def __init__(self) -> None:
        self.faults: list[Any] = []
        self.ops: list[str] = []
        self.sockets: list[web.WebSocketResponse] = []
        self.handshakes: list[Any] = []
        self.connections_max = 100

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.handshakes.append(request.headers)
        if len(self.sockets) >= self.connections_max:
            return web.Response(status=429)
        ws = web.WebSocketResponse()
        self.sockets.append(ws)  # before the client's thread can see the handshake response
        try:
            await ws.prepare(request)
            async for message in ws:
                for request_id, op, args in msgspec.msgpack.decode(message.data):
                    await self.respond(ws, request_id, op, args)
        finally:
            self.sockets.remove(ws)
        return ws

    async def respond(self, ws: Any, request_id: int, op: str, args: dict[str, Any]) -> None:
        self.ops.append(op)
        value = args.get("key", "").encode()
        body = {"value": value, "content_type": "text/plain", "version": 1, "id": "m"}
        if value == b"silence":
            return
        match self.faults.pop(0) if self.faults else (200, body):
            case int(code):
                await ws.close(code=code)
            case "hang":
                await asyncio.Event().wait()
            case bytes(data):
                await ws.send_bytes(data)
            case (status, body):
                await ws.send_bytes(msgspec.msgpack.encode([(request_id, status, body)]))


def with_node(
    scenario: Callable[[Node, sync.Client], None], tls: ssl.SSLContext | None = None, **options: Any
) -> None:
    """Run `scenario` in a thread, with a client that has one blocking connection to a `Node`."""
    node = Node()

    def blocking(url: str) -> None:
        with sync.connect(url, **options) as client:
            warm_up(client, partial(client.cache.get, "k"))
            node.ops.clear()
            scenario(node, client)

    async def main() -> None:
        node.loop = asyncio.get_running_loop()
        app = web.Application()
        app.router.add_get("/v1/{service}:stream", node.handle)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.01)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        node.url = f"http{'s' if tls else ''}://127.0.0.1:{runner.addresses[0][1]}"
        try:
            await asyncio.to_thread(blocking, node.url)
        finally:
            for _ in range(5):  # asyncio leaks a connection that it accepts during the shutdown.
                await asyncio.sleep(0)
            await runner.cleanup()

    run(main(), 120)


def test_cache_calls__need_no_io_thread(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        cache, large = client.cache, bytes(range(256)) * (VALUE_BYTES_MAX // 256)
        warm_up(client, partial(cache.get, "k"))
        # A node that has just started refuses request ids, and the I/O thread handles refusals.
        cache._inner._writes._paused_until_s = dict.fromkeys(("set", "incr"), math.inf)
        with io_thread_stopped(client):
            cache.set("large", large)
            assert cache.get("large") == large
            cache.set_many({"a": 1, "b": 2})
            assert cache.get_many(["a", "b", "c"]) == {"a": 1, "b": 2}
            assert cache.get_or_load("a", int) == 1
            assert (cache.add("a", 5), cache.incr("n", 3), cache.touch("a", 60)) == (False, 3, True)
            assert (cache.delete("a"), cache.delete_many(["a", "b"])) == (True, 1)
            assert cache.get("a", "none") == "none"
            with pytest.raises(Invalid, match="cannot be encoded"):
                cache.get("\ud800")
            assert cache.entry("n").value == "3"
        with pytest.raises(Invalid, match="the key is empty"):
            cache.get("")

    run_blocking(tmp_path, scenario)


def test_near_cache__hits_need_no_io_thread_and_direct_writes_are_read_back(tmp_path: Path) -> None:
    def scenario(other: sync.Client) -> None:
        other.cache.set_many({"own": 0, "other": 0})
        url = other._loop.client.cache._requests.channel.stream.endpoint
        with sync.connect(url, near_cache="1 MB") as client:
            cache = client.cache

            def is_kept(key: str) -> bool:
                return cache.get(key) == 0 and cache._inner.near.find(key) is not None

            for key, writer in (("own", client), ("other", other)):
                warm_up(writer, partial(writer.cache.delete, "unused"))
                wait_until("the value is in the near cache", partial(is_kept, key))
                with io_thread_stopped(client):
                    assert (cache.get(key), cache.entry(key).value) == (0, 0)
                writer.cache.set(key, 1)
                assert cache.get(key) == 1

    run_blocking(tmp_path, scenario)


def test_send__needs_no_io_thread_and_uses_the_streams_headers() -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        queue = client.queue("q")
        wait_until(
            "it is warm", lambda: queue.send(1) and sum(bool(p.idle) for p in pools(client)) > 1
        )
        with io_thread_stopped(client):
            assert queue.send(2) == "m"
        for headers in node.handshakes:
            assert (headers["Authorization"], headers["Host"]) == ("Bearer secret", "dss.test")
        assert len({headers["Sec-WebSocket-Key"] for headers in node.handshakes}) == 4

    with_node(scenario, token="secret", headers={"Host": "dss.test"})


def with_warm_queue(scenario: Callable[[Node, sync.Client, Any], None]) -> None:
    def warm(node: Node, client: sync.Client) -> None:
        queue = client.queue("q")
        wait_until(
            "it is warm", lambda: queue.send(1) and sum(bool(p.idle) for p in pools(client)) > 1
        )
        node.ops.clear()
        scenario(node, client, queue)

    with_node(warm)


def test_settlements__need_no_io_thread() -> None:
    def scenario(node: Node, client: sync.Client, queue: Any) -> None:
        snooze = partial(queue.snooze, delay=1)
        calls = [queue.ack, queue.nack, queue.reject, queue.release, snooze, queue.extend]
        node.faults = [(200, {"done": 2})] * len(calls)
        with io_thread_stopped(client):
            for settle in calls:
                assert [(one.item, one.ok) for one in settle("a", "b")] == [
                    ("a", True),
                    ("b", True),
                ]
        assert node.ops == ["ack", "nack", "reject", "release", "release", "extend"]

    with_warm_queue(scenario)


def test_direct_ack_with_an_unavailable_partition__only_that_receipt_is_retried() -> None:
    def scenario(node: Node, client: sync.Client, queue: Any) -> None:
        refused = {"ok": False, "status": 503, "code": "unavailable", "message": "no leader"}
        node.faults = [(200, {"results": [{"ok": True}, refused]}), (200, {"done": 1})]
        assert [result.ok for result in queue.ack("a", "b")] == [True, True]
        assert node.ops == ["ack", "ack"]

    with_warm_queue(scenario)


def test_tls__large_values_need_no_io_thread() -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        with io_thread_stopped(client):
            for key in ("a", "b" * 3_000_000, "c"):
                assert client.cache.get(key) == key

    files = shared_settings("cache-1")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files["TLS_CERT_FILE"], files["TLS_KEY_FILE"])
    with_node(scenario, tls, ca_file=shared_directory().bundle)


GEVENT_AND_FORK = """
from gevent import monkey; monkey.patch_all()
import os, sys, gevent
from helpers.clients.blocking_calls import pools, warm_up
from dss.client import sync

def read(name):
    for number in range(30):
        assert client.cache.get(f"{name}/{number}") == f"{name}/{number}"

client = sync.connect(sys.argv[1])
warm_up(client, lambda: client.cache.get("k"))
waiting = gevent.spawn(client.cache.get, "silence")
while pools(client)[0].idle:
    gevent.sleep(0)
gevent.joinall([gevent.spawn(read, name) for name in "abc"], raise_error=True)
assert not waiting.ready()
waiting.kill()
warm_up(client, lambda: client.cache.get("k"))
child = os.fork()
read(os.getpid())
if child:
    assert os.waitpid(child, 0)[1] == 0
    assert pools(client)[0].idle[-1].is_quiet()
    read("after the child has closed its client")
"""


@pytest.mark.slow
@pytest.mark.smoke
def test_gevent_and_fork__each_greenlet_and_process_gets_its_own_responses() -> None:
    run_under_gevent(GEVENT_AND_FORK)


GEVENT_TIMEOUT = """
from gevent import monkey; monkey.patch_all()
import gc, sys, weakref, gevent
from helpers.clients.blocking_calls import pools, warm_up
from helpers.waiting import wait_until
from dss.client import sync

client = sync.connect(sys.argv[1])
warm_up(client, lambda: client.cache.get("k"))
used = weakref.ref(pools(client)[0].idle[-1])
with gevent.Timeout(0.01, False):
    client.cache.get("silence")
wait_until("the connection is freed", lambda: gc.collect() >= 0 and used() is None)
"""


@pytest.mark.slow
@pytest.mark.smoke
def test_gevent_timeout_in_a_direct_call__its_connection_is_freed() -> None:
    run_under_gevent(GEVENT_TIMEOUT)


def run_under_gevent(program: str) -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        command = [sys.executable, "-c", program, node.url]
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=100)
        assert done.returncode == 0, done.stderr

    pytest.importorskip("gevent")
    with_node(scenario)


def test_call_inside_another_event_loop__does_not_use_that_loop(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        async def view() -> None:
            assert client.cache.get_or_load("k", lambda: 7) == 7
            assert client.cache.set_many({"k": 1, "l": 2}, ttl=0) == {"k": "", "l": ""}
            assert len(asyncio.all_tasks()) == 1

        warm_up(client, partial(client.cache.get, "k"))
        asyncio.run(view())

    run_blocking(tmp_path, scenario)


@pytest.mark.parametrize("fault", [1012, 1008, b"not msgpack", "hang"])
def test_lost_response__read_is_retried_and_write_is_indeterminate(
    fault: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        if fault == "hang":
            monkeypatch.setattr(health, "DEAD_S", health.TICK_S)
        node.faults = [fault]
        assert client.cache.get("a") == "a"
        assert node.ops == ["get", "get"]
        warm_up(client, partial(client.cache.get, "k"))
        node.faults = [fault]
        with pytest.raises(Indeterminate, match="no response from"):
            client.cache.set("a", 1)
        assert node.ops.count("set") == 1

    with_node(scenario)


@pytest.mark.parametrize("fault", [1001, (503, {"code": "unavailable"})])
def test_write_that_was_not_executed__is_sent_again(fault: Any) -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        node.faults = [fault]
        assert client.cache.set("a", 1) == '"1"'
        # The second attempt can make the client look up the keys' homes in the background.
        assert [op for op in node.ops if op != "homes"] == ["set", "set"]

    with_node(scenario)


def test_idle_connection_has_ended__write_does_not_use_it() -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        asyncio.run_coroutine_threadsafe(node.sockets[1].close(code=1012), node.loop)
        wait_until("the close arrives", lambda: not pools(client)[0].idle[0].is_quiet())
        assert client.cache.set("a", 1) == '"1"'

    with_node(scenario)


def test_idle_connection_has_outlived_a_freeze__write_does_not_use_it() -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        stale = pools(client)[0].idle[-1]
        used_s = stale.used_s = stale.used_s - 60
        assert client.cache.set("a", 1) == '"1"'
        assert stale.used_s == used_s

    with_node(scenario)


def test_only_the_direct_connection_hangs__read_moves_to_the_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        node.faults = ["hang"]
        assert client.cache.get("a") == "a"

    monkeypatch.setattr(health, "DEAD_S", math.inf)
    with_node(scenario)


def test_cache_wait__limits_a_direct_request() -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        node.faults = ["silence"]
        client.cache._inner._requests.limits = CacheLimits(wait_s=0.05)
        with pytest.raises(Unavailable, match="cache_wait"):
            client.cache.get("a")
        assert not pools(client)[0].idle

    with_node(scenario)


def test_deadline_is_near__request_does_not_block_on_the_socket() -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        connection = pools(client)[0].idle.pop()
        connection._read_briefly = lambda: pytest.fail("the read could pass the deadline")
        with pytest.raises(BrokenError, match="time limit"):
            request(connection, "silence", within_s=BRIEF_S_MAX / 2)

    with_node(scenario)


def test_node_does_not_read__large_request_ends_at_its_deadline() -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        connection = pools(client)[0].idle.pop()
        near, far = socket.socketpair()
        with near, far:
            near.setblocking(connection._socket.getblocking())
            os.dup2(near.fileno(), connection._socket.fileno())
            with pytest.raises(BrokenError, match="time limit"):
                request(connection, "k" * 2_000_000, within_s=0.05)

    with_node(scenario)


def request(connection: BlockingConnection, key: str, within_s: float) -> None:
    item = encode_request(REQUEST_ID, "get", {"key": key})
    connection.request(item, "get", {"key": key}, clock_s() + within_s, None)


@pytest.mark.parametrize("end", ["client", "stream"])
def test_client_closes_or_stream_breaks__waiting_request_ends(end: str) -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        node.faults = ["silence"]
        with ThreadPoolExecutor(1) as threads:
            write = threads.submit(client.cache.set, "a", 1)
            wait_until("the write arrives", lambda: node.ops)
            if end == "client":
                client.close()
            else:
                asyncio.run_coroutine_threadsafe(node.sockets[0].close(code=1012), node.loop)
            assert isinstance(write.exception(30), Indeterminate)
        wait_until("all connections have ended", lambda: not node.sockets)
        if end == "client":
            with pytest.raises(Closed):
                client.cache.get("a")
        else:
            warm_up(client, partial(client.cache.get, "k"))

    with_node(scenario)


def test_many_threads__connections_are_bounded_and_end_when_idle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        def read(thread: int) -> None:
            for number in itertools.count():
                assert client.cache.get(f"{thread}/{number}") == f"{thread}/{number}"
                if number >= 20 and len(node.handshakes) > 3:
                    return

        with ThreadPoolExecutor(12) as threads:
            list(threads.map(read, range(12)))
        assert len(node.handshakes) == 1 + 3
        monkeypatch.setattr(pool, "IDLE_S", 0.01)
        timer = pools(client)[0]._timer
        client._loop._running.post(timer.stop)
        client._loop._running.post(timer.start)
        wait_until("only the stream is left", lambda: len(node.sockets) == 1)

    monkeypatch.setattr(pool, "CONNECTIONS_MAX", 3)
    monkeypatch.setattr(pool, "IDLE_S", 600)
    with_node(scenario)


def test_server_refuses_more_connections__calls_use_the_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        node.connections_max = 0
        pools(client)[0].idle.clear()
        wait_until("it is refused", lambda: client.cache.get("a") and len(node.handshakes) == 3)
        assert [client.cache.get("a") for _ in range(20)] == ["a"] * 20
        assert len(node.handshakes) == 3

    monkeypatch.setattr(pool, "REFUSED_PAUSE_S", 600)
    with_node(scenario)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_interruption_at_any_point__no_later_call_gets_its_response() -> None:
    def scenario(node: Node, client: sync.Client) -> None:
        for step in itertools.count(1):
            try:
                with interrupted_at(step):
                    client.cache.get("interrupted")
            except TimeLimitError:
                assert client.cache.get("next") == "next"
            else:
                break
            warm_up(client, partial(client.cache.get, "k"))
        assert step > 20
        gc.collect()

    with_node(scenario)


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError])
def test_signal_handler_raises_in_mid_request__caller_gets_that_exception(kind: type) -> None:
    def handler(*_: object) -> None:
        raise kind("from the handler")

    def scenario(node: Node, client: sync.Client) -> None:
        node.faults = ["silence"]
        clients.append(client)
        wait_until("the read arrives", lambda: node.ops)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        assert finished.wait(60)

    clients: list[sync.Client] = []
    finished = threading.Event()
    before = signal.signal(signal.SIGUSR1, handler)
    with ThreadPoolExecutor(1) as threads:
        served = threads.submit(with_node, scenario, cache_wait=60, cache_on_error="miss")
        try:
            wait_until("the client is ready", lambda: clients)
            with pytest.raises(kind, match="from the handler"):
                clients[0].cache.get("a")
            assert clients[0].cache.get("b") == "b"
        finally:
            finished.set()
            signal.signal(signal.SIGUSR1, before)
        served.result()
