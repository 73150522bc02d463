"""Authentication: which token gives access to which route, and the errors for the others."""

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from hashlib import sha256
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from aiohttp import ClientSession, WSServerHandshakeError, web

from dss.base.errors import Forbidden, Unauthenticated
from dss.server.api.common.auth import Guard, authorize
from dss.server.api.common.permissions import ADMIN_ONLY, ANY_TOKEN
from dss.server.api.common.problem import result_response
from dss.server.api.common.routes import Route
from dss.server.api.common.stream import session_handler
from dss.server.api.http_server.app import build_app, serve
from dss.server.api.http_server.reference.catalog import routes_by_role
from dss.server.config.nodes import NodeConfig, NodeSpec, TokenSpec
from dss.server.observe.metrics import Registry
from helpers.waiting import run


def spec(name: str, token: str, role: str) -> TokenSpec:
    return TokenSpec(name, sha256(token.encode()).hexdigest(), role)


TOKENS = (spec("ops", "admin-token", "admin"), spec("app", "client-token", "client"))


async def plain(request: web.Request) -> web.Response:
    return result_response(200, {"ok": True})


ROUTES = [
    Route(
        method="GET", path="/v1/locks/{name}", handler=plain, summary="Look", permission=ANY_TOKEN
    ),
    Route(
        method="POST", path="/v1/raft/backoff", handler=plain, summary="", permission=ADMIN_ONLY
    ),
    Route(
        method="GET", path="/v1/locks:stream", summary="Stream", status=101, permission=ANY_TOKEN,
        handler=session_handler(lambda connection: Mock(), ()),
    ),
]  # fmt: skip


@asynccontextmanager
async def node(
    guard: Guard | None, routes: list[Route] = ROUTES
) -> AsyncIterator[tuple[ClientSession, str]]:
    peer = NodeSpec("lock-1", "127.0.0.1", 8001, 9001)
    app = build_app(
        config=NodeConfig(node_id="lock-1", role="lock", data_dir="/x", raft_peers=(peer,)),
        routes=routes,
        readiness=lambda: None,
        registry=Registry(),
        cluster=lambda scheme: {"nodes": []},
        guard=guard,
    )
    runner = await serve(app, "127.0.0.1", 0)
    try:
        async with ClientSession() as http:
            yield http, f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def run_with_node(
    scenario: Callable[[ClientSession, str], Awaitable[None]],
    guard: Guard | None = None,
    *,
    tokens: bool = True,
) -> None:
    async def main() -> None:
        async with node((guard or Guard(TOKENS)) if tokens else None) as (http, base):
            await scenario(http, base)

    run(main())


async def fetch(
    http: ClientSession, method: str, url: str, authorization: str | None = None
) -> tuple[int, str, dict[str, str]]:
    headers = {"Authorization": authorization} if authorization is not None else {}
    async with http.request(method, url, headers=headers) as response:
        body: dict[str, Any] = (
            await response.json(content_type=None) if "json" in response.content_type else {}
        )
        return response.status, body.get("code", ""), dict(response.headers)


@pytest.mark.parametrize(
    "authorization",
    [None, "", "Bearer", "Bearer ", "Bearer wrong", "Basic Y2xpZW50", "admin-token",
     "Bearer admin-token x", "Bearer Admin-token", "Bearer \xff"],
)  # fmt: skip
def test_without_a_valid_token__401_on_every_route_below_v1(authorization: str | None) -> None:
    async def scenario(http: ClientSession, base: str) -> None:
        for method, path in (
            ("GET", "/v1/locks/a"), ("POST", "/v1/raft/backoff"), ("GET", "/v1/cluster"),
            ("GET", "/v1/locks:stream"), ("GET", "/v1/nothing"), ("GET", "/v1/queues/q"),
            ("DELETE", "/v1/locks/a"), ("GET", "/v1"), ("GET", "/%76%31/locks/a"),
        ):  # fmt: skip
            status, code, headers = await fetch(http, method, base + path, authorization)
            assert (status, code) == (401, "unauthenticated"), path
            assert headers["WWW-Authenticate"].startswith("Bearer")

    run_with_node(scenario)


def test_probes_metrics_and_documentation__need_no_token() -> None:
    async def scenario(http: ClientSession, base: str) -> None:
        for path in ("/healthz", "/readyz", "/metrics", "/openapi.json", "/docs"):
            assert (await fetch(http, "GET", base + path))[0] == 200, path
        assert (await fetch(http, "GET", base + "/elsewhere"))[0] == 404

    run_with_node(scenario)


def test_client_token__allows_everything_but_the_admin_routes() -> None:
    async def scenario(http: ClientSession, base: str) -> None:
        for scheme in ("Bearer", "bearer", "BEARER"):
            found = await fetch(http, "GET", f"{base}/v1/locks/a", f"{scheme} client-token")
            assert found[0] == 200
        url = base + "/v1/raft/backoff"
        status, code, headers = await fetch(http, "POST", url, "Bearer client-token")
        assert (status, code) == (403, "forbidden")
        assert "WWW-Authenticate" not in headers
        assert (await fetch(http, "POST", url, "Bearer admin-token"))[0] == 200

    run_with_node(scenario)


