"""Builds and serves a node's HTTP application.

There is no middleware. Instead, each route's handler is wrapped once, when the application is
built. The wrapper holds the route's access check and latency metrics, so neither is looked up per
request. A catch-all route handles the requests that match no route (404, 405, 421, 422).
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus
from time import perf_counter
from typing import Final

import msgspec
from aiohttp import web
from aiohttp.hdrs import AUTHORIZATION

from dss.base.errors import (
    DssError,
    Forbidden,
    Invalid,
    TooLarge,
    Unauthenticated,
    Unavailable,
    WrongRole,
)
from dss.base.installation import INSTALLATION_HEADER, WrongInstallation, differ
from dss.base.limits import BODY_BYTES_MAX
from dss.base.names import has_dot_segment
from dss.server.api.cache.keys import unsafe_path_error
from dss.server.api.cluster.routes import ClusterLookup, ClusterView, node_url
from dss.server.api.common.audit import AuditLog
from dss.server.api.common.auth import GUARDED_PREFIX, Guard, Token, authorize, check_origin
from dss.server.api.common.callers import AUDIT_LOG, TOKEN, caller_of
from dss.server.api.common.permissions import ANY_TOKEN
from dss.server.api.common.plaintext import PlaintextClients
from dss.server.api.common.problem import CLUSTER, add_home_url, problem_response, result_response
from dss.server.api.common.routes import CLIENT_PREFIXES, Handler, Route
from dss.server.api.common.stream import (
    ADMISSION,
    INSTALLATION_ID,
    STREAM_METRICS,
    drain_streams_permanently,
)
from dss.server.api.http_server import console, console_proxy
from dss.server.api.http_server.connections import Site
from dss.server.api.http_server.disk_watchdog import DISK_HEADER
from dss.server.api.http_server.hosts import HostAllowlist
from dss.server.api.http_server.http_admission import admitted, urgent_paths
from dss.server.config.nodes import NodeConfig
from dss.server.consensus.disk_monitor import DiskMonitor
from dss.server.observe.logs import log_unexpected
from dss.server.observe.metrics import CONTENT_TYPE as METRICS_TYPE
from dss.server.observe.metrics import Histogram, Registry
from dss.server.observe.resources import Resources
from dss.server.observe.traffic import Traffic
from dss.server.services.admission.control import AdmissionControl
from dss.server.transport.tls import Tls
lazy from dss.server.api.http_server import openapi

SHUTDOWN_S: Final = 2.0
"""How long open requests may take to finish at shutdown. It is short, so that long polls do not
delay the shutdown.
"""

DRAIN_S: Final = 0.5
"""How long a stopping node keeps its connections open after it has transferred its Raft leadership
or cache keys to other nodes, so that a request in transit is still served.
"""

KEEP_ALIVE_S: Final = 3_630.0
"""How long an idle connection stays open. It is longer than the idle timeout of proxies (Envoy: one
hour), so that the proxy closes first. If the node closed first, a request could race with the
close, and a proxy does not retry a POST.
"""

ROLE_OF_PREFIX: Final = {
    "sessions": "lock",
    "locks": "lock",
    "queue-nodes": "lock",
    "queues": "queue",
    "ring": "queue",
    "partitions": "queue",
    "cache": "cache",
    "store": "cache",
    "backups": "cache",
}
"""The node role (lock, queue or cache) that serves each first path segment after /v1/."""

DOCS_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    "Server": "dss",
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
        "frame-ancestors 'none'"
    ),
}

_log = logging.getLogger("dss.http")


class ShutdownFlag:
    """A flag that is set when the node starts to shut down.

    From then on, the node closes each HTTP connection after its response. Clients thus move to
    another node between two requests, instead of losing a request.
    """

    def __init__(self) -> None:
        self.is_set = False


class Ready(msgspec.Struct):
    """The result of a successful readiness probe."""

    ready: bool
    """Always true. A node that is not ready responds with 503 instead."""


class Alive(msgspec.Struct):
    """The result of a liveness probe."""

    alive: bool
    """Always true."""


class _MethodNotAllowed(DssError):
    code = "method_not_allowed"
    status = 405


class _UnknownRoute(DssError):
    """The error for a path that matches no route.

    It has its own error code, because a client would mistake `not_found` for a cache miss.
    """

    code = "unknown_route"
    status = 404


class _HttpFailure(DssError):
    """An HTTP error that aiohttp raised, such as a bad WebSocket handshake, as a DssError."""

    def __init__(self, error: web.HTTPException) -> None:
        super().__init__(error.text or error.reason)
        self.status = error.status
        self.code = HTTPStatus(error.status).name.lower()


def build_app(
    *,
    config: NodeConfig,
    routes: Sequence[Route],
    readiness: Callable[[], str | None],
    registry: Registry,
    cluster: ClusterLookup,
    guard: Guard | None = None,
    shutdown: ShutdownFlag | None = None,
    traffic: Traffic | None = None,
    tls: Tls | None = None,
    disk: DiskMonitor | None = None,
    admission: AdmissionControl | None = None,
    installation: Callable[[], str] = str,
    scraped_queues: Callable[[str | None], tuple[str, ...]] = lambda authorization: (),
) -> web.Application:
    """Build a node's HTTP application.

    Args:
        routes: the routes of the node's role and of api/cluster/routes.py.
        readiness: returns None if the node is ready, or else the reason why it is not.
        cluster: returns the body of `GET /v1/cluster`, with URLs of the given scheme.
        guard: checks the token of every request under /v1. None disables authentication.
        shutdown: the flag that the node sets when it starts to shut down.
        traffic: keeps the recent history of the client requests.
        tls: verifies the nodes to which console requests are forwarded. None if TLS is off.
        disk: refuses client requests while the disk is stalled. None on a cache node.
        admission: decides when the requests of clients start.
        installation: returns the node's installation id, or "" while it has none.
        scraped_queues: returns the prefixes of the queue names that `/metrics` shows to a caller.
    """
    shutdown = shutdown or ShutdownFlag()
    traffic = traffic or Traffic(registry)
    hosts = HostAllowlist(config.peers, config.allowed_hosts.split(","))
    node_routes = _node_routes(readiness, cluster, disk)
    all_routes = [*routes, *node_routes]
    app = web.Application(client_max_size=BODY_BYTES_MAX)
    app[STREAM_METRICS] = traffic.streams
    app[INSTALLATION_ID] = installation
    app[CLUSTER] = cluster
    app[AUDIT_LOG] = AuditLog()
    admission = app[ADMISSION] = admission or AdmissionControl()
    app.on_cleanup.append(_flush_audit_log)
    urgent = urgent_paths(all_routes)
    for route in all_routes:
        is_for_clients = route.path.startswith(CLIENT_PREFIXES)
        handler = route.handler
        if is_for_clients:
            handler = _unless_stalled(handler, disk) if disk else handler
            handler = admitted(admission, route, handler, urgent)
        # A client finds out from /v1/cluster that its endpoint has a new installation.
        if route.path.startswith(GUARDED_PREFIX) and route.path != "/v1/cluster":
            handler = _unless_foreign(handler, config.node_id, installation)
        handler = _instrumented(
            handler,
            route.path,
            route.method,
            registry,
            shutdown,
            _access_check(guard, hosts, route),
            partial(traffic.include, timed=not route.waits) if is_for_clients else None,
        )
        app.router.add_route(route.method, route.path, handler)
    tokens = guard is not None
    document = _built_once(lambda: openapi.document(node_routes, tokens=tokens))
    page = _built_once(lambda: openapi.docs_page(node_routes, tokens=tokens))

    async def metrics(request: web.Request) -> web.Response:
        body = await registry.scrape(scraped_queues(request.headers.get(AUTHORIZATION)))
        return web.Response(body=body, headers={"Content-Type": METRICS_TYPE})

    async def openapi_json(request: web.Request) -> web.Response:
        if request.query.get("operation_ids", "names") != "names":
            # Ignoring the parameter would silently rename every method of a generated client.
            raise Invalid(
                "operation ids are always names: remove operation_ids", field="operation_ids"
            )
        return web.Response(body=await document(), content_type="application/json")

    async def docs(request: web.Request) -> web.Response:
        return web.Response(body=await page(), headers=DOCS_HEADERS)

    for path, handler in (("/metrics", metrics), ("/openapi.json", openapi_json), ("/docs", docs)):
        app.router.add_get(path, _instrumented(handler, path, "GET", registry, shutdown))
    unmatched = _instrumented(
        _unmatched(config, all_routes),
        "unmatched",
        "any",
        registry,
        shutdown,
        _unmatched_access_check(guard, hosts),
    )
    _add_console(
        app, console_proxy.ConsoleProxy(cluster, tls), guard, hosts, registry, shutdown, unmatched
    )
    app.router.add_route("*", r"/{path:[\s\S]*}", unmatched)
    return app


def _unless_stalled(handler: Handler, disk: DiskMonitor) -> Handler:
    def handle(request: web.Request) -> Awaitable[web.StreamResponse]:
        if (refusal := disk.refusal()) is not None:
            raise refusal
        return handler(request)

    return handle


def _unless_foreign(handler: Handler, node_id: str, installation: Callable[[], str]) -> Handler:
    def handle(request: web.Request) -> Awaitable[web.StreamResponse]:
        expected, own = request.headers.get(INSTALLATION_HEADER, ""), installation()
        if expected != own and differ(expected, own):
            raise WrongInstallation(
                f"{node_id} belongs to installation {own}, but the request is for "
                f"{expected!a:.40}. Check the client's endpoints and the nodes' addresses. If the "
                "cluster was replaced on purpose, start the client again",
                installation_id=own,
            )
        return handler(request)

    return handle


async def _flush_audit_log(app: web.Application) -> None:
    app[AUDIT_LOG].end_window()


def _add_console(
    app: web.Application,
    proxy: console_proxy.ConsoleProxy,
    guard: Guard | None,
    hosts: HostAllowlist,
    registry: Registry,
    shutdown: ShutdownFlag,
    unmatched: Handler,
) -> None:
    """Add the routes of the web console. They are not part of the API."""
    app.on_cleanup.append(proxy.close)
    for method in console_proxy.METHODS:
        # The destination cannot check the browser's Host and Origin, so this node does. The
        # destination checks the token's scope.
        like = Route(
            method=method,
            path=GUARDED_PREFIX,
            handler=proxy.forward,
            summary="",
            permission=ANY_TOKEN,
        )
        check = _access_check(guard, hosts, like)
        handler = _instrumented(proxy.forward, "/ui/api", method, registry, shutdown, check)
        app.router.add_route(method, console_proxy.PATH, handler)
    files = _instrumented(console.ConsoleFiles().serve, "/ui", "GET", registry, shutdown)
    app.router.add_get("/ui/{file:.*}", files)
    app.router.add_get("/ui", console.redirect)

    async def root(request: web.Request) -> web.StreamResponse:
        return await (console.redirect if console.is_browser(request) else unmatched)(request)

    app.router.add_get("/", root)


def _built_once(build: Callable[[], bytes]) -> Callable[[], Awaitable[bytes]]:
    """Return a function that runs `build` in a thread on first use, and then reuses its result."""
    lock = asyncio.Lock()
    body: bytes | None = None

    async def get() -> bytes:
        nonlocal body
        async with lock:
            if body is None:
                body = await asyncio.to_thread(build)
            return body

    return get


async def serve(
    app: web.Application,
    host: str,
    port: int,
    plaintext: PlaintextClients | None = None,
    resources: Resources | None = None,
) -> web.AppRunner:
    """Start listening, and return the runner. Stop it with `await runner.cleanup()`.

    Port 0 picks a free port, which `runner.addresses` reports. The port serves TLS only if
    `plaintext` is given.

    Raises:
        OSError: the port is in use, or the host is not an address of this machine.
    """
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=SHUTDOWN_S)
    await runner.setup()
    try:
        await Site(runner, host, port, KEEP_ALIVE_S, plaintext, resources).start()
    except OSError:
        await runner.cleanup()
        raise
    return runner


async def stop_accepting(runner: web.AppRunner) -> None:
    """Stop accepting connections and WebSocket requests. Each WebSocket closes once it is idle."""
    for site in list(runner.sites):
        await site.stop()
    drain_streams_permanently(runner.app)


async def drain(runner: web.AppRunner) -> None:
    """Stop accepting connections, and wait up to DRAIN_S for the open ones to close."""
    await stop_accepting(runner)
    server = runner.server
    deadline = asyncio.get_running_loop().time() + DRAIN_S
    # Polling is acceptable here: the wait is bounded and happens once per process.
    while (  # noqa: ASYNC110
        server is not None and server.connections and asyncio.get_running_loop().time() < deadline
    ):
        await asyncio.sleep(0.01)


Check = Callable[[web.Request], Token | None]
"""An access check for a request. It returns the token, or raises Unauthenticated or Forbidden."""


def _access_check(guard: Guard | None, hosts: HostAllowlist, route: Route) -> Check | None:
    """Return the function that checks access to a route, or None if the route is public.

    The function checks the bearer token. If the node has no tokens configured, it checks the Host
    header instead, and for a write also the Origin header.
    """
    if not route.path.startswith(GUARDED_PREFIX):
        return None
    writes = route.writes
    if guard is None:

        def check_host_and_origin(request: web.Request) -> None:
            hosts.check(request.headers)
            if writes:
                check_origin(request.headers)

        return check_host_and_origin
    requirements = route.permission.for_path()
    role = route.role

    def check_access(request: web.Request) -> Token:
        token = request[TOKEN] = guard.authenticate(request.headers.get(AUTHORIZATION))
        authorize(token, requirements, request.match_info, role)
        return token

    return check_access


def _unmatched_access_check(guard: Guard | None, hosts: HostAllowlist) -> Check:
    """Return the access check for paths that match no route.

    Under /v1, an unauthorized caller gets an access error instead of a 404, so that it cannot find
    out which routes exist.
    """

    def check_access(request: web.Request) -> None:
        if not request.rel_url.path_safe.startswith(GUARDED_PREFIX):
            return
        if guard is None:
            hosts.check(request.headers)
        else:
            token = request[TOKEN] = guard.authenticate(request.headers.get(AUTHORIZATION))
            authorize(token, ANY_TOKEN.requirements, None)

    return check_access


def latency_histogram(registry: Registry, route: str, method: str, status: int) -> Histogram:
    """Return the histogram for the requests to one route that end with `status`."""
    return registry.histogram(
        "dss_http_request_duration_seconds",
        "The latency of HTTP requests (long polls include their wait).",
        route=route,
        method=method,
        status=str(status),
    )


def _instrumented(
    handler: Handler,
    route: str,
    method: str,
    registry: Registry,
    shutdown: ShutdownFlag,
    check: Check | None = None,
    on_histogram: Callable[[Histogram, int], None] | None = None,
) -> Handler:
    """Wrap `handler` to check access, turn errors into problem documents and record its latency.

    Args:
        on_histogram: called with each new histogram of the route, and the status that it counts.
    """
    histograms: dict[int, Histogram] = {}

    def add_histogram(status: int) -> Histogram:
        histogram = histograms[status] = latency_histogram(registry, route, method, status)
        if on_histogram is not None:
            on_histogram(histogram, status)
        return histogram

    async def handle(request: web.Request) -> web.StreamResponse:
        started = perf_counter()
        response: web.StreamResponse
        token, transport = None, request.transport
        try:
            if check is not None and (token := check(request)) and transport is not None:
                token.connections[transport] = transport.abort
            response = await handler(request)
        except (Unauthenticated, Forbidden) as denial:
            caller_of(request).audit_denial(f"{method} {route}", denial)
            response = _error_response(request, denial)
        except DssError as error:
            response = _error_response(request, error)
        except web.HTTPRequestEntityTooLarge:
            limit = BODY_BYTES_MAX
            too_large = TooLarge(f"the body is larger than {limit} bytes", limit=limit)
            response = _error_response(request, too_large)
        except web.HTTPException as http_error:
            response = _error_response(request, _HttpFailure(http_error))
        except Exception as bug:
            if request.transport is None or request.transport.is_closing():
                raise  # the client has disconnected, so there is nothing to send or log
            log_unexpected(_log, f"{method} {route}", bug)
            response = _error_response(
                request, DssError("internal error; the node's log has the cause")
            )
        finally:
            if token is not None:
                token.connections.pop(transport, None)
        status = response.status
        if shutdown.is_set:
            response.force_close()
        if status == 101:  # a stream's lifetime is not a request latency
            return response
        if console_proxy.CONSOLE_HEADER in request.headers:
            histogram = latency_histogram(registry, "console", method, status)
        else:
            histogram = histograms.get(status) or add_histogram(status)
        histogram.observe(perf_counter() - started)
        return response

    return handle


def _error_response(request: web.Request, error: DssError) -> web.Response:
    """Return the problem document for `error`, or abort the connection if a response has begun."""
    if request.writer.output_size > 0:
        raise ConnectionResetError(f"the response had already begun: {error.message}") from error
    if "home" in error.extra:
        add_home_url(error, request.app, is_tls=request.secure)
    return problem_response(error)


def _node_routes(
    readiness: Callable[[], str | None], cluster: ClusterLookup, disk: DiskMonitor | None = None
) -> list[Route]:
    async def healthz(request: web.Request) -> web.Response:
        response = result_response(200, Alive(True))
        if disk is not None and DISK_HEADER in request.headers:
            disk.meter.keep_fresh()
            response.headers[DISK_HEADER] = msgspec.json.encode(disk.sample()).decode()
        return response

    async def readyz(request: web.Request) -> web.Response:
        reason = readiness()
        if reason is not None:
            raise Unavailable(reason, retry_after_ms=1_000, ready=False)
        return result_response(200, Ready(True))

    async def get_cluster(request: web.Request) -> web.Response:
        return result_response(200, cluster(request.scheme))

    return [
        Route(
            id="check_liveness", method="GET", path="/healthz",
            handler=healthz, permission=ANY_TOKEN,
            response=Alive,
            summary="Liveness probe: succeeds whenever the process is running",
        ),
        Route(
            id="check_readiness", method="GET", path="/readyz",
            handler=readyz, permission=ANY_TOKEN,
            response=Ready, errors=(503,),
            summary="Readiness probe: 200 if the node can serve, or else 503 with the reason",
        ),
        Route(
            id="get_cluster", method="GET", path="/v1/cluster",
            handler=get_cluster, permission=ANY_TOKEN,
            response=ClusterView,
            summary="List all nodes with their role, URL and link state",
        ),
    ]  # fmt: skip


def _unmatched(config: NodeConfig, routes: Sequence[Route]) -> Handler:
    """Return the handler for requests that match no route.

    The handler's error says what is wrong: the request is for another kind of node (lock, queue or
    cache), a name in the path is invalid, the method is not allowed, or the path is unknown.
    """
    patterns = [(re.compile(route.path_pattern), route.method) for route in routes]
    peers = {"lock": config.raft_peers, "queue": config.queue_nodes, "cache": config.cache_peers}

    async def handle(request: web.Request) -> web.StreamResponse:
        path = request.rel_url.path_safe
        segments = path.split("/")[1:]
        if segments[0] == "v1" and len(segments) > 1:
            role = ROLE_OF_PREFIX.get(segments[1].partition(":")[0])
            if role is not None and role != config.role:
                urls = [node_url(peer, request.scheme) for peer in peers[role]]
                addresses = ", ".join(urls) or "none in this cluster"
                raise WrongRole(
                    f"{config.node_id} is a {config.role} node; {path} is served by the "
                    f"{role} nodes: {addresses}",
                    role=role,
                    urls=urls,
                    installation_id=request.app[INSTALLATION_ID](),
                )
            if has_dot_segment(path[1:]):
                if segments[1] == "cache":
                    raise unsafe_path_error(f"the path {path!r}")
                raise Invalid(
                    f"the path {path!r} has an empty, '.' or '..' segment: a name must not be one, "
                    "and a slash in a name is written %2F"
                )
        methods = sorted({method for pattern, method in patterns if pattern.fullmatch(path)})
        if methods:
            response = problem_response(
                _MethodNotAllowed(f"{request.method} {path}: only {', '.join(methods)} here")
            )
            response.headers["Allow"] = ", ".join(methods)
            return response
        hint = " (a slash in a name is written %2F)" if len(segments) > 3 else ""
        # Released SDKs recognise the words "no route".
        raise _UnknownRoute(f"no route {request.method} {path}{hint}; GET /docs lists them")

    return handle
