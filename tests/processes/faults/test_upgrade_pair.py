"""A cluster of the previous release keeps its data through an upgrade and a rollback."""

import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import redis

from dss.base.levels import FEATURE_LEVEL, SERVED_LEVEL_MIN
from helpers.processes.dss_up import environment, request
from helpers.processes.nodes import NodeProcesses
from helpers.processes.redis_server import RedisProcess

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


def feature_levels(nodes):
    urls = nodes.urls("lock") + nodes.urls("queue")
    reports = [request("GET", f"{url}/v1/raft/status").body for url in urls]
    return {group["feature_level"] for report in reports for group in report["groups"]}


def start_load(stack, package, *arguments):
    command = [sys.executable, Path(__file__).with_name("upgrade_load.py"), *arguments]
    env, pipe = environment() | {"PYTHONPATH": str(package)}, subprocess.PIPE
    load = stack.enter_context(
        subprocess.Popen(command, env=env, stdin=pipe, stdout=pipe, text=True)
    )
    stack.callback(load.kill)
    return load


@pytest.mark.slow
def test_rolling_upgrade_under_load__clients_of_both_releases_lose_nothing(released, tmp_path):
    def wait_for_progress():
        for load in loads:
            print(file=load.stdin, flush=True)
        assert all(load.stdout.readline() for load in loads), nodes.report()

    def start_tasks(load):
        print("tasks", file=load.stdin, flush=True)
        assert load.stdout.readline(), nodes.report()

    def roll_out(level_max):
        for name in nodes.all_names():
            wait_for_progress()
            nodes.env_of(name).update(PYTHONPATH="", FEATURE_LEVEL_MAX=level_max)
            nodes.restart(name)
            nodes.wait_ready()
        wait_for_progress()

    with ExitStack() as stack:
        servers = [stack.enter_context(RedisProcess(tmp_path / name)) for name in "ab"]
        url = f"redis+pair://{servers[0].address},{servers[1].address}/0"
        env = {"MEMORY_URL": url, "PYTHONPATH": str(released), "PARTITIONS": "3"}
        nodes = NodeProcesses(tmp_path / "data", (3, 3, 3), env)
        stack.callback(nodes.stop)
        nodes.start()
        nodes.until(lambda: replicating(nodes, servers), "the pair forms", 60)
        nodes.until(lambda: feature_levels(nodes) == {SERVED_LEVEL_MIN}, "the released level", 60)
        token_file = tmp_path / "token"
        token_file.write_text("0")
        old_load, new_load = loads = [
            start_load(stack, package, nodes.endpoints(), name, token_file)
            for name, package in (("old", released), ("new", ""))
        ]
        start_tasks(old_load)
        roll_out(str(SERVED_LEVEL_MIN))
        assert feature_levels(nodes) == {SERVED_LEVEL_MIN}
        roll_out("newest")
        nodes.until(lambda: feature_levels(nodes) == {FEATURE_LEVEL}, "the level rises", 60)
        start_tasks(new_load)  # The new SDK's tasks need the new level.
        wait_for_progress()
        # The standby must have every value too.
        nodes.until(lambda: replicating(nodes, servers), "a standby", 60).stop(lose_disk=True)
        wait_for_progress()
        for load in loads:
            print(load.communicate(timeout=300)[0])
            assert load.returncode == 0, nodes.report()
    assert not [line for lines in nodes.logs.values() for line in lines if "Traceback" in line]
    for name in ("lock-1", "queue-1"):
        assert any(f"FEATURE_LEVEL_MAX={SERVED_LEVEL_MIN} " in line for line in nodes.logs[name])
