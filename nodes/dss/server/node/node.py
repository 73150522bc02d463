"""The composition root of a node process.

This module selects the components of a lock, queue or cache node, wires them together, and defines
the order in which they start and stop.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

import uvloop
from aiohttp import web

import dss
from dss.base import limits
from dss.base.errors import EXIT_CONFIG, EXIT_FAILED, ConfigProblem, CorruptData, DssError
from dss.base.ids import LOCK_GROUP, META_GROUP
from dss.base.limits import BATCH_ITEMS_MAX
from dss.server.api.cluster import backup, node_status, tls_status
from dss.server.api.cluster import routes as cluster
from dss.server.api.cluster.node_status import NodeReporter, ServiceStatus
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
from dss.server.common import node_problems
from dss.server.config.config import load_node_config, parse_watched
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.consensus import metrics as raft_metrics
from dss.server.consensus.admin import RaftAdmin
from dss.server.consensus.bootstrap import Bootstrap, serve_bootstrap_status
from dss.server.consensus.bridge import BridgeMonitor
from dss.server.consensus.disk_monitor import DiskMonitor
from dss.server.consensus.handover import HandoverMonitor
from dss.server.consensus.host import Host
from dss.server.consensus.isolation import IsolationMonitor
from dss.server.consensus.level_upgrader import LevelUpgrader
from dss.server.consensus.members import RaftMembers
from dss.server.consensus.readmission import Readmission
from dss.server.consensus.seeding import Seeding, check_restorable, recover_interrupted_restore
from dss.server.consensus.split_vote import SplitVote, split_vote_settings
from dss.server.consensus.wall_clock import WallClock
from dss.server.core.locks.machine import LockMachine
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.raft.follower import EntriesLost
from dss.server.core.raft.settings import RaftSettings
from dss.server.engine.levels import rollback_warning
from dss.server.observe import logs, resources
from dss.server.observe.metrics import ProcessMonitor, Registry
from dss.server.observe.traffic import Traffic
from dss.server.services import member_metrics
from dss.server.services.admission.control import AdmissionControl
from dss.server.services.cache.agreement import make_peer_list
from dss.server.services.cache_restore import CacheRestore
from dss.server.services.installation import Installation, Superseded
from dss.server.services.peer_lists import PeerLists
from dss.server.services.rollback.check import RollbackCheck
from dss.server.services.rollback.witness import Witness
from dss.server.services.watched_file import WatchedFile
from dss.server.storage import copies
from dss.server.storage.cache_files import CacheSeed
from dss.server.storage.disk_meter import DiskMeter
from dss.server.storage.identity import (
    IDENTITY_NAME,
    REVERTED_NAME,
    SUPERSEDED_NAME,
    DataDir,
    access_errors,
)
from dss.server.storage.lineage import check_log
from dss.server.storage.presence import Presence
from dss.server.storage.seed import Seed
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import Wal
from dss.server.transport.handshake import Identity
from dss.server.transport.heartbeats import Heartbeats
from dss.server.transport.links import Links
from dss.server.transport.ports import CacheList
from dss.server.transport.tls import Tls

if TYPE_CHECKING:
    from dss.server.api.http_server.shared_port import RequestHandler
    from dss.server.services.cache.service import CacheService
    from dss.server.services.cache.store_monitor import StoreMonitor
    from dss.server.services.locks.service import LockService
    from dss.server.services.queues.service import QueueService

log = logging.getLogger("dss.node")

QUIESCE_AFTER: Final = 20
"""A queue partition's Raft group suspends its heartbeats after this many idle heartbeats in a row.

