"""Render a cluster as local processes, with an environment and a URL for each node."""

import json
from pathlib import Path
from urllib.parse import quote

import msgspec

from dss.base.errors import ConfigProblem
from dss.base.redaction import repr_without
from dss.deploy.model import (
    BASE_PORT,
    PEER_PORT_OFFSET,
    ROLE_PORT_OFFSET,
    DSSCluster,
    cluster_environment,
    ensure_valid,
)
from dss.server.config.variables import PEER_LISTS

HOST = "127.0.0.1"
_PORT_SPAN = PEER_PORT_OFFSET + max(ROLE_PORT_OFFSET.values()) + 9
"""The distance from the base port to the highest port that a cluster can use."""


class LocalNode(msgspec.Struct, frozen=True, kw_only=True):
    """A local node: the environment to run `dss node` with, and the node's address."""

    id: str
    role: str
    env: dict[str, str]
    url: str
    port: int
    peer_port: int

    @property
    def ports(self) -> tuple[int, int]:
        return (self.port, self.peer_port)

    def __repr__(self) -> str:
        return repr_without(self, "env")


def render_local(
    cluster: DSSCluster,
    data_dir: Path,
    *,
    base_port: int = BASE_PORT,
    cluster_secret: str = "",
    memory_url: str = "",
    memory_mib: int = 0,
) -> tuple[LocalNode, ...]:
    """Return all nodes of a local cluster, in the order lock, queue, cache.

    Without `memory_url`, the cache's backing store is a SQLite file in `data_dir`. That store
    evicts values once they take more than `memory_mib` MiB in total, unless `memory_mib` is 0.

    Raises:
        ConfigProblem: `cluster` or `base_port` is invalid.
    """
    ensure_valid(cluster)
    if not 1 <= base_port <= 65_535 - _PORT_SPAN:
        raise ConfigProblem(
            f"base port: expected 1 to {65_535 - _PORT_SPAN}, found {base_port} "
            f"(ports up to {_PORT_SPAN} above it are used)."
        )
    data_dir = data_dir.absolute()
    members = cluster.members()
    shared = cluster_environment(cluster) | {
        name: json.dumps(
            [
                {
                    "id": member.id,
                    "host": HOST,
                    "port": member.http_port(base_port),
                    "peer_port": member.peer_port(base_port),
                }
                for member in members
                if member.role == role
            ]
        )
        for name, role in PEER_LISTS.items()
    }
    shared["CLUSTER_SECRET"] = cluster_secret
    nodes = []
    for member in members:
        env = shared | {
            "NODE_ID": member.id,
            "NODE_ROLE": member.role,
            "DATA_DIR": str(data_dir / member.id),
            "BIND_HOST": HOST,
        }
        if member.role == "cache":
            file = f"sqlite:///{quote(str(data_dir / 'memory.db'))}"
            size = f"?max_mib={memory_mib}" if memory_mib else ""
            env["MEMORY_URL"] = memory_url or file + size
        port = member.http_port(base_port)
        nodes.append(
            LocalNode(
                id=member.id,
                role=member.role,
                env=env,
                url=f"http://{HOST}:{port}",
                port=port,
                peer_port=member.peer_port(base_port),
            )
        )
    return tuple(nodes)