def test_stream__the_handshake_needs_the_token() -> None:
    async def scenario(http: ClientSession, base: str) -> None:
        url = base + "/v1/locks:stream"
        with pytest.raises(WSServerHandshakeError) as refused:
            await http.ws_connect(url)
        assert refused.value.status == 401
        async with http.ws_connect(url, headers={"Authorization": "Bearer client-token"}) as ws:
            assert not ws.closed

    run_with_node(scenario)


def test_replaced_tokens__apply_to_the_next_request() -> None:
    guard = Guard(TOKENS)

    async def scenario(http: ClientSession, base: str) -> None:
        url = base + "/v1/locks/a"
        assert (await fetch(http, "GET", url, "Bearer client-token"))[0] == 200
        assert guard.replace((TOKENS[0], spec("app", "new-token", "client")))
        assert not guard.replace((TOKENS[0], spec("app", "new-token", "client")))
        assert (await fetch(http, "GET", url, "Bearer client-token"))[0] == 401
        assert (await fetch(http, "GET", url, "Bearer new-token"))[0] == 200

    run_with_node(scenario, guard)


def test_openapi__documents_which_routes_need_which_token() -> None:
    async def scenario(http: ClientSession, base: str) -> None:
        async with http.get(base + "/openapi.json") as response:
            api = await response.json()
        assert api["components"]["securitySchemes"]["token"]["scheme"] == "bearer"
        look = api["paths"]["/v1/cluster"]["get"]
        assert look["security"] == [{"token": []}]
        assert "401" in look["responses"]
        assert "403" not in look["responses"]
        assert "403" in api["paths"]["/v1/raft/backoff"]["post"]["responses"]
        assert "security" not in api["paths"]["/healthz"]["get"]

    run_with_node(scenario)


def test_errors__name_the_token_and_never_contain_its_secret() -> None:
    guard = Guard(TOKENS)
    with pytest.raises(Forbidden, match="'app'") as forbidden:
        authorize(guard.authenticate("Bearer client-token"), None, None, "admin")
    assert "client-token" not in forbidden.value.message
    with pytest.raises(Unauthenticated) as unknown:
        guard.authenticate("Bearer some-secret-token")
    assert "some-secret" not in unknown.value.message


@pytest.mark.parametrize(
    ("headers", "allowed"),
    [
        ({}, True),
        ({"Sec-Fetch-Site": "same-origin", "Origin": "http://elsewhere"}, True),
        ({"Sec-Fetch-Site": "none"}, True),
        ({"Sec-Fetch-Site": "cross-site"}, False),
        ({"Sec-Fetch-Site": "same-site", "Origin": "http://127.0.0.1:3000"}, False),
        ({"Origin": "http://elsewhere.example"}, False),
        ({"Origin": "null"}, False),
        ({"Origin": "own"}, True),
    ],
)
def test_no_tokens__a_page_of_another_origin_cannot_write(
    headers: dict[str, str], allowed: bool
) -> None:
    async def scenario(http: ClientSession, base: str) -> None:
        sent = headers | ({"Origin": base} if headers.get("Origin") == "own" else {})
        async with http.post(base + "/v1/raft/backoff", headers=sent) as response:
            assert response.status == (200 if allowed else 403)
            if not allowed:
                assert "another origin" in (await response.json())["detail"]
        # Reads are allowed, because the browser hides the response from a cross-origin page.
        async with http.get(base + "/v1/locks/a", headers=sent) as response:
            assert response.status == 200
        if not allowed:
            with pytest.raises(WSServerHandshakeError) as refused:
                await http.ws_connect(base + "/v1/locks:stream", headers=sent)
            assert refused.value.status == 403
        async with http.get(base + "/openapi.json") as response:
            api = await response.json()
        assert "403" in api["paths"]["/v1/raft/backoff"]["post"]["responses"]
        assert "403" not in api["paths"]["/v1/locks/{name}"]["get"]["responses"]

    run_with_node(scenario, tokens=False)


def test_viewer__reaches_exactly_the_reads_among_all_routes_of_all_roles() -> None:
    catalog = routes_by_role([])
    every = {(each.method, each.path): each for routes in catalog.values() for each in routes}
    guard = Guard([spec("support", "viewer-token", "viewer")])

    async def main() -> None:
        stubs = [msgspec.structs.replace(route, handler=plain) for route in every.values()]
        async with node(guard, stubs) as (http, base):
            for (method, path), route in every.items():
                url = base + re.sub(r"{\w+}", "1", path)
                headers = {"Authorization": "Bearer viewer-token"}
                async with http.request(method, url, headers=headers) as response:
                    is_read = method in ("GET", "HEAD") and route.status != 101
                    if is_read and not route.permission.admin:
                        assert response.status == 200, (method, path)
                        continue
                    assert response.status == 403, (method, path)
                    needed = "an admin" if route.permission.admin else "a client or admin"
                    assert f"needs {needed} token" in (await response.json())["detail"]

    run(main())