That many heartbeats take 1 s, or 2 s on Kubernetes.
"""
SWITCH_INTERVAL_S: Final = 0.0005
TERMINATION_LOG: Final = "/dev/termination-log"
"""This file exists only in a Kubernetes pod."""

_ReadStatus = Callable[[], ServiceStatus]


class Service(Protocol):
    """A component of a node. Services are started in order and stopped in reverse order."""

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    def readiness(self) -> str | None: ...


@dataclass(frozen=True, kw_only=True)
class SharedProcess:
    """What a node needs to know if other nodes run in its process (local/single_process.py)."""

    plaintext: PlaintextClients | None
    """The TLS state of the port for clients, or None if TLS is off."""
    lock_bytes: int
    """The lock node's share of the memory."""
    cache_request_bytes: int
    """The limit on the size of the cache node's pending requests."""
    reserved_bytes: int
    """The part of the process's memory limit that the queue node must not use."""
    drain: Callable[[], Awaitable[None]]
    """Waits for the connections of the port for clients to close."""


def prepare_process(config: NodeConfig, name: str, *, has_queues: bool) -> None:
    """Configure the logging and the interpreter of a process, before it starts any thread."""
    logs.configure(config.log_level, config.log_format, node_id=name)
    # By default, a thread that returns from fsync may wait 5 ms for the GIL.
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    if has_queues:
        resources.use_one_heap()


def run(environ: Mapping[str, str]) -> int:
    """Run a node until SIGTERM or SIGINT, and return the exit code (78 for bad configuration)."""
    try:
        config = load_node_config(environ)
    except ConfigProblem as problem:
        print(problem.message, file=sys.stderr)
        return EXIT_CONFIG
    prepare_process(config, config.node_id, has_queues=config.role == "queue")
    try:
        with access_errors():
            return uvloop.run(Node(config).run())
    except ConfigProblem as problem:
        print(problem.message, file=sys.stderr)
        _write_termination_log(problem)
        return EXIT_CONFIG
    except CorruptData as problem:
        log.error("%s", problem.message)
        return EXIT_FAILED


def _write_termination_log(problem: ConfigProblem) -> None:
    """Put the reason for an exit into the pod's status, where the operator reads it."""
    with contextlib.suppress(OSError), open(TERMINATION_LOG, "r+", encoding="utf-8") as file:
        file.write(problem.message)


