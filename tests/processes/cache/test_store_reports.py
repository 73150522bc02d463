"""What an administrator sees, and can do, when the cache's backing store fails."""

import json
import re
from contextlib import ExitStack

import pytest

from helpers.processes.dss_up import dss, request
from helpers.processes.nodes import NodeProcesses
from helpers.processes.redis_server import RedisProcess
from tools.cluster.http import metric

pytestmark = [pytest.mark.processes, pytest.mark.slow]


class Nodes(NodeProcesses):
    def dss(self, command, expect=0):
        done = dss(*command.split(), env={"DSS_ENDPOINTS": self.endpoints()})
        assert done.returncode == expect, done.stdout + done.stderr
        return done.stdout + done.stderr

    def wait_for_problems(self, *causes):
        def is_reported():
            reply = request("GET", f"{self.url('cache-1')}/v1/node")
            return reply.status == 200 and set(reply.body.get("problems", ())) == set(causes)

        self.until(is_reported, f"cache-1 reports {causes}", 60)

    def wait_for_log(self, pattern):
        self.until(lambda: re.search(pattern, "\n".join(self.logs["cache-1"])), pattern)

    def put(self):
        return request("PUT", f"{self.url('cache-1')}/v1/cache/key", raw=b"value")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def start(stack, folder, url):
    nodes = Nodes(folder, (1, 1, 1), {"MEMORY_URL": url, "PARTITIONS": "2"})
    stack.callback(nodes.stop)
    nodes.start()
    nodes.wait_for_problems()
    assert nodes.put().status < 300
    return nodes


def test_redis_is_down_then_empty_then_full__each_is_reported(stack, tmp_path):
    server = stack.enter_context(RedisProcess(tmp_path / "redis", ()))
    nodes = start(stack, tmp_path, f"redis://{server.address}/0")
    assert "redis: reachable" in nodes.dss("store status")
    assert "not a Redis pair" in nodes.dss("store promote a", 1)

    server.stop(lose_disk=True)
    nodes.wait_for_problems("store_unreachable")
    for command in ("status", "doctor", "store status"):
        assert str(server.port) in nodes.dss(command, 1), "the error names the server"
    assert metric(nodes.url("cache-1"), "dss_cache_store_reachable") == 0
    nodes.wait_for_log("store_unreachable")
    assert nodes.all_ready()

    server.start()
    nodes.until(lambda: nodes.put().status < 300, "a write succeeds")
    nodes.wait_for_problems("store_data_lost")
    server.call("CONFIG", "SET", "maxmemory", 1)
    assert nodes.put().body["code"] == "memory_full"
    nodes.wait_for_problems("store_data_lost", "store_full")
    printed = nodes.dss("status", 1)
    assert "lost data" in printed
    assert "refused writes" in printed
    assert metric(nodes.url("cache-1"), "dss_cache_store_writes_refused_total") > 0


def test_pair_loses_its_only_complete_server__status_gives_a_command_that_works(stack, tmp_path):
    first, second = (stack.enter_context(RedisProcess(tmp_path / name)) for name in "ab")
    nodes = start(stack, tmp_path, f"redis+pair://{first.address},{second.address}/0")
    assert first.address in nodes.dss("store promote unknown", 2)
    pair = json.loads(nodes.dss(f"store promote {second.address} --json"))
    assert pair["primary"] == second.address
    nodes.wait_for_problems()

    first.stop()
    nodes.until(lambda: nodes.put().status < 300, "the primary runs alone")
    nodes.wait_for_problems("store_alone")
    assert "without a standby" in nodes.dss("status", 1)
    assert "state: alone" in nodes.dss("store status")
    for server, up in ((first, 0), (second, 1)):
        series = f'dss_cache_store_server_up{{server="{server.address}"}}'
        assert metric(nodes.url("cache-1"), series) == up

    second.stop(lose_disk=True)
    first.start()
    for name in ("cache-1", "lock-1"):
        nodes.kill(name)
    nodes.start_node("cache-1")
    nodes.wait_for_problems("store_unreachable")
    assert request("GET", f"{nodes.url('cache-1')}/readyz").status == 503
    assert "quorum" in nodes.dss("store status", 1)
    assert "cache-1: its backing store" in nodes.dss("doctor --window 1", 69)
    assert "quorum" in nodes.dss(f"store promote {first.address} --force", 75)

    nodes.start_node("lock-1")
    advice = re.compile(r"dss (store promote \S+) --force")
    command = nodes.until(lambda: advice.search(nodes.dss("status", 1)), "the advice")[1]
    assert "may lack acknowledged writes" in nodes.dss(command, 1)
    nodes.dss(f"{command} --force")
    nodes.wait_ready()
    assert nodes.put().status < 300
    nodes.wait_for_log(r"(?i)store_promoted.*force\W+true\W+status\W+200")
