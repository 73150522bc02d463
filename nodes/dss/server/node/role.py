"""The interface between a node and its role."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from dss.base.errors import DssError
from dss.server.api.cluster.node_status import ServiceStatus
from dss.server.api.common.plaintext import PlaintextClients
from dss.server.api.common.routes import Route
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.observe.metrics import Registry
from dss.server.observe.resources import Resources
from dss.server.services.admission.control import AdmissionControl
from dss.server.services.installation import Installation
from dss.server.services.peer_lists import PeerLists
from dss.server.services.rollback.witness import Witness
from dss.server.storage.identity import DataDir
from dss.server.transport.heartbeats import Heartbeats
from dss.server.transport.links import Links

if TYPE_CHECKING:
    from dss.server.consensus.disk_monitor import DiskMonitor
    from dss.server.consensus.host import Host
    from dss.server.consensus.members import RaftMembers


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


@dataclass(frozen=True, kw_only=True)
class RoleContext:
    """The parts of a node on which its role builds."""

    config: NodeConfig
    shared: SharedProcess | None
    data_dir: DataDir
    had_identity: bool
    """True if a node used the data directory before this start."""
    links: Links
    heartbeats: Heartbeats
    peer_lists: PeerLists
    admission: AdmissionControl
    registry: Registry
    resources: Resources
    memory_limit: int
    stop_node: Callable[[str], None]
    """Stops the node with exit code 1 and without a graceful shutdown, for the given reason."""
    evict_streams: Callable[[str], None]
    """Closes the clients' WebSockets with the given reason, so that they use another node."""
    on_installation_change: Callable[[], None]
    """Closes the links and WebSockets that belong to the node's previous installation."""
    is_common_queue: Callable[[str], bool]
    """Returns True if every client may know a queue's name."""

    @property
    def data_path(self) -> Path:
        return Path(self.data_dir.path)


class Role(ABC):
    """The services and routes that make a node a lock, queue or cache node.

    Attributes:
        services: started in this order, once the node listens.
        monitors: started after all other services of the node.
        host: the Raft groups, or None on a cache node.
        disk: the monitor of the log's disk, or None on a cache node.
        members: changes the membership of the lock nodes, or None on any other node.
    """

    host: Host | None = None
    disk: DiskMonitor | None = None
    members: RaftMembers | None = None

    def __init__(self, context: RoleContext) -> None:
        self._context = context
        self.installation = Installation(
            context.config,
            context.data_dir.incarnation,
            context.links,
            has_data=self._has_data,
            is_new=self._is_new_cluster,
            on_outdated=self._stop_for,
            on_change=context.on_installation_change,
        )
        self._witness = Witness(context.config, self.installation, context.links)
        self.services: list[Service] = [self.installation, self._witness]
        self.monitors: list[Service] = []
        self.routes: list[Route] = []

    @abstractmethod
    def known_nodes(self) -> NodeConfig:
        """Return the node's settings, with the nodes that the cluster's metadata has added."""

    def current_nodes(self) -> NodeConfig:
        """Return `known_nodes`, updated with the reloaded peer lists."""
        return self._context.peer_lists.applied_to(self.known_nodes(), self._context.links)

    @abstractmethod
    def status(self) -> ServiceStatus:
        """Return the role's part of `GET /v1/node`."""

    @abstractmethod
    def problems(self) -> list[str]:
        """Return the causes of the role's problems. The services must have started."""

    @abstractmethod
    def stream_refusal(self) -> DssError | None:
        """Return the error for a new WebSocket while the node is isolated, or else None."""

    @abstractmethod
    async def hand_over(self) -> None:
        """Pass the node's duties to its peers, as the first step of a graceful shutdown."""

    async def end_waits(self) -> None:  # noqa: B027
        """End the requests that wait for an event, so that their connections can close."""

    async def stop_serving(self) -> None:  # noqa: B027
        """End a graceful shutdown, once the clients' connections have closed."""

    async def wait_until_safe_to_listen(self) -> None:  # noqa: B027
        """Delay the start while peers and clients must not yet see this process."""

    def on_cache_peers(self, peers: tuple[NodeSpec, ...]) -> None:  # noqa: B027
        """Apply a reloaded list of the cache nodes."""

    def disk_problems(self) -> list[str]:
        """Return the causes of the disk's problems, which are known during startup too."""
        return []

    @abstractmethod
    def _has_data(self) -> bool:
        """Return True if the node has any Raft group."""

    @abstractmethod
    def _is_new_cluster(self) -> bool:
        """Return True if this is a lock node of a cluster without a partition table."""

    @abstractmethod
    def _stop_for(self, error: Exception) -> None:
        """Stop the node, because its data directory is reverted or superseded."""
