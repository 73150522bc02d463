"""Slots, tokens and unique ids survive on real nodes, wherever their partition goes."""

import json
from pathlib import Path

import pytest

from dss.client import NewMessage, Rate
from dss.client.sync import connect
from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from helpers.processes.dss_up import dss
from helpers.processes.fault_growing_cluster import PARTITIONS, GrowingCluster
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow

DAY_S = 86_400


def use_up_limits(endpoints):
    """Use both tokens of key `a`, the slot of key `b`, and three of the queue's five tokens."""
    with connect(endpoints) as client:
        queue = client.queue("jobs")
        rates = {"rate": Rate(1, DAY_S, 5), "key_rate": Rate(1, DAY_S, 2)}
        queue.create(fair=True, key_max_in_flight=1, visibility=3_600, **rates)
        queue.send_many([NewMessage(0, key="a")] * 3)
        for _ in range(2):
            queue.ack(*queue.receive(wait=30))
        queue.send_many([NewMessage(0, key=key) for key in "bbcde"])
        assert [one.key for one in queue.receive(wait=30)] == ["b"]
        queue.pause(key="paused")
        queue.pause(3_600, key="timed")
        queue.limit_key("e", rate=Rate(7))
        return queue.send(0, key="a", unique_id="u")


def check_limits(endpoints, waiting, reason_of_b):
    with connect(endpoints) as client:
        queue = client.queue("jobs")
        assert queue.send(0, key="a", unique_id="u", dedup_id="retry") == waiting
        assert [one.key for one in queue.receive(10, wait=30)] == ["c", "d"]
        reasons = {one.key: one.throttled_by for one in queue.peek(state="ready")}
        assert reasons == {"a": "key_rate", "b": reason_of_b, "e": "rate"}
        assert queue.busiest_keys()[-1]["key"] in "cde"
        assert [one["key"] for one in queue.key_overrides()] == ["e", "paused", "timed"]


def test_limits__survive_a_restore_and_a_move_of_all_replicas(tmp_path):
    cluster = GrowingCluster(tmp_path / "old", {})
    restored = NodeProcesses(tmp_path / "new", (1, 1, 0), {"PARTITIONS": str(PARTITIONS)})
    try:
        cluster.start()
        waiting = use_up_limits(cluster.endpoints())
        made = dss("backup", "--to", str(tmp_path), "--json", "--endpoints", cluster.endpoints())
        assert made.returncode == 0, made.stderr
        cluster.grow(5)
        for added, removed in ((4, 1), (5, 2), (1, 3)):
            cluster.members("add", f"queue-{added}")
            cluster.members("remove", f"queue-{removed}")
        assert set(cluster.replica_counts()) == {"queue-4", "queue-5", "queue-1"}
        check_limits(cluster.url("queue-4"), waiting, "key_max_in_flight")
        cluster.stop()
        backup = Folder(Path(json.loads(made.stdout)["location"]))
        for name in restored.all_names():
            write_seed(backup, load_node_config(restored.env_of(name)))
        restored.start()
        check_limits(restored.url("queue-1"), waiting, "rate")  # A restore ends all leases.
    finally:
        cluster.stop()
        restored.stop()
