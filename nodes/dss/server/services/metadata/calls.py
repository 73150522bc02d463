"""The RPCs for cluster metadata, and helpers that add registered nodes to the peer lists."""

from collections.abc import Container, Iterable
from typing import Any, Final

import msgspec

from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.core.metadata.commands import Address, InstallationId, Member, Partition
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

WATCH_MS: Final = 10_000
"""How long a long poll for metadata changes waits before it returns an empty response."""


class Response(msgspec.Struct, frozen=True, array_like=True):
    """The response to an RPC that changes the metadata: the Raft command's result."""

    status: int
    body: Any
    incarnation: str = ""
    """For `meta.register`, the id of the caller's data directory, as authenticated by its peer
    connection.
    """


WATCH: Final = Method[int, bytes]("meta.watch", WATCH_MS + 5_000)
"""The long poll for metadata newer than a version. It returns the encoded `State`, or no bytes."""
PROPOSE: Final = Method[bytes, Response]("meta.propose")
REGISTER: Final = Method[bytes, Response]("meta.register")
"""The RPC by which a node registers with the lock nodes. Its body is the node's `Address`.
"""
STORE_ROLES: Final = Method[bytes, Response]("meta.store_roles", 4_000)
"""The RPC by which a cache node swaps the `StoreRoles` in its body. With an empty body, it reads
the lock node's own copy, which may be outdated.
"""
CACHE_LEASES: Final = Method[int, Response]("meta.cache_leases", 2_000)
"""The RPC that records the calling cache node's lease length. The response's `leases` has those of
all cache nodes.
"""
INSTALLATION: Final = Method[bytes, InstallationId]("meta.id", 1_000)
"""The RPC that returns the installation id, which is empty if none has been chosen yet. A lock node
without a leader refuses it, because its directory may be a stray copy.
"""
LED: Final = Method[bytes, dict[int, int]]("queue.led", 2_000)
"""The RPC that returns the partitions that a queue node leads, and the feature level of each. The
request's body is ignored.
"""


def address_of(node: NodeSpec) -> Address:
    return Address(node.host, node.port, node.peer_port)


def with_discovered(config: NodeConfig, members: Iterable[Member]) -> NodeConfig:
    """Return `config` with its peer lists extended by the `members` that announced an address."""
    found: dict[str, list[NodeSpec]] = {"lock": [], "queue": []}
    for member in members:
        is_new = member.role in found and config.role_of(member.node_id) is None
        if is_new and member.address is not None:
            address = msgspec.structs.astuple(member.address)
            found[member.role].append(NodeSpec(member.node_id, *address))
    return msgspec.structs.replace(
        config,
        raft_peers=(*config.raft_peers, *found["lock"]),
        queue_nodes=(*config.queue_nodes, *found["queue"]),
    )


def assigned_nodes(table: Iterable[Partition]) -> frozenset[str]:
    """Return the ids of the queue nodes that are assigned at least one partition."""
    return frozenset(name for row in table for name in row.nodes)


def with_active(
    config: NodeConfig, members: Iterable[Member], needed: Container[str], transport: Transport
) -> NodeConfig:
    """Return `config` with the active nodes among `members` added to its peer lists.

    `members` are the nodes listed in the cluster metadata. A member is active if it is connected to
    this node, or if its id is in `needed` (for example, because it is assigned a partition). An
    inactive member is not added, because it is assumed to have left the cluster permanently.
    """
    return with_discovered(
        config,
        [m for m in members if m.node_id in needed or transport.peer(m.node_id) is not None],
    )
