"""What every node has, whatever its role: peer links, an HTTP server, startup and shutdown."""

import asyncio
import contextlib
import gc
import logging
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aiohttp import web

import dss
from dss.base import limits
from dss.base.errors import EXIT_FAILED, ConfigProblem
from dss.base.tasks import on_essential_failure
from dss.server.api.cluster import node_status, tls_status
from dss.server.api.cluster import routes as cluster
from dss.server.api.cluster.node_status import NodeReporter
from dss.server.api.common.auth import Guard
from dss.server.api.common.plaintext import PlaintextClients
from dss.server.api.common.routes import Route
from dss.server.api.common.stream import (
    ADMISSION_CHECK,
    close_streams,
    evict_foreign_streams,
    evict_streams,
)
from dss.server.api.common.token_monitor import TokenMonitor
from dss.server.api.http_server import app as web_app
from dss.server.api.http_server.connections import Site
from dss.server.api.http_server.disk_watchdog import DiskWatchdog
from dss.server.common import internal_limits, node_problems
from dss.server.config.config import parse_watched
from dss.server.config.nodes import NodeConfig
from dss.server.consensus.admin import RaftAdmin
from dss.server.core.raft.follower import EntriesLost
from dss.server.node.role import Role, RoleContext, Service, SharedProcess
from dss.server.observe import resources
from dss.server.observe.metrics import ALL_QUEUES, ProcessMonitor, Registry
from dss.server.observe.traffic import Traffic
from dss.server.services import member_metrics
from dss.server.services.admission.control import AdmissionControl
from dss.server.services.cache.agreement import make_peer_list
from dss.server.services.installation import Superseded
from dss.server.services.peer_lists import PeerLists
from dss.server.services.watched_file import WatchedFile
from dss.server.storage import copies
from dss.server.storage.identity import IDENTITY_NAME, REVERTED_NAME, SUPERSEDED_NAME, DataDir
from dss.server.transport.handshake import Identity
from dss.server.transport.heartbeats import DiskSample, Heartbeats
from dss.server.transport.links import Links
from dss.server.transport.ports import CacheList
from dss.server.transport.tls import Tls
lazy from dss.server.node.cache_role import CacheRole
lazy from dss.server.node.lock_role import LockRole
lazy from dss.server.node.queue_role import QueueRole

if TYPE_CHECKING:
    from dss.server.api.http_server.shared_port import RequestHandler

log = logging.getLogger("dss.node")


def _build_role(context: RoleContext) -> Role:
    """Build the configured role. The other roles are not imported, which saves memory."""
    if context.config.role == "lock":
        return LockRole(context)
    if context.config.role == "queue":
        return QueueRole(context)
    return CacheRole(context)


