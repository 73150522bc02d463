"""Nodes that reach their peers over IPv6 and accept both IPv4 and IPv6 clients."""

import socket

import pytest

from dss.client import sync
from dss.server.config.variables import PEER_LISTS
from helpers.processes.nodes import NodeProcesses


class OverIPv6(NodeProcesses):
    def env_of(self, name):
        env = super().env_of(name)
        lists = {each: env[each].replace("127.0.0.1", "::1") for each in PEER_LISTS}
        return env | lists | {"BIND_HOST": "*", "NO_AUTH": "1", "PARTITIONS": "1"}


@pytest.mark.slow
@pytest.mark.smoke
def test_peers_at_ipv6_addresses__all_roles_serve_clients_of_both_families(tmp_path):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("not applicable: this machine has no IPv6")
    cluster = OverIPv6(tmp_path, (1, 1, 1))
    try:
        cluster.start()
        for host in ("127.0.0.1", "[::1]"):
            url = cluster.url("lock-1").replace("127.0.0.1", host)
            with sync.connect(url) as client, client.lock("a", ttl=60) as held:
                client.cache.set("token", held.token)
                jobs = client.queue("jobs")
                jobs.create(visibility=600)
                jobs.send(client.cache.get("token"))
                assert [message.body for message in jobs.receive(wait=20)] == [held.token]
    finally:
        cluster.stop()
