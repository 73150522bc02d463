"""The console's static files, and the forwarding of its requests."""

import asyncio
import re
import socket
from contextlib import AsyncExitStack, asynccontextmanager
from hashlib import sha256
from importlib.resources import files
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from yarl import URL

from dss.base.task_states import TaskState
from dss.server.api.common.auth import Guard
from dss.server.api.http_server import console_proxy, console_replays
from dss.server.api.http_server.app import build_app, serve
from dss.server.config.nodes import TokenSpec
from dss.server.observe.metrics import Registry
from helpers.waiting import run

CONFIG = SimpleNamespace(
    node_id="lock-1", role="lock", allowed_hosts="", peers=(), raft_peers=(), queue_nodes=(),
    cache_peers=(),
)  # fmt: skip


@asynccontextmanager
async def node(*members, guard=None):
    """Serve a node whose cluster has one queue node for each handler, or a closed port for None."""
    async with AsyncExitStack() as stack:

        async def listen(app):
            runner = await serve(app, "127.0.0.1", 0)
            stack.push_async_callback(runner.cleanup)
            return runner.addresses[0][1]

        nodes = []
        for number, handler in enumerate(members, 1):
            if handler is None:
                closed = stack.enter_context(socket.socket())
                closed.bind(("127.0.0.1", 0))
                port = closed.getsockname()[1]
            else:
                member = web.Application()
                member.router.add_route("*", "/{path:.*}", handler)
                port = await listen(member)
            url = f"http://127.0.0.1:{port}"
            nodes.append({"id": f"queue-{number}", "role": "queue", "url": url, "up": True})
        app = build_app(
            config=CONFIG, routes=[], readiness=lambda: None, registry=Registry(), guard=guard,
            cluster=lambda scheme: {"node_id": "lock-1", "nodes": nodes},
        )  # fmt: skip
        base = f"http://127.0.0.1:{await listen(app)}"
        yield await stack.enter_async_context(aiohttp.ClientSession(base))


async def echo(request):
    seen = {"path": request.raw_path, "body": await request.text(), **request.headers}
    return web.json_response(seen, headers={"Set-Cookie": "a=1"})


async def disconnect(request):
    request.transport.abort()
    return web.Response()


def test_root__redirects_only_browsers_and_the_page_has_a_strict_policy():
    async def scenario():
        async with node() as http:
            assert (await http.get("/")).status == 404
            page = await http.get("/", headers={"Accept": "text/html"})
            assert page.url.path == "/ui/"
            assert "js/main.js" in await page.text()
            assert "default-src 'none'" in page.headers["Content-Security-Policy"]
            assert "unsafe" not in page.headers["Content-Security-Policy"]
            cached = await http.get("/ui/", headers={"If-None-Match": page.headers["ETag"]})
            assert cached.status == 304
            assert (await http.get(URL("/ui/%2E%2E/node.py", encoded=True))).status == 404

    run(scenario())


def test_request__keeps_its_path_body_and_token_but_no_other_credentials():
    async def scenario():
        async with node(None, echo) as http:
            path = "/v1/queues/a%2Fb%25/messages?x=%26"
            url = URL(f"/ui/api/roles/queue{path}", encoded=True)
            headers = {"Authorization": "Bearer mine", "Cookie": "b=2", "If-Match": '"7"'}
            response = await http.post(url, data="[1]", headers=headers)
            seen = await response.json()
            assert (seen["path"], seen["body"]) == (path, "[1]")
            assert seen["Authorization"] == "Bearer mine"
            assert seen["If-Match"] == '"7"'
            assert "Cookie" not in seen
            assert "Set-Cookie" not in response.headers
            assert response.headers["Content-Security-Policy"].startswith("sandbox")

    run(scenario())


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "roles/queue/v1/queues", 200),
        ("POST", "roles/queue/v1/queues/a/purge", 504),
        ("GET", "nodes/queue-1/v1/node", 503),
        ("GET", "nodes/127.0.0.1/v1/node", 404),
        ("GET", "nodes/queue-2/metrics", 404),
        ("GET", "nodes/queue-2/v1/queues:stream", 422),
        ("GET", "nodes/queue-2/v1/queues/audit:events", 200),
        ("GET", "nodes/queue-2/v1/raft/groups/1/state", 422),
        ("POST", "nodes/queue-2/v1/raft/members", 422),
        ("POST", "nodes/queue-2/v1/queue-nodes", 422),
    ],
)
def test_forwarding__has_fixed_routes_and_members_and_retries_only_reads(method, path, status):
    async def scenario():
        async with node(disconnect, echo) as http:
            assert (await http.request(method, f"/ui/api/{path}")).status == status

    run(scenario())


