"""`GET /v1/node`: a summary of one node's health and recent traffic.

The console polls this route on every node, so its cost must not depend on the number of locks,
queues or keys.
"""

import time
from collections.abc import Callable
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
from aiohttp import web

from dss import __version__
from dss.base.ids import LOCK_GROUP
from dss.server.api.cluster.tls_status import NodeTls
from dss.server.api.common.auth import Token
from dss.server.api.common.callers import caller_of
from dss.server.api.common.permissions import ANY_TOKEN
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import query_number
from dss.server.api.common.routes import Route
from dss.server.common import node_problems
from dss.server.common.internal_limits import TRAFFIC_STEP_MS
from dss.server.common.store_status import StoreStatus
from dss.server.config.nodes import NodeConfig
from dss.server.consensus.host import Host
from dss.server.engine.group import Group
from dss.server.observe.metrics import Registry
from dss.server.observe.resources import DiskProbe, Usage, resident_bytes
from dss.server.observe.traffic import Traffic, TrafficSample
from dss.server.services.installation import Installation
from dss.server.transport.ports import Transport

if TYPE_CHECKING:  # A node imports only the service of its own role.
    from dss.server.services.cache.service import CacheService
    from dss.server.services.cache.store_monitor import StoreMonitor
    from dss.server.services.locks.service import LockService
    from dss.server.services.queues.service import QueueService

LEADERLESS_SHOWN_MAX: Final = 32
"""The leaderless Raft groups that a node's status names: all partitions of a default cluster."""
FULL_SHARE: Final = 0.93
"""A queue node reports itself as full from this share, just before it refuses its largest queue."""


class NodeMemory(msgspec.Struct):
    """The memory of the node's process."""

    used_bytes: int
    """The resident memory, without mapped files. 0 if the operating system does not report it."""
    limit_bytes: int | None
    """The container's memory limit, or null if there is none. A queue node always reports the limit
    to which it keeps.
    """


class NodeDisk(msgspec.Struct):
    """The file system that holds the node's data directory."""

    used_bytes: int
    """The space in use, including the files of other programs."""
    free_bytes: int
    """The space that is still available to the node."""


class NodeCapacity(msgspec.Struct, omit_defaults=True):
    """How full the node is, from 0 to 1. Near 1, a lock node refuses new locks and a queue node
    refuses sends, whereas a cache node evicts values and keeps working.
    """

    memory: float
    """The used share of the memory for locks, messages or cached values."""
    disk: float | None = None
    """The used share of the disk space for messages. Only queue nodes have it."""


class NodeGroups(msgspec.Struct):
    """The Raft groups of which the node is a member. A cache node has none."""

    total: int
    """The number of groups."""
    led: int
    """The number of groups that the node leads."""
    leaderless: list[int]
    """The ids of up to 32 groups whose leader the node does not know."""
    under_replicated: int
    """The number of groups that the node leads, and in which a replica is unreachable, has lost its
    disk or is still catching up.
    """


class NodeCaller(msgspec.Struct, omit_defaults=True):
    """The token that was sent with the request."""

    name: str
    """The token's name."""
    role: str
    """The token's role: `admin`, `client` or `viewer`."""
    allow: dict[str, tuple[str, ...]] | None = None
    """The name prefixes on which the token may perform each action. Absent if it has no scope."""
    until: datetime | None = None
    """The time at which the token expires. Absent if it does not."""


class NodeTraffic(msgspec.Struct):
    """The node's lock, queue and cache requests in the last 15 minutes, except the console's."""

    step_ms: int
    """The period that one sample covers, in ms."""
    samples: list[TrafficSample]
    """The samples after `since_ms`, oldest first."""


class NodeUnreachedHome(msgspec.Struct):
    """A cache node to whose keys the responding node has no working route."""

    owner: str
    """The running node that serves those keys, or "" if none is known."""
    wait_ms: int
    """How much longer the responding node's takeover waits for an absent node's lease, or 0."""


