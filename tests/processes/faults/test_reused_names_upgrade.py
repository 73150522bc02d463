"""Queue nodes of both releases delete a queue and create it again, in every stage of an upgrade."""

from itertools import product

import pytest

from dss.base.levels import FEATURE_LEVEL
from helpers.processes.dss_up import request
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow


def test_every_mix_of_releases__a_name_can_be_reused(released, tmp_path):
    def upgrade(name):
        nodes.env_of(name)["PYTHONPATH"] = ""
        nodes.restart(name)
        nodes.wait_ready()

    def call(method, node):
        def attempt():
            reply = request(method, f"{nodes.url(node)}/v1/queues/jobs")
            return reply if 0 < reply.status < 500 else None

        return nodes.until(attempt, f"{method} on {node}", 30).status

    def reuse_name(*, is_reserved=False):
        for deleter, creator in product(["queue-1", "queue-2"], repeat=2):
            assert call("DELETE", deleter) == 204
            if is_reserved and deleter == creator == "queue-2":
                # The old node cannot confirm its drop, so only a new one may reuse the name.
                refusal = request("PUT", f"{nodes.url(creator)}/v1/queues/jobs")
                assert (refusal.status, "still being deleted" in str(refusal.body)) == (503, True)
                assert call("PUT", "queue-1") == 201
            else:
                assert call("PUT", creator) == 201

    def lock_levels():
        report = request("GET", f"{nodes.url('lock-1')}/v1/raft/status").body
        return {group["feature_level"] for group in report["groups"]}

    nodes = NodeProcesses(tmp_path, (1, 3, 0), {"PYTHONPATH": str(released), "PARTITIONS": "3"})
    try:
        nodes.start()
        assert call("PUT", "queue-1") == 201
        upgrade("queue-1")
        reuse_name()
        upgrade("lock-1")
        nodes.until(lambda: lock_levels() == {FEATURE_LEVEL}, "the level rises", 30)
        reuse_name(is_reserved=True)
    finally:
        nodes.stop()
    assert not [line for lines in nodes.logs.values() for line in lines if "Traceback" in line]