def test_access__is_checked_before_forwarding():
    path = "/ui/api/roles/queue/v1/queues"
    viewer = TokenSpec(name="v", sha256=sha256(b"v").hexdigest(), role="viewer")

    async def scenario():
        async with node(echo) as http:
            assert (await http.post(path, headers={"Origin": "http://example.org"})).status == 403
            assert (await http.get(path, headers={"Host": "example.org"})).status == 403
        async with node(echo, guard=Guard([viewer])) as http:
            assert (await http.get(path)).status == 401
            assert (await http.get(path, headers={"Authorization": "Bearer v"})).status == 200
            assert (await http.post(path, headers={"Authorization": "Bearer v"})).status == 403

    run(scenario())


def test_requests_in_flight__are_bounded(monkeypatch):
    monkeypatch.setattr(console_proxy, "CONSOLE_REQUESTS_MAX", 1)
    path = "/ui/api/roles/queue/v1/queues"

    async def scenario():
        arrived, finish = asyncio.Event(), asyncio.Event()

        async def slow(request):
            arrived.set()
            await finish.wait()
            return web.Response()

        async with node(slow) as http:
            first = asyncio.ensure_future(http.post(path))
            await arrived.wait()
            assert (await http.post(path)).status == 429
            finish.set()
            assert (await first).status == 200

    run(scenario())


def test_read_that_no_member_serves__fails_with_the_reason_of_the_running_member():
    async def no_quorum(request):
        return web.json_response({"detail": "there is no quorum."}, status=503)

    async def scenario():
        async with node(no_quorum, no_quorum, None) as http:
            response = await http.get("/ui/api/roles/queue/v1/queues")
            assert (await response.json())["detail"] == (
                "queue-1: there is no quorum; queue-3 does not accept connections"
            )

    run(scenario())


def test_console__has_a_word_for_each_task_state():
    script = (files("dss.server") / "console/js/tasks/rows.js").read_text()
    table = script.partition("export const STATES = {")[2].partition("};")[0]
    assert re.findall(r"(\w+): \[", table) == list(TaskState)


def test_write_with_a_key__is_forwarded_once_unless_it_differs_or_has_failed(monkeypatch):
    statuses = [503]
    seen = []

    async def count(request):
        seen.append(request)
        return web.json_response(len(seen), status=statuses.pop() if statuses else 200)

    async def scenario():
        async with node(count) as http:

            async def write(key="a", queue="jobs", data="1", token="t"):
                headers = {"Idempotency-Key": key, "Authorization": f"Bearer {token}"}
                path = f"/ui/api/roles/queue/v1/queues/{queue}/purge"
                return await (await http.post(path, data=data, headers=headers)).json()

            assert [await write() for _ in range(3)] == [1, 2, 2]
            others = [await write(**{part: "b"}) for part in ("key", "queue", "data", "token")]
            assert (others, await write()) == ([3, 4, 5, 6], 2)
            monkeypatch.setattr(console_replays, "REPLAYS_BYTES_MAX", 1_500)
            assert [await write(key) for key in "cca"] == [7, 7, 8]

    run(scenario())


def test_write_whose_client_has_disconnected__is_completed_for_its_retry():
    path, headers = "/ui/api/roles/queue/v1/queues/jobs/purge", {"Idempotency-Key": "a"}

    async def scenario():
        arrived, finish, seen = asyncio.Event(), asyncio.Event(), []

        async def slow(request):
            seen.append(request)
            arrived.set()
            await finish.wait()
            return web.json_response(len(seen))

        async with node(slow) as http:
            first = asyncio.ensure_future(http.post(path, headers=headers))
            await arrived.wait()
            first.cancel()
            retry = asyncio.ensure_future(http.post(path, headers=headers))
            await http.get("/ui/")  # The node has seen both by now.
            finish.set()
            assert await (await retry).json() == 1

    run(scenario())
