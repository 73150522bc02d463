"""A Redis pair of 0.2.0 keeps its data, and heals by itself, through an upgrade and a rollback."""

from contextlib import ExitStack, suppress

import pytest
import redis
from cluster_process import request
from node_processes import NodeProcesses
from redis_process import RedisProcess

CACHES = ("cache-1", "cache-2")


def replicating(nodes, servers):
    """Return the primary, if the other server is its recorded standby."""
    reply = request("GET", f"{nodes.url('cache-1')}/v1/store")
    if reply.status == 200 and reply.body["pair"]["state"] == "replicated":
        primary, other = sorted(servers, key=lambda s: s.address != reply.body["pair"]["primary"])
        with suppress(redis.ConnectionError):
            info = other.call("INFO")
            if (info.get("master_link_status"), info.get("slave_priority")) == ("up", 1):
                return primary
    return None


@pytest.mark.slow
@pytest.mark.parametrize("released", ["d3ef886"], indirect=True)
def test_every_mix_of_releases__survives_a_failover_and_a_power_loss(released, tmp_path):
    def call(method, key, **body):
        def attempt():
            reply = request(method, f"{nodes.url('cache-1')}/v1/cache/{key}", **body)
            return reply if 0 < reply.status < 500 else None

        return nodes.until(attempt, f"{method} {key}", 60).status

    with ExitStack() as stack:
        servers = [stack.enter_context(RedisProcess(tmp_path / name)) for name in "ab"]
        url = f"redis+pair://{servers[0].address},{servers[1].address}/0"
        env = {"MEMORY_URL": url, "PYTHONPATH": str(released)}
        nodes = NodeProcesses(tmp_path / "data", (1, 0, 2), env)
        stack.callback(nodes.stop)
        nodes.start()
        for key, upgraded in enumerate([CACHES[:1], CACHES, (), CACHES]):
            failed = nodes.until(lambda: replicating(nodes, servers), "the pair heals", 60)
            failed.stop()
            assert call("PUT", key, raw=b"value") < 300
            for name in CACHES:
                nodes.kill(name)
                nodes.env_of(name)["PYTHONPATH"] = "" if name in upgraded else str(released)
            for server in servers:
                server.stop()
                server.start()
            for name in CACHES:
                nodes.start_node(name)
            assert {call("GET", earlier) for earlier in range(key + 1)} == {200}
        nodes.until(lambda: replicating(nodes, servers), "the pair heals", 60)
