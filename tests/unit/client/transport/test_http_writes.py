"""Behind a proxy: a write with an unknown outcome is not resent, and the stream comes back."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from aiohttp import web

from dss.client import Client, Closed, Indeterminate, Invalid, Unavailable, connect
from dss.client.clock import clock_s
from dss.client.errors import error_of, unreachable
from dss.client.queues.queue import Queue
from dss.client.transport import channel as channel_module
from dss.client.transport.channel import Channel
from dss.server.services.queues.types import unknown_queue
from helpers.fakes.stream_node import FakeNode, run_with_fake_node
from helpers.waiting import run, until

DROP = "drop the connection"


class Proxy:
    """Rejects WebSockets. Other requests get the next of `responses`, and then succeed."""

    def __init__(self) -> None:
        self.responses: list[web.Response | str] = []
        self.methods: list[str] = []
        self.stream_status = 400
        self.stream_requests = 0

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path.endswith(":stream"):
            self.stream_requests += 1
            return web.Response(status=self.stream_status)
        if request.path.endswith("/v1/cluster"):
            return web.Response(status=404)
        await request.read()
        self.methods.append(request.method)
        response = self.responses.pop(0) if self.responses else None
        if isinstance(response, web.Response):
            return response
        if response == DROP:
            assert request.transport is not None
            request.transport.close()
        return web.json_response({"id": "0-1", "value": 1}, headers={"ETag": '"7"'})


def behind_proxy(scenario: Callable[[Proxy, Client], Awaitable[None]]) -> None:
    async def main() -> None:
        proxy = Proxy()
        runner = web.ServerRunner(web.Server(proxy.handle), shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        try:
            async with connect(f"http://127.0.0.1:{runner.addresses[0][1]}") as client:
                await scenario(proxy, client)
        finally:
            await runner.cleanup()

    run(main())


FAILURES: dict[str, Callable[[], web.Response | str]] = {
    "dropped": lambda: DROP,
    "500": lambda: web.Response(status=500),
    "502": lambda: web.Response(status=502, text="<h1>Bad Gateway</h1>"),
    "503": lambda: web.Response(status=503, text="upstream connect error or disconnect/reset"),
    "503 as JSON": lambda: web.json_response({"message": "no upstream", "code": 14}, status=503),
    "504": lambda: web.Response(status=504),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_unknown_outcome__write_is_sent_once_and_raises_indeterminate(failure: str) -> None:
    async def scenario(proxy: Proxy, client: Client) -> None:
        for write in (client.cache.add, client.cache.set, lambda q, n: client.queue(q).send(n)):
            proxy.responses = [FAILURES[failure]()]
            with pytest.raises(Indeterminate):
                await write("a", 1)
        assert proxy.methods == ["PUT", "PUT", "POST"]

    behind_proxy(scenario)


@pytest.mark.parametrize("failure", ["dropped", "502", "503", "504"])
def test_unknown_outcome__idempotent_request_is_retried(failure: str) -> None:
    async def scenario(proxy: Proxy, client: Client) -> None:
        proxy.responses = [FAILURES[failure]()]
        assert await client.queue("q").send(1, dedup_id="once") == "0-1"
        proxy.responses = [FAILURES[failure]()]
        assert await client.cache.get("a") is not None
        gone = web.json_response({"code": "unknown_queue", "detail": "none"}, status=404)
        proxy.responses = [FAILURES[failure](), gone]
        assert await client.queue("q").delete(), "the first attempt deleted it"
        proxy.responses = [FAILURES[failure]()]
        assert await client.cache.incr("a") == 1
        assert proxy.methods == ["POST", "POST", "GET", "GET", "DELETE", "DELETE", "POST", "POST"]

    behind_proxy(scenario)


def test_503_from_a_node__write_is_retried() -> None:
    async def scenario(proxy: Proxy, client: Client) -> None:
        proxy.responses = [web.json_response({"code": "no_quorum", "detail": "x"}, status=503)]
        assert await client.cache.incr("a") == 1
        assert proxy.methods == ["POST", "POST"]

    behind_proxy(scenario)


def test_proxy_without_any_node__write_waits_and_is_not_risked_over_http() -> None:
    async def scenario(proxy: Proxy, client: Client) -> None:
        proxy.stream_status = 503
        sending = asyncio.create_task(client.queue("q").send(1))
        await until(lambda: proxy.stream_requests > 4)
        assert proxy.methods == []
        proxy.stream_status = 400
        assert await sending == "0-1"

    behind_proxy(scenario)


def test_404_for_the_path__is_not_a_cache_miss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dss.client.cache.requests.RETRY_S", 0)

    async def scenario(proxy: Proxy, client: Client) -> None:
        no_route = {"code": "unknown_route", "detail": "no route GET /x/v1/cache/a"}
        proxy.responses = [web.json_response(no_route, status=404), web.Response(status=404)]
        with pytest.raises(Invalid, match="is not the base URL of a node"):
            await client.cache.get("a")
        with pytest.raises(Unavailable, match="not a DSS node"):
            await client.cache.get("a")

    behind_proxy(scenario)


def test_unknown_queue__advice_names_the_sdk_call() -> None:
    error = error_of(404, unknown_queue("mails").body())
    assert "client.queue(name).create()" in error.message


def test_closed_after_a_fallback__calls_raise_closed() -> None:
    async def scenario(proxy: Proxy, client: Client) -> None:
        await client.cache.get("a")
        await client.aclose()
        with pytest.raises(Closed):
            await client.cache.get("a")

    behind_proxy(scenario)


def test_stream_is_back_after_a_fallback__batching_and_fast_path_resume(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(channel_module, "HTTP_FALLBACK_S", 600)

    async def scenario(node: FakeNode, channel: Channel) -> None:
        queue = Queue(channel, "q")
        node.handshake_status, node.responses = 426, [(201, {"id": "0-1"})]
        await queue.send(1)
        assert channel.submit_to_stream("queue.get", {}) is None
        monkeypatch.setattr(channel_module, "clock_s", lambda: clock_s() + 600)
        node.handshake_status, node.responses = 0, [(200, {})]
        first = channel.submit_to_stream("queue.get", {})  # the near cache depends on this
        assert first is not None
        await first
        node.responses = [(201, {"results": [{"ok": True, "id": "0-2"}] * 20})]
        await asyncio.gather(*map(queue.send, range(20)))
        assert len(node.requests[-1][1]["bodies_json"]) == 20

    run_with_fake_node(scenario)


@pytest.mark.parametrize(
    ("url", "reached_before", "advice"),
    [
        ("http://127.0.0.1:8001", False, "dss up"),
        ("http://localhost:8001", False, "dss up"),
        ("http://[::1]:8001", False, "dss up"),
        ("http://127.0.0.1:8001", True, "was reachable before"),
        ("https://dss.example", False, "Check the endpoints"),
    ],
)
def test_unreachable__advises_dss_up_only_for_a_local_cluster_that_never_responded(
    url: str, reached_before: bool, advice: str
) -> None:
    message = unreachable("lock", {url: "refused"}, reached_before=reached_before).message
    assert advice in message
    assert ("dss up" in message) == (advice == "dss up")