class Node:
    """A lock, queue or cache node process: builds its services, runs them and shuts them down."""

    def __init__(self, config: NodeConfig, shared: SharedProcess | None = None) -> None:
        self.config = config
        self.handler: RequestHandler | None = None
        self._shared = shared
        self.registry = Registry()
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
        self._routes: list[Route] = []
        self._members: RaftMembers | None = None
        self._locks: LockService | None = None
        self._queues: QueueService | None = None
        self._cache: CacheService | None = None
        self._store: StoreMonitor | None = None
        self._host: Host | None = None
        self._disk: DiskMonitor | None = None
        self._handover: HandoverMonitor | None = None
        self._service_problems: Callable[[], list[str]] = list
        self._seeding: Seeding | None = None
        self._rollback: RollbackCheck | None = None
        self._nodes: Callable[[], NodeConfig] = lambda: config
        self._peer_lists = PeerLists(config)
        self._tls = None if config.tls == "off" else Tls(config)
        self._plaintext = PlaintextClients(self._tls) if self._tls else None
        configured_mib = config.queue_memory_mib if config.role == "queue" or shared else 0
        self._memory_limit = resources.memory_limit(configured_mib * limits.MIB)
        reserved = shared.reserved_bytes if shared else 0
        monitor = resources.ResourceMonitor(config.data_dir, self._memory_limit, reserved)
        self.resources = monitor.resources
        if shared is None or config.role == "queue":  # One monitor serves the whole process.
            self._services.append(monitor)
        request_bytes = min(limits.REQUESTS_BYTES_MAX, resources.request_budget(self._memory_limit))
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
        self._had_identity = os.path.exists(os.path.join(config.data_dir, IDENTITY_NAME))  # noqa: ASYNC240
        data_dir = DataDir.open(config.data_dir, config.cluster_id, config.node_id)
        try:
            async with contextlib.AsyncExitStack() as stack:
                await self._start(stack, data_dir)
                self._started = True
                log.log(
                    logging.DEBUG if self._shared else logging.INFO,  # its ports are then internal
                    "%s node %s listens on %s:%d (peers on %d), data in %s",
                    config.role,
                    config.node_id,
                    config.bind_host,
                    config.me.port,
                    config.me.peer_port,
                    config.data_dir,
                )
                await self._stop.wait()
                if self._host is not None and isinstance(self._host.fatal_error, EntriesLost):
                    self.installation.retract_start()
                name = f" {config.node_id}" if self._shared else ""
                log.info("stopping%s%s", name, f": {self._failure}" if self._failure else "")
            await asyncio.to_thread(copies.finish_directory, Path(data_dir.path))
        finally:
            data_dir.close()
        error = self._host and self._host.fatal_error
        if isinstance(error, EntriesLost | Superseded):
            marker = REVERTED_NAME if isinstance(error, EntriesLost) else SUPERSEDED_NAME
            data_dir.mark(marker, copies.marker_text(Path(data_dir.path)))
            data_dir.check_usable()
        if isinstance(error, ConfigProblem):
            raise error  # The remedy must be the last line of the output.
        return EXIT_FAILED if self._failure else 0

    async def _start(self, stack: contextlib.AsyncExitStack, data_dir: DataDir) -> None:
        config = self.config
        started_s = time.monotonic()
        identity = Identity(
            config.cluster_id,
            config.node_id,
            data_dir.incarnation,
            data_dir.boot_id,
            config.cluster_secret.encode(),
            feature_level=config.feature_level_max,
            role=config.role,
            cache_list=make_peer_list(peer.id for peer in config.cache_peers)
            if config.role == "cache"
            else CacheList(),
        )
        links: Links = Links(
            identity,
            config.me,
            config.bind_host,
            config.peers,
            self._tls,
            lambda node_id: self._peer_lists.applied_to(self._nodes(), links).role_of(node_id),
            config.election_min_ms,
        )
        stack.push_async_callback(links.stop)
        self._heartbeats = Heartbeats(
            links,
            max(limits.PEER_SILENCE_MS, config.election_max_ms),
            self._problems,
            lambda: self._disk.sample() if self._disk is not None else None,
        )
        self._services.append(self._heartbeats)
        host = self._make_host(data_dir, links) if config.role != "cache" else None
        self.installation = links.gate = Installation(config, data_dir.incarnation, links)
        if host is not None:
            self._admission.send_heartbeats = host.send_overdue_heartbeats
            self.installation.on_outdated = host.on_fatal_error
            self.installation.has_data = lambda: bool(host.engine.groups or host.engine.recovered)
        self._witness = Witness(config, self.installation, links)
        self._services += [self.installation, self._witness]
        build: dict[str, Callable[[Host | None, Links, DataDir], _ReadStatus]] = {
            "lock": self._build_lock_role,
            "queue": self._build_queue_role,
            "cache": self._build_cache_role,
        }
        service_status = build[config.role](host, links, data_dir)
        admin = RaftAdmin(
            node_id=config.node_id,
            role=config.role,
            boot_id=data_dir.boot_id,
            links=links,
            host=host,
            ignores_backoff=config.test_mode == "split-vote-no-backoff",
            feature_level=config.feature_level_max,
            problems=self._problems,
        )
        self._routes += cluster.routes(admin) + cluster.member_routes(config, self._members)
        if host is not None:
            self._routes += cluster.event_routes(admin)
        plaintext = self._shared.plaintext if self._shared else self._plaintext
        plaintext_peers: Callable[[], list[str]] = list if self._shared else links.plaintext_peers
        reporter = NodeReporter(
            nodes=lambda: self._peer_lists.applied_to(self._nodes(), links),
            boot_id=data_dir.boot_id,
            links=links,
            host=host,
            readiness=self.readiness,
            tokens_reload_failed=lambda: self._tokens is not None and self._tokens.reload_failed,
            service=service_status,
            memory_limit=self._memory_limit
            if config.role == "queue" or self._shared
            else resources.container_memory_limit(),
            traffic=self._traffic,
            tls=lambda: tls_status.report(plaintext, plaintext_peers()) if plaintext else None,
            problems=self._problems,
            installation=lambda: self.installation.id,
            is_silent=self._heartbeats.is_silent,
            overloaded_ago_ms=self._admission.overload.overloaded_ago_ms,
        )
        node_status.register_metrics(self.registry, self._problems)
        member_metrics.register(self.registry, self._nodes, self._peer_lists, links)
        if self._tls is not None:
            self._services.append(self._tls)
        if plaintext is not None:
            tls_status.register_metrics(self.registry, plaintext, plaintext_peers)
        self._routes += node_status.routes(reporter)
        self._services.append(self._traffic)
        monitor = ProcessMonitor(
            self.registry, version=dss.__version__, node_id=config.node_id, role=config.role
        )
        monitor.start()
        stack.callback(monitor.stop)
        if config.role == "cache":
            # When peers see a new process, they assume that all copies handed out by the previous
            # one are gone. That process has exited, because we hold its data directory, but clients
            # may still read from their near caches. Wait until those leases have expired.
            await asyncio.sleep(started_s + limits.CACHE_NEAR_MS / 1_000 - time.monotonic())
        runner = await self._listen(links, stack)
        if host is not None:
            stack.push_async_callback(host.stop)
            host.start()
        for service in self._services:
            await service.start()
            stack.push_async_callback(service.stop)
        stack.push_async_callback(self._drain, host, runner)
        assert runner.server is not None
        self.handler = runner.server.request_handler
        # Objects that exist now live as long as the process, so exclude them from GC.
        gc.collect()
        gc.freeze()
        gc.set_threshold(10 * BATCH_ITEMS_MAX)  # the default collects on every large batch

    async def _drain(self, host: Host | None, runner: web.AppRunner) -> None:
        """Start a graceful shutdown: transfer leadership, then let in-flight requests finish."""
        if self._failure:
            return
        self._ending.is_set = True
        if self._rollback is not None:
            self._rollback.announce()  # The witnesses may be shutting down too.
        if host is not None:
            await host.drain()
        if self._cache is not None:
            await self._cache.hand_over()
        await web_app.stop_accepting(runner)
        if self._queues is not None:
            self._queues.polls.stop()
        if self._locks is not None:
            await self._locks.end_waits()
        await (self._shared.drain() if self._shared else web_app.drain(runner))
        if self._locks is not None:  # end waits that arrived on open connections meanwhile
            await self._locks.end_waits()

    async def _listen(self, links: Links, stack: contextlib.AsyncExitStack) -> web.AppRunner:
        config = self.config
        self._watch_settings(links)
        app = web_app.build_app(
            config=config,
            routes=self._routes,
            readiness=self.readiness,
            registry=self.registry,
            cluster=lambda scheme: cluster.cluster_view(
                self._peer_lists.applied_to(self._nodes(), links),
                links.links(),
                "http" if self._shared else scheme,  # the internal ports have no TLS
                self._heartbeats.problems_of,
                self.installation.id,
            ),
            guard=self._tokens.guard if self._tokens is not None else None,
            shutdown=self._ending,
            traffic=self._traffic,
            tls=self._tls,
            disk=self._disk,
            admission=self._admission,
            installation=lambda: self.installation.id,
        )

        def on_installation_change() -> None:
            links.check_peers()
            evict_foreign_streams(app)

        self.installation.on_change = on_installation_change
        app.on_shutdown.append(close_streams)
        if self._host is not None and self._disk is not None and self._handover is not None:
            self._disk.on_refusing = lambda reason: evict_streams(app, reason)
            isolation = IsolationMonitor(self._host, lambda: evict_streams(app))
            self._services += [isolation, BridgeMonitor(self._host, self._handover.can_lead)]
            app[ADMISSION_CHECK] = isolation.refusal
        if self._store is not None:
            self._store.on_isolated = lambda: evict_streams(app)
            app[ADMISSION_CHECK] = self._store.refusal
        try:
            await links.start()
            runner = await web_app.serve(
                app, config.bind_host, config.me.port, self._plaintext, self.resources
            )
        except OSError as error:
            raise ConfigProblem(
                f"{config.node_id} cannot listen on {config.bind_host} ports {config.me.port} "
                f"and {config.me.peer_port}: {error.strerror or error}"
            ) from error
        stack.push_async_callback(runner.cleanup)
        if self._disk is not None:
            [site] = runner.sites
            assert isinstance(site, Site)
            watchdog = DiskWatchdog(self._disk, site, self._nodes, self._tls)
            watchdog.start()
            stack.callback(watchdog.stop)  # It outlasts the host, whose shutdown awaits the disk.
        return runner

    def _watch_settings(self, links: Links) -> None:
        """Set up reloading of the cluster secret and the peer lists."""
        config = self.config

        def reload_secret(text: str) -> bool:
            secret = parse_watched("CLUSTER_SECRET", config.cluster_secret_file, text)
            return links.use_secret(secret.encode())

        def reload_cache_nodes(peers: tuple[NodeSpec, ...]) -> None:
            if self._cache is not None:
                links.learn(peers)
                self._cache.set_nodes([peer.id for peer in peers])

        self._services += self._peer_lists.watch(links, reload_cache_nodes)
        if config.cluster_secret_file:
            self._services.append(
                WatchedFile("CLUSTER_SECRET", config.cluster_secret_file, reload_secret)
            )

    def _make_host(self, data_dir: DataDir, links: Links) -> Host:
        config = self.config
        copies.remove_leftovers(Path(data_dir.path))
        data_dir.check_usable()
        check_log(Path(data_dir.path))
        seed = Seed.open(Path(data_dir.path))
        wal, recovered = Wal.open(data_dir.files("wal"))
        snapshots = SnapshotStore(data_dir.files("snapshots"))
        if seed is not None:
            check_restorable(seed.manifest, config)
            recover_interrupted_restore(seed, wal, recovered, snapshots)
        if wal.torn_bytes:
            log.info("truncated a torn write of %d bytes at the end of the log", wal.torn_bytes)
        if warning := rollback_warning(recovered, config.feature_level_max):
            log.warning(warning)
        settings = RaftSettings(
            heartbeat_ms=config.heartbeat_ms,
            election_min_ms=config.election_min_ms,
            election_max_ms=config.election_max_ms,
            # Queue nodes host one group per partition, and many of those are idle.
            quiesce_after=QUIESCE_AFTER if config.role == "queue" else 0,
            relax_after=QUIESCE_AFTER,
            lazy_ms=limits.LAZY_MS,
            # The log that a leader keeps for a follower's catch-up must fit into a small node too.
            transfer_log_bytes_max=min(limits.TRANSFER_LOG_BYTES_MAX, self._memory_limit // 4),
        )
        split_vote = None
        if config.test_mode:
            log.warning("TEST_MODE=%s: elections are broken on purpose", config.test_mode)
            settings = split_vote_settings(settings)
            split_vote = SplitVote(config.election_max_ms)
        host = Host(
            node_id=config.node_id,
            incarnation=data_dir.incarnation,
            wal=wal,
            recovered=recovered,
            snapshots=snapshots,
            settings=settings,
            links=links,
            stop_node=self._fail,
            snapshot_every_entries=config.snapshot_every_entries,
            split_vote=split_vote,
            feature_level=config.feature_level_max,
            linger_on_call=config.role == "queue",
            log_budget_bytes=resources.log_budget(self._memory_limit)
            if config.role == "queue"
            else None,
        )
        self._host = host
        self._disk = DiskMonitor(host, DiskMeter(wal, config.data_dir), self._heartbeats)
        self._handover = HandoverMonitor(host, self._disk, self._heartbeats)
        presence = Presence(Path(data_dir.path), wal)
        presence.on_missing = host.on_fatal_error
        self._services += [self._disk, self._handover, presence]
        self._seeding = Seeding(host, seed, self._fail) if seed is not None else None
        self._routes += backup.routes(host, config.cluster_id)
        raft_metrics.register(self.registry, host)
        return host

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

    def readiness(self) -> str | None:
        """Return why this node is not ready to serve requests, or None if it is ready."""
        if self._stop.is_set():
            return "the node is shutting down"
        for service in self._services:
            reason = service.readiness()
            if reason is not None:
                return reason
        return None

    def _problems(self) -> list[str]:
        """Return the causes of the problems that this node has found in itself."""
        causes = self._service_problems() if self._started else []
        if self._disk is not None and self._handover is not None:
            causes += self._disk.problems() + self._handover.problems()
        if self._heartbeats.is_slow:
            causes.append(node_problems.PROCESS_SLOW)
        if self._heartbeats.is_clock_skewed:
            causes.append(node_problems.CLOCK_SKEW)
        if self._tokens is not None and self._tokens.readiness() is not None:
            causes.append(node_problems.NO_TOKENS)
        return sorted(set(causes))

    def has_all_features(self) -> bool:
        """Return True if the node is ready, and its Raft groups have its newest feature level."""
        if not self._started or self.readiness() is not None:
            return False
        groups = () if self._host is None else self._host.engine.groups.values()
        return all(group.level >= self.config.feature_level_max for group in groups)

    # --- roles --------------------------------------------------------------------------

    def _build_lock_role(self, host: Host | None, links: Links, data_dir: DataDir) -> _ReadStatus:
        from dss.server.api.cluster import queue_nodes
        from dss.server.api.locks import routes as locks_api
        from dss.server.services.locks.grants import refusing_grants
        from dss.server.services.locks.memory import LockMemory
        from dss.server.services.locks.service import LockService, register_metrics
        from dss.server.services.metadata.queue_nodes import QueueNodes
        from dss.server.services.metadata.service import MetadataService

        assert host is not None
        machines: dict[int, Callable[[], Any]] = {
            META_GROUP: MetaMachine,
            LOCK_GROUP: LockMachine,
        }
        bootstrap = Bootstrap(self.config, host, links, machines, self._seeding)
        metadata = MetadataService(host, links, self.config)
        metadata.partitions_of = bootstrap.partitions_of
        if self.config.queue_nodes:  # Otherwise there is never a partition table.
            self.installation.is_new = lambda: not metadata.status().get("table_version")
        metadata.on_installation = self.installation.adopt
        self._nodes = metadata.nodes
        locks = LockService(host, links)
        memory = LockMemory(host, self.resources, self._shared.lock_bytes if self._shared else 0)
        self._service_problems = lambda: node_status.lock_problems(memory.usage())
        doubts = (bootstrap.doubt, self.installation.doubt)
        rollback = self._rollback = RollbackCheck(host, self._witness, self.installation, doubts)
        host.set_admission(refusing_grants(rollback, memory.check))
        register_metrics(self.registry, locks)
        self._locks = locks
        self._members = RaftMembers(self.config, host, links)
        self._services += [bootstrap, metadata, locks, self._members, LevelUpgrader(host)]
        self._services += [Readmission(host, self._members), rollback]
        if (seed := CacheSeed.open(Path(data_dir.path))) is not None:
            restore = CacheRestore(seed, host, links, self.config)
            metadata.is_restoring = lambda: restore.is_pending
            self._services.append(restore)
        self._routes += locks_api.routes(locks)
        self._routes += queue_nodes.routes(QueueNodes(host, links, self.config))
        return lambda: node_status.lock_status(locks, memory.usage())

    def _build_queue_role(self, host: Host | None, links: Links, data_dir: DataDir) -> _ReadStatus:
        from dss.server.api.queues import routes as queues_api
        from dss.server.services.metadata.saved import SavedMetadata
        from dss.server.services.metadata.view import MetadataView
        from dss.server.services.queues import metrics as queue_metrics
        from dss.server.services.queues.service import QueueService

        assert host is not None
        view = MetadataView(links, self.config, self.installation)

        def on_reverted(error: ConfigProblem) -> None:
            self.installation.forget([node.id for node in view.nodes().raft_peers])
            host.on_fatal_error(error)

        view.on_reverted = on_reverted
        doubts = (self.installation.doubt,)
        rollback = self._rollback = RollbackCheck(host, self._witness, self.installation, doubts)
        queues = self._queues = QueueService(
            host,
            links,
            view,
            self.config,
            self.resources,
            self._seeding,
            self._admission,
            rollback.refusal,
        )
        if self._shared is None:
            log.info("this node's memory limit is %d MiB", self._memory_limit // limits.MIB)
        serve_bootstrap_status(host, links, self._seeding)
        assert self._disk is not None
        self._disk.bypass = queues.bypass
        queue_metrics.register(self.registry, queues)
        self._nodes = view.nodes
        host.wall_clock = WallClock(host, view.queue_node_count)
        self._services += [host.wall_clock, view, queues, LevelUpgrader(host), rollback]
        self._services.append(SavedMetadata(links, view, self.installation, Path(data_dir.path)))
        self._routes += queues_api.routes(queues)
        self._service_problems = lambda: node_status.queue_problems(queues, host)
        return lambda: node_status.queue_status(queues)

    def _build_cache_role(self, host: Host | None, links: Links, data_dir: DataDir) -> _ReadStatus:
        from dss.server.api.cache import routes as cache_api
        from dss.server.api.cluster import store as store_api
        from dss.server.backing_store import StoreChanged, open_store, update_credentials
        from dss.server.services.cache import metrics
        from dss.server.services.cache.backups import Importer
        from dss.server.services.cache.failover_feed import FailoverFeed
        from dss.server.services.cache.service import CacheService
        from dss.server.services.cache.store_monitor import StoreMonitor
        from dss.server.services.cache.store_owner import StoreOwner
        from dss.server.services.metadata.store_roles import StoreRolesClient
        from dss.server.services.rollback.store_witness import StoreWitness

        config = self.config
        roles = StoreRolesClient(
            links, lambda: self._peer_lists.applied_to(config, links).raft_peers
        )
        memory = open_store(config.memory_url, config.cluster_id, roles, Path(data_dir.path))
        if config.memory_url_file:
            url = config.memory_url

            def reload_url(text: str) -> bool:
                nonlocal url
                new = parse_watched("MEMORY_URL", config.memory_url_file, text)
                try:
                    changed = update_credentials(memory, url, new)
                except StoreChanged:
                    self._fail("MEMORY_URL now names a different backing store: restart to use it")
                    return False
                url = new
                return changed

            self._services.append(WatchedFile("MEMORY_URL", config.memory_url_file, reload_url))
        cache = CacheService(links, memory, config, data_dir.boot_id, links.identity.cache_list)
        metrics.register(self.registry, cache)
        self._cache = cache
        self._admission.is_store_backlogged = memory.is_backlogged
        self.resources.cache_bytes = cache.capacity_bytes * 3 // 2  # includes fragmentation

        def has_lost_peers() -> bool:
            listed = self._peer_lists.applied_to(config, links).cache_peers
            peers = [peer.id for peer in listed if peer.id != config.node_id]
            return bool(peers) and all(map(self._heartbeats.is_silent, peers))

        store = self._store = StoreMonitor(memory, has_lost_peers)
        metrics.register_store(self.registry, store)
        self._service_problems = lambda: list(store.problems())
        owner = StoreOwner(
            cache,
            self.installation,
            links,
            lambda: self._peer_lists.applied_to(config, links),
            was_upgraded=self._had_identity and self.installation.is_first_start,
        )
        feed = FailoverFeed(
            cache,
            links,
            lambda: [peer.id for peer in self._peer_lists.applied_to(config, links).raft_peers],
            self._heartbeats.problems_of,
            lambda: self.installation.id,
        )
        self._services += [cache, owner, self._store, feed, Importer(cache, links, owner.confirm)]
        self._services.append(StoreWitness(memory, self._witness, self.installation))
        self._routes += cache_api.routes(cache) + store_api.routes(store, memory, owner)
        return lambda: node_status.cache_status(cache, store)


def main() -> int:
    """Run a node for `python -m dss.node`. The container images run `dss node` instead."""
    try:
        return run(os.environ)
    except DssError as error:
        print(error.message, file=sys.stderr)
        return EXIT_FAILED