class Node:
    """A lock, queue or cache node: builds its services, runs them and shuts them down."""

    # `serve` creates these, because they need the data directory. Callbacks that use them run only
    # once the node listens.
    role: Role
    _links: Links
    _heartbeats: Heartbeats
    _app: web.Application

    def __init__(self, config: NodeConfig, shared: SharedProcess | None = None) -> None:
        self.config = config
        self.handler: RequestHandler | None = None
        self.registry = Registry()
        self._shared = shared
        self._started = False
        self._stop = asyncio.Event()
        self._failure = ""
        self._ending = web_app.ShutdownFlag()
        self._traffic = Traffic(self.registry)
        self._services: list[Service] = []
        self._tokens: TokenMonitor | None = None
        if config.auth_tokens:
            guard = Guard(config.auth_tokens, config.node_id)
            self._tokens = TokenMonitor(guard, config.auth_tokens_file, self.registry)
            self._services.append(self._tokens)
        self._peer_lists = PeerLists(config)
        self._tls = None if config.tls == "off" else Tls(config)
        self._plaintext = PlaintextClients(self._tls) if self._tls else None
        self._has_memory_setting = config.role == "queue" or shared is not None
        configured_mib = config.queue_memory_mib if self._has_memory_setting else 0
        self._memory_limit = resources.memory_limit(configured_mib * limits.MIB)
        reserved = shared.reserved_bytes if shared else 0
        monitor = resources.ResourceMonitor(self._memory_limit, reserved)
        self.resources = monitor.resources
        if shared is None or config.role == "queue":  # One monitor serves the whole process.
            self._services.append(monitor)
        request_bytes = min(
            internal_limits.REQUESTS_BYTES_MAX, resources.request_budget(self._memory_limit)
        )
        self._admission = AdmissionControl(
            shared.cache_request_bytes if shared else request_bytes, self.registry
        )

    async def run(self) -> int:
        """Run as the only node of the process until SIGTERM or SIGINT, and return the exit code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self.stop)
        loop.set_exception_handler(self.on_unhandled_exception)
        return await self.serve()

    def stop(self) -> None:
        """Request a graceful shutdown."""
        self._stop.set()

    async def serve(self) -> int:
        """Run until `stop` is called or the node fails, and return the exit code."""
        config = self.config
        # Like opening the directory, this blocks only before the node serves requests.
        had_identity = os.path.exists(os.path.join(config.data_dir, IDENTITY_NAME))  # noqa: ASYNC240
        data_dir = DataDir.open(config.data_dir, config.cluster_id, config.node_id)
        try:
            async with contextlib.AsyncExitStack() as stack:
                call_soon = asyncio.get_running_loop().call_soon_threadsafe
                stack.enter_context(on_essential_failure(lambda why: call_soon(self._fail, why)))
                self._build(stack, data_dir, had_identity)
                await self._start(stack, data_dir.boot_id)
                await self._stop.wait()
                if isinstance(self._fatal_error(), EntriesLost):
                    self.role.installation.retract_start()
                name = f" {config.node_id}" if self._shared else ""
                log.info("stopping%s%s", name, f": {self._failure}" if self._failure else "")
            await asyncio.to_thread(copies.finish_directory, Path(data_dir.path))
        finally:
            data_dir.close()
        error = self._fatal_error()
        if isinstance(error, EntriesLost | Superseded):
            marker = REVERTED_NAME if isinstance(error, EntriesLost) else SUPERSEDED_NAME
            data_dir.mark(marker, copies.marker_text(Path(data_dir.path)))
            data_dir.check_usable()
        if isinstance(error, ConfigProblem):
            raise error  # The remedy must be the last line of the output.
        return EXIT_FAILED if self._failure else 0

    # --- startup ------------------------------------------------------------------------

    def _build(
        self, stack: contextlib.AsyncExitStack, data_dir: DataDir, had_identity: bool
    ) -> None:
        """Create the peer links, the role and the list of services, without starting them."""
        config = self.config
        self._links = self._make_links(data_dir)
        stack.push_async_callback(self._links.stop)
        silence_ms = max(internal_limits.PEER_SILENCE_MS, config.election_max_ms)
        self._heartbeats = Heartbeats(self._links, silence_ms, self._problems, self._disk_sample)
        tokens = self._tokens
        context = RoleContext(
            config=config,
            shared=self._shared,
            data_dir=data_dir,
            had_identity=had_identity,
            links=self._links,
            heartbeats=self._heartbeats,
            peer_lists=self._peer_lists,
            admission=self._admission,
            registry=self.registry,
            resources=self.resources,
            memory_limit=self._memory_limit,
            stop_node=self._fail,
            evict_streams=lambda reason: evict_streams(self._app, reason),
            on_installation_change=self._on_installation_change,
            is_common_queue=lambda name: not tokens or tokens.guard.is_common_queue(name),
        )
        self.role = _build_role(context)
        self._services += [self._heartbeats, *self.role.services]
        if self._tls is not None:
            self._services.append(self._tls)
        self._services.append(self._traffic)
        self._services += self._peer_lists.watch(self._links, self.role.on_cache_peers)
        if secret_file := config.cluster_secret_file:
            self._services.append(WatchedFile("CLUSTER_SECRET", secret_file, self._reload_secret))
        self._services += self.role.monitors

    def _make_links(self, data_dir: DataDir) -> Links:
        config = self.config
        cache_list = CacheList()
        if config.role == "cache":
            cache_list = make_peer_list(peer.id for peer in config.cache_peers)
        identity = Identity(
            config.cluster_id,
            config.node_id,
            data_dir.incarnation,
            data_dir.boot_id,
            config.cluster_secret.encode(),
            feature_level=config.feature_level_max,
            role=config.role,
            cache_list=cache_list,
        )
        return Links(
            identity,
            config.me,
            config.bind_host,
            config.peers,
            tls=self._tls,
            role_of=lambda node_id: self.role.current_nodes().role_of(node_id),
            election_ms=config.election_min_ms,
        )

    async def _start(self, stack: contextlib.AsyncExitStack, boot_id: str) -> None:
        """Listen, and start the services. `stack` stops them in reverse order."""
        config = self.config
        routes = self.role.routes + self._admin_routes(boot_id) + self._status_routes(boot_id)
        monitor = ProcessMonitor(
            self.registry, version=dss.__version__, node_id=config.node_id, role=config.role
        )
        monitor.start()
        stack.callback(monitor.stop)
        await self.role.wait_until_safe_to_listen()
        self._app = self._make_app(routes)
        runner = await self._listen(stack)
        if (host := self.role.host) is not None:
            # Without the role's checks, the engine would grant from rolled-back data.
            assert host.engine.admission is not None, "the role has not called set_admission"
            stack.push_async_callback(host.stop)
            host.start()
        for service in self._services:
            await service.start()
            stack.push_async_callback(service.stop)
        stack.push_async_callback(self._drain, runner)
        assert runner.server is not None
        self.handler = runner.server.request_handler
        # Objects that exist now live as long as the process, so exclude them from GC.
        gc.collect()
        gc.freeze()
        gc.set_threshold(10 * limits.BATCH_ITEMS_MAX)  # The default collects on every large batch.
        self._started = True
        log.log(
            logging.DEBUG if self._shared else logging.INFO,  # Its ports are then internal.
            "%s node %s listens on %s:%d (peers on %d), data in %s",
            config.role,
            config.node_id,
            config.bind_host,
            config.me.port,
            config.me.peer_port,
            config.data_dir,
        )

    def _admin_routes(self, boot_id: str) -> list[Route]:
        """Return the routes that inspect and change the Raft groups and their members."""
        config = self.config
        admin = RaftAdmin(
            node_id=config.node_id,
            role=config.role,
            boot_id=boot_id,
            links=self._links,
            host=self.role.host,
            ignores_backoff=config.test_mode == "split-vote-no-backoff",
            feature_level=config.feature_level_max,
            problems=self._problems,
        )
        routes = cluster.routes(admin) + cluster.member_routes(config, self.role.members)
        if self.role.host is not None:
            routes += cluster.event_routes(admin)
        return routes

    def _status_routes(self, boot_id: str) -> list[Route]:
        """Return the route of the node's status, and register the corresponding metrics."""
        plaintext = self._shared.plaintext if self._shared else self._plaintext
        # In a shared process, the peer links are internal and never encrypted.
        plaintext_peers: Callable[[], list[str]] = (
            list if self._shared else self._links.plaintext_peers
        )
        memory_limit: int | None = self._memory_limit
        if not self._has_memory_setting:
            memory_limit = resources.container_memory_limit()
        reporter = NodeReporter(
            role=self.role,
            boot_id=boot_id,
            links=self._links,
            readiness=self.readiness,
            tokens_reload_failed=lambda: self._tokens is not None and self._tokens.reload_failed,
            memory_limit=memory_limit,
            traffic=self._traffic,
            tls=lambda: tls_status.report(plaintext, plaintext_peers()) if plaintext else None,
            problems=self._problems,
            is_silent=self._heartbeats.is_silent,
            overloaded_ago_ms=self._admission.overload.overloaded_ago_ms,
        )
        node_status.register_metrics(self.registry, self._problems)
        member_metrics.register(self.registry, self.role.known_nodes, self._peer_lists, self._links)
        if plaintext is not None:
            tls_status.register_metrics(self.registry, plaintext, plaintext_peers)
        return node_status.routes(reporter)

    def _make_app(self, routes: list[Route]) -> web.Application:
        role = self.role
        app = web_app.build_app(
            config=self.config,
            routes=routes,
            readiness=self.readiness,
            registry=self.registry,
            cluster=lambda scheme: cluster.cluster_view(
                role.current_nodes(),
                self._links.links(),
                "http" if self._shared else scheme,  # The internal ports have no TLS.
                self._heartbeats.problems_of,
                role.installation.id,
            ),
            guard=self._tokens.guard if self._tokens is not None else None,
            shutdown=self._ending,
            traffic=self._traffic,
            tls=self._tls,
            disk=role.disk,
            admission=self._admission,
            installation=lambda: role.installation.id,
            scraped_queues=self.scraped_queues,
        )
        app[ADMISSION_CHECK] = role.stream_refusal
        app.on_shutdown.append(close_streams)
        return app

    async def _listen(self, stack: contextlib.AsyncExitStack) -> web.AppRunner:
        """Open the peer port, and then the port for clients."""
        config = self.config
        try:
            await self._links.start(gate=self.role.installation)
            runner = await web_app.serve(
                self._app, config.bind_host, config.me.port, self._plaintext, self.resources
            )
        except OSError as error:
            raise ConfigProblem(
                f"{config.node_id} cannot listen on {config.bind_host} ports {config.me.port} "
                f"and {config.me.peer_port}: {error.strerror or error}"
            ) from error
        stack.push_async_callback(runner.cleanup)
        if self.role.disk is not None:
            [site] = runner.sites
            assert isinstance(site, Site)
            watchdog = DiskWatchdog(self.role.disk, site, self.role.known_nodes, self._tls)
            watchdog.start()
            stack.callback(watchdog.stop)  # It outlasts the host, whose shutdown awaits the disk.
        return runner

    # --- while the node runs ------------------------------------------------------------

    def readiness(self) -> str | None:
        """Return why this node is not ready to serve requests, or None if it is ready."""
        if self._stop.is_set():
            return "the node is shutting down"
        for service in self._services:
            reason = service.readiness()
            if reason is not None:
                return reason
        return None

    def has_all_features(self) -> bool:
        """Return True if the node is ready, and its Raft groups have its newest feature level."""
        if not self._started or self.readiness() is not None:
            return False
        host = self.role.host
        groups = () if host is None else host.engine.groups.values()
        return all(group.level >= self.config.feature_level_max for group in groups)

    def has_all_links(self) -> bool:
        """Return True if this started node is connected to every node that it knows."""
        return all(link["up"] for link in self._links.links().values())

    def installation_id(self) -> str:
        """Return the installation id of this started node, or "" if it does not know one yet."""
        return self.role.installation.id

    def _problems(self) -> list[str]:
        """Return the causes of the problems that this node has found in itself."""
        causes = self.role.disk_problems()
        if self._started:
            causes += self.role.problems()
        if self._heartbeats.is_slow:
            causes.append(node_problems.PROCESS_SLOW)
        if self._heartbeats.is_clock_skewed:
            causes.append(node_problems.CLOCK_SKEW)
        if self._tokens is not None and self._tokens.readiness() is not None:
            causes.append(node_problems.NO_TOKENS)
        return sorted(set(causes))

    def _disk_sample(self) -> DiskSample | None:
        disk = self.role.disk
        return None if disk is None else disk.sample()

    def scraped_queues(self, authorization: str | None) -> tuple[str, ...]:
        """Return the prefixes of the queue names that `/metrics` shows to a caller."""
        if self._tokens is None:
            return ALL_QUEUES
        if self.handler is None:  # The links do not exist yet.
            return ()
        return self._tokens.guard.scraped_queues(authorization, self._links.identity.secrets)

    def _reload_secret(self, text: str) -> bool:
        secret = parse_watched("CLUSTER_SECRET", self.config.cluster_secret_file, text)
        return self._links.use_secret(secret.encode())

    def _on_installation_change(self) -> None:
        self._links.check_peers()
        evict_foreign_streams(self._app)

    # --- shutdown -----------------------------------------------------------------------

    def on_unhandled_exception(
        self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]
    ) -> None:
        """Log an uncaught exception. A failed assertion also stops the node with exit code 1."""
        loop.default_exception_handler(context)
        error = context.get("exception")
        if isinstance(error, AssertionError):
            self._fail(f"a defect of DSS, please report it: {error}")

    def _fail(self, reason: str) -> None:
        self._failure = reason
        self._stop.set()

    def _fatal_error(self) -> BaseException | None:
        host = self.role.host
        return None if host is None else host.fatal_error

    async def _drain(self, runner: web.AppRunner) -> None:
        """Start a graceful shutdown: transfer leadership, then let in-flight requests finish."""
        if self._failure:
            return
        self._ending.is_set = True
        await self.role.hand_over()
        await web_app.stop_accepting(runner)
        await self.role.end_waits()
        await (self._shared.drain() if self._shared else web_app.drain(runner))
        # Further requests may have arrived on the open connections meanwhile.
        await self.role.end_waits()
        await self.role.stop_serving()
