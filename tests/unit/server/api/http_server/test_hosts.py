"""The `Host` names that a node without tokens accepts."""

import pytest

from dss.base.errors import Forbidden
from dss.server.api.http_server.hosts import HostAllowlist
from dss.server.config.nodes import NodeSpec

PEERS = (
    NodeSpec("lock-1", "demo-lock-1.demo-lock-nodes.dev.svc", 8000, 9000),
    NodeSpec("queue-1", "queue.corp.example", 8000, 9000),
)


@pytest.mark.parametrize(
    "host",
    [
        "127.0.0.1:8001", "[::1]:8001", "localhost:8001", "LOCALHOST", "app.localhost:8001",
        "lock-1:8000", "queue.corp.example:8000", "demo-lock:8000", "demo-lock.dev",
        "demo-lock-nodes.dev:8000", "demo-lock.dev.svc.cluster.local:8000",
        "demo-lock-1.demo-lock-nodes", "host.docker.internal:8001", "dss.example.com", None,
    ],
)  # fmt: skip
def test_own_names_addresses_and_private_names__are_allowed(host: str | None) -> None:
    hosts = HostAllowlist(PEERS, ["dss.example.com"])
    for _ in range(2):
        hosts.check({} if host is None else {"Host": host})


@pytest.mark.parametrize(
    "host", ["other.example:30501", "other.dev", "127.0.0.1.other.example", "localhost.example."]
)
def test_public_dns_name__refused_with_advice(host: str) -> None:
    with pytest.raises(Forbidden, match=r"ALLOWED_HOSTS, or set AUTH_TOKENS_FILE"):
        HostAllowlist(PEERS).check({"Host": host})
    HostAllowlist(PEERS, ["*"]).check({"Host": host})
