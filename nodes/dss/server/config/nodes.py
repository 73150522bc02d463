"""The validated configuration of one node process. `config.py` parses it."""

from datetime import datetime

import msgspec

from dss.base.levels import FEATURE_LEVEL
from dss.server.config.scopes import Rule


class NodeSpec(msgspec.Struct, frozen=True):
    """A node's id and address, as given in a peer list.

    Other nodes connect to `host`. `port` serves HTTP, and `peer_port` the traffic between nodes.
    """

    id: str
    host: str
    port: int
    peer_port: int


class TokenSpec(msgspec.Struct, frozen=True, omit_defaults=True):
    """An accepted bearer token, identified by the hex SHA-256 digest of its UTF-8 bytes."""

    name: str
    """A label that identifies the token's holder in logs."""
    sha256: str
    role: str
    """`admin` may call every route, and `client` all except the admin routes. `viewer` may call
    only those routes of `client` that do not write.
    """
    allow: tuple[Rule, ...] | None = None
    """The token's scope. None allows everything that the role allows."""
    until: datetime | None = None
    """The time at which the token expires, if any."""
    declared_queues_only: bool = False
    """If True, the token cannot create a queue, set `managed`, or resize an unmanaged queue."""


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """All settings of `dss node`. docs/configuration.md describes each one."""

    node_id: str
    role: str
    """The node's role: `lock`, `queue` or `cache`."""
    data_dir: str
    bind_host: str = "127.0.0.1"
    raft_peers: tuple[NodeSpec, ...] = ()
    queue_nodes: tuple[NodeSpec, ...] = ()
    cache_peers: tuple[NodeSpec, ...] = ()
    raft_peers_file: str = ""
    queue_nodes_file: str = ""
    cache_peers_file: str = ""
    cluster_id: str = "local"
    cluster_secret: str = msgspec.field(default="")
    cluster_secret_file: str = ""
    """The file that contains the cluster secret, if any. The node watches it for changes."""
    auth_tokens: tuple[TokenSpec, ...] = ()
    """The tokens that may call /v1. If empty, authentication is disabled."""
    auth_tokens_file: str = ""
    allowed_hosts: str = ""
    """Additional Host header values to accept when authentication is off, comma-separated."""
    tls: str = "off"
    """`off`, `allow` (TLS or plaintext) or `require`."""
    tls_cert_file: str = ""
    tls_key_file: str = ""
    tls_ca_file: str = ""
    memory_url: str = ""
    memory_url_file: str = ""
    partitions: int = 32
    replication_factor: int = 3
    heartbeat_ms: int = 50
    election_min_ms: int = 300
    election_max_ms: int = 900
    queue_memory_mib: int = 0
    """The memory budget of a queue node. If 0, it is derived from the available memory."""
    cache_capacity_mib: int = 64
    cache_lease_ms: int = 1_000
    snapshot_every_entries: int = 50_000
    feature_level_max: int = FEATURE_LEVEL
    """The highest feature level (replicated data format version) that this node advertises."""
    log_level: str = "info"
    log_format: str = "text"
    """The log format: `text` or `json`."""
    test_mode: str = ""
    """The election fault, such as `split-vote`, that this lock node injects in tests, if any."""
    allow_test_mode: bool = False
    no_auth: bool = False
    """True if the node may listen on a non-loopback address without tokens."""

    def __repr__(self) -> str:
        """Omit the cluster secret, and MEMORY_URL because it may contain a password."""
        return f"NodeConfig(node_id={self.node_id!r}, role={self.role!r}, {self.data_dir!r})"

    @property
    def peers(self) -> tuple[NodeSpec, ...]:
        """All nodes of the cluster, this one included, in the order lock, queue, cache."""
        return self.raft_peers + self.queue_nodes + self.cache_peers

    @property
    def me(self) -> NodeSpec:
        """This node's own entry in the peer lists. Validation guarantees exactly one."""
        return next(peer for peer in self.peers if peer.id == self.node_id)

    def role_of(self, node_id: str) -> str | None:
        """Return the role of a node, or None if its id is in no peer list."""
        for role, peers in (
            ("lock", self.raft_peers),
            ("queue", self.queue_nodes),
            ("cache", self.cache_peers),
        ):
            if any(peer.id == node_id for peer in peers):
                return role
        return None
