"""Tests the shutdown of an in-process node: its exit code, and what waiting clients receive."""

import asyncio

import aiohttp
import pytest

from dss.base.ids import LOCK_GROUP
from dss.server.config.nodes import NodeConfig
from dss.server.node.node import Node
from helpers.in_process.raft_nodes import specs
from helpers.waiting import run, until


def run_with_node(folder, scenario):
    """Run `scenario(node, host, http)` against a single lock node, and return its exit code."""

    async def within():
        me = specs("lock-1")[0]
        node = Node(
            NodeConfig(
                node_id="lock-1",
                role="lock",
                data_dir=str(folder),
                raft_peers=(me,),
                cluster_secret="s" * 32,
                heartbeat_ms=20,
                election_min_ms=50,
                election_max_ms=150,
            )
        )
        ending = asyncio.get_running_loop().create_task(node.run())
        await until(lambda: node.handler and node.role.host.is_leader(LOCK_GROUP))
        try:
            async with aiohttp.ClientSession(f"http://127.0.0.1:{me.port}") as http:
                await until(lambda: node.readiness() is None)
                await scenario(node, node.role.host, http)
                return await ending
        finally:
            node._stop.set()

    return run(within())


def test_node_runs__its_admission_control_can_send_its_heartbeats(tmp_path):
    async def scenario(node, host, http):
        assert node._admission.send_heartbeats == host.send_overdue_heartbeats
        node.stop()

    assert run_with_node(tmp_path, scenario) == 0


async def _acquire(http, wait_ms):
    async with http.post("/v1/sessions", json={"ttl_ms": 10_000}) as response:
        session = (await response.json())["session"]
    body = {"session": session, "wait_ms": wait_ms}
    async with http.post("/v1/locks/a/acquire", json=body) as response:
        return response.status


def test_shutdown_while_a_client_waits__client_is_told_to_retry_and_exit_code_is_0(tmp_path):
    async def scenario(node, host, http):
        assert await _acquire(http, 0) == 200
        waiting = asyncio.ensure_future(_acquire(http, 20_000))
        await until(lambda: host.machine(LOCK_GROUP).waiting == 1)
        node._stop.set()
        assert await waiting == 503

    assert run_with_node(tmp_path, scenario) == 0


@pytest.mark.parametrize("where", ["apply", "callback"])
def test_broken_invariant__exit_1_and_the_client_is_not_left_waiting(tmp_path, where):
    async def scenario(node, host, http):
        def broken(*_):
            raise AssertionError("the impossible happened")

        if where == "callback":
            asyncio.get_running_loop().call_soon(broken)
            return
        host.machine(LOCK_GROUP).apply = broken
        async with http.post("/v1/sessions", json={"ttl_ms": 10_000}) as response:
            assert response.status in (500, 503, 504)

    assert run_with_node(tmp_path, scenario) == 1