class NodeStatus(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The health of the responding node, from its own state."""

    node_id: str
    """The id of the responding node."""
    role: str
    """The node's role: `lock`, `queue` or `cache`."""
    version: str
    """The DSS release that the node runs."""
    boot_id: str
    """A random id that changes with every start of the process."""
    installation_id: str = ""
    """The random id that the cluster got when it was created or restored. Absent until the node
    has learned it.
    """
    feature_level: int
    """The highest feature level that the node is configured to support."""
    uptime_ms: int
    """The time since the node started, in ms."""
    ready: bool
    """True if `/readyz` would succeed."""
    not_ready_reason: str | None = None
    """Why the node is not ready. Absent if it is ready."""
    problems: dict[str, str] = {}
    """What the node has found wrong with itself: a message for each cause, such as `disk_slow`.
    Absent if there is nothing.
    """
    auth: bool
    """True if the node requires a bearer token."""
    caller: NodeCaller | None = None
    """The caller's token. Absent if the node requires none."""
    tokens_reload_failed: bool = False
    """True if the token file is invalid or unreadable, so the node uses its previous tokens."""
    memory: NodeMemory
    """The memory of the node's process."""
    disk: NodeDisk | None
    """The node's disk. Null on a cache node, and if the disk does not respond."""
    capacity: NodeCapacity | None = None
    """How full a queue or cache node is. Absent on lock nodes."""
    links_down: list[str]
    """The ids of the nodes to which this node should be connected, but is not."""
    links_silent: list[str] = []
    """The ids of the connected nodes whose heartbeats do not arrive. Absent if there are none."""
    unreached_homes: dict[str, NodeUnreachedHome] = {}
    """By id, the cache nodes whose keys fail at this cache node. Absent if there are none."""
    groups: NodeGroups
    """A summary of the node's Raft groups."""
    leads_locks: bool
    """True if the node leads the Raft group that holds the locks."""
    lag: int
    """The most log entries in any group that the node knows to be committed, and has not applied.
    A node that is cut off cannot know its lag, so also check `peer_lag` on the other nodes.
    """
    peer_lag: dict[str, int]
    """By node id, the most committed entries that a member lacks in any group led by this node."""
    counts: dict[str, int]
    """Current counts, which depend on the role. Lock nodes: `locks_held`, `holders`, `waiters` and
    `sessions`. Queue nodes: `queues` and `waiting_receives`. Cache nodes: `keys`, `bytes`, and the
    totals `hits`, `misses` and `evictions`.
    """
    traffic: NodeTraffic | None = None
    """The recent client requests. Absent unless the request has `since_ms`."""
    tls: NodeTls | None = None
    """The node's certificate, and who still uses plaintext. Absent if TLS is off."""
    store: StoreStatus | None = None
    """The cache's backing store. Absent on lock and queue nodes."""
    overloaded_ago_ms: int | None = None
    """The time since the node last refused requests because of sustained overload, in ms. It is 0
    during an overload, and absent if there has been none.
    """


class ServiceStatus(msgspec.Struct):
    """The part of a node's status that its lock, queue or cache service supplies."""

    counts: dict[str, int]
    capacity: NodeCapacity | None = None
    store: StoreStatus | None = None
    problems: dict[str, str] = {}
    """Detailed messages, which replace the standard ones for their causes."""
    unreached_homes: dict[str, NodeUnreachedHome] = {}


def lock_status(service: LockService, memory: Usage) -> ServiceStatus:
    """Return the counts of a lock node's own replica."""
    status = service.status()
    names = {"locks_held": "locks", "holders": "held", "waiters": "waiting", "sessions": "sessions"}
    counts = {name: status.get(key, 0) for name, key in names.items()}
    return ServiceStatus(counts, NodeCapacity(_used_share(memory.used, memory.capacity)))


def lock_problems(memory: Usage) -> list[str]:
    """Return the causes of the problems that a lock node finds in its own service."""
    is_full = _used_share(memory.used, memory.capacity) >= FULL_SHARE
    return [node_problems.LOCK_MEMORY_FULL] if is_full else []


def queue_status(service: QueueService) -> ServiceStatus:
    """Return the counts of a queue node, and the usage on which its admission control acts."""
    own = service.capacity.own()
    memory, disk = (_used_share(usage.used, usage.capacity) for usage in (own.memory, own.disk))
    counts = {"queues": len(service.queue_names()), "waiting_receives": service.polls.waiting}
    return ServiceStatus(counts, NodeCapacity(memory, disk))


def queue_problems(service: QueueService, host: Host) -> list[str]:
    """Return the causes of the problems that only a queue node can have."""
    own = service.capacity.own()
    found = {
        node_problems.DISK_FULL: _used_share(own.disk.used, own.disk.capacity) >= FULL_SHARE,
        node_problems.MEMORY_FULL: _used_share(own.memory.used, own.memory.capacity) >= FULL_SHARE,
        node_problems.CATCH_UP_STUCK: _catch_up_problem(host) is not None,
    }
    return [cause for cause, applies in found.items() if applies]


def cache_status(service: CacheService, store: StoreMonitor) -> ServiceStatus:
    """Return the counts of a cache node, how close it is to evicting values, and its store."""
    agent = service.core.agent
    counts = {"keys": agent.line_count, "bytes": agent.held_bytes}
    counts |= {name: getattr(agent.counters, name) for name in ("hits", "misses", "evictions")}
    capacity = NodeCapacity(_used_share(agent.held_bytes, service.capacity_bytes))
    unreached = {
        home: NodeUnreachedHome(one.owner, one.wait_ms)
        for home, one in service.unreached_homes().items()
    }
    return ServiceStatus(counts, capacity, store.status(), store.problems(), unreached)


def _used_share(used: int, capacity: int) -> float:
    """Return `used` as a share of `capacity`, from 0 to 1."""
    return round(min(1.0, max(0, used) / capacity), 4) if capacity > 0 else 1.0


class ReportedRole(Protocol):
    """What the status needs from a node's role (node/role.py)."""

    @property
    def host(self) -> Host | None: ...

    @property
    def installation(self) -> Installation: ...

    def current_nodes(self) -> NodeConfig: ...

    def status(self) -> ServiceStatus: ...


class NodeReporter:
    """Collects a node's status from its components.

    Args:
        readiness: returns None if the node is ready, or else the reason why it is not.
        tokens_reload_failed: returns True while the node cannot reload its token file.
        problems: returns the causes of the node's problems.
        is_silent: returns True for a peer whose heartbeats do not arrive.
        overloaded_ago_ms: returns the time since the node last shed load, if it ever has.
    """

    def __init__(
        self,
        *,
        role: ReportedRole,
        boot_id: str,
        links: Transport,
        readiness: Callable[[], str | None],
        tokens_reload_failed: Callable[[], bool],
        memory_limit: int | None,
        traffic: Traffic,
        tls: Callable[[], NodeTls | None],
        problems: Callable[[], list[str]],
        is_silent: Callable[[str], bool],
        overloaded_ago_ms: Callable[[], int | None],
    ) -> None:
        self._overloaded_ago_ms = overloaded_ago_ms
        self._is_silent = is_silent
        self._problems = problems
        self._tls = tls
        self._role = role
        self._boot_id = boot_id
        self._links = links
        self._host = role.host
        self._readiness = readiness
        self._tokens_reload_failed = tokens_reload_failed
        self._memory_limit = memory_limit
        self._traffic = traffic
        self._disk = DiskProbe(role.current_nodes().data_dir) if role.host is not None else None
        self._started_s = time.monotonic()

    async def status(self, caller: NodeCaller | None, since_ms: int | None) -> NodeStatus:
        """Return the node's status, with the traffic after `since_ms` unless that is None."""
        disk = await self._disk.usage() if self._disk is not None else None
        config = self._role.current_nodes()
        service = self._role.status()
        reason = self._readiness()
        groups = self._groups()
        led = [group for group in groups if group.raft.role == "leader"]
        leaderless = sorted(group.gid for group in groups if group.raft.leader is None)
        links = self._links.links()
        return NodeStatus(
            node_id=config.node_id,
            role=config.role,
            version=__version__,
            boot_id=self._boot_id,
            installation_id=self._role.installation.id,
            feature_level=config.feature_level_max,
            uptime_ms=int((time.monotonic() - self._started_s) * 1_000),
            ready=reason is None,
            not_ready_reason=reason,
            auth=caller is not None,
            caller=caller,
            tokens_reload_failed=self._tokens_reload_failed(),
            memory=NodeMemory(resident_bytes(), self._memory_limit),
            disk=NodeDisk(*disk) if disk is not None else None,
            capacity=service.capacity,
            problems=self._describe_problems() | service.problems,
            links_down=[peer.id for peer in config.peers if _is_down(links.get(peer.id))],
            links_silent=[name for name in links if links[name]["up"] and self._is_silent(name)],
            unreached_homes=service.unreached_homes,
            groups=NodeGroups(
                total=len(groups),
                led=len(led),
                leaderless=leaderless[:LEADERLESS_SHOWN_MAX],
                under_replicated=sum(map(self._is_under_replicated, led)),
            ),
            leads_locks=any(group.gid == LOCK_GROUP for group in led),
            lag=max(map(_lag, groups), default=0),
            peer_lag=_peer_lag(led),
            counts=service.counts,
            traffic=None
            if since_ms is None
            else NodeTraffic(TRAFFIC_STEP_MS, self._traffic.since(since_ms)),
            tls=self._tls(),
            store=service.store,
            overloaded_ago_ms=self._overloaded_ago_ms(),
        )

    def _describe_problems(self) -> dict[str, str]:
        problems = node_problems.describe(self._problems())
        if detail := _catch_up_problem(self._host):
            problems[node_problems.CATCH_UP_STUCK] = detail
        return problems

    def _groups(self) -> list[Group]:
        """Return the Raft groups of which this node is a member."""
        groups = self._host.engine.groups.values() if self._host is not None else ()
        return [
            group
            for group in groups
            if group.raft.membership.is_member and not group.raft.removed_at
        ]

    def _is_under_replicated(self, group: Group) -> bool:
        members = group.raft.membership.configuration
        for voter in members.voters:
            if voter.node_id != group.raft.node_id:
                peer = self._links.peer(voter.node_id)
                if peer is None or peer.incarnation != voter.incarnation:
                    return True
        return bool(members.learners)


def _is_down(link: dict[str, Any] | None) -> bool:
    return link is not None and not link["up"]


def _catch_up_problem(host: Host | None) -> str | None:
    groups = host.engine.groups.values() if host is not None else ()
    problems = [group.stall.problem for group in groups if group.stall and group.stall.problem]
    if not problems:
        return None
    return f"cannot catch up on {len(problems)} of its partitions: {problems[0]}"


def _lag(group: Group) -> int:
    committed = max(group.raft.commit_index, group.first_leader_commit or 0)
    return max(0, committed - group.applied_index)


def _peer_lag(led: list[Group]) -> dict[str, int]:
    lags: dict[str, int] = {}
    for group in led:
        for node_id, lag in group.raft.follower_lags().items():
            lags[node_id] = max(lag, lags.get(node_id, 0))
    return lags


def _describe(token: Token) -> NodeCaller:
    allow = None
    if token.scope is not None:
        allow = {action: some for action, some in token.scope.prefixes.items() if some}
    return NodeCaller(token.name, token.role, allow, token.until)


def register_metrics(registry: Registry, problems: Callable[[], list[str]]) -> None:
    """Add the gauge of the node's problems."""

    def read() -> dict[tuple[str, ...], float]:
        found = problems()
        return {(cause,): int(cause in found) for cause in node_problems.MESSAGES}

    registry.gauge("dss_node_problem", "1 while the node has this problem.", read, ("cause",))


def routes(reporter: NodeReporter) -> list[Route]:
    """Return the route that reports a node's status."""

    async def status(request: web.Request) -> web.Response:
        token = caller_of(request).token
        caller = None if token is None else _describe(token)
        since_ms = query_number(request, "since_ms")
        return result_response(200, await reporter.status(caller, since_ms))

    return [
        Route(
            id="get_node_status", method="GET", path="/v1/node",
            handler=status, permission=ANY_TOKEN,
            query={"since_ms": "Add `traffic` with the samples after this Unix time; 0 for all."},
            query_types={"since_ms": int}, response=NodeStatus,
            summary="Get this node's health: readiness, memory, disk, Raft groups and traffic",
        ),
    ]  # fmt: skip
