"""A stopped cluster of release 0.1.0, whose backlog is in memory, is upgraded."""

import contextlib
from pathlib import Path

import pytest
from fault_backlog import MESSAGES_PER_MIB, Backlog
from fault_restarts import levels

from dss.base.levels import FEATURE_LEVEL
from dss.base.limits import MIB
from helpers.inputs.tls_files import TLS_EVERYWHERE
from helpers.processes.fault_cluster import FaultCluster
from helpers.processes.fault_disk import payload_bytes

pytestmark = [
    pytest.mark.faults,
    pytest.mark.skipif(TLS_EVERYWHERE, reason="not applicable: release 0.1.0 has no TLS"),
]

ROOT = Path(__file__).parents[3]
RELEASED_LEVEL = 3
PARTITIONS = 6
BACKLOG_MIB = 150
"""The release keeps all payloads in memory, and a default cluster of it holds about 200 MB."""


@pytest.mark.parametrize("released", ["5f3ce5a"], indirect=True)
def test_upgrade__payloads_move_to_files_and_keep_their_order(
    released: Path, tmp_path: Path
) -> None:
    old = {"PYTHONPATH": str(released), "FEATURE_LEVEL_MAX": "newest"}
    env = old | {"PARTITIONS": str(PARTITIONS)}
    cluster = FaultCluster(tmp_path / "data", 3, role="queue", env=env)

    def in_files() -> list[int]:
        return [payload_bytes(cluster.dir_of(name)) for name in cluster.names("queue")]

    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        cluster.until(lambda: levels(cluster) == {RELEASED_LEVEL}, "the feature level rises")
        backlog = stack.enter_context(contextlib.closing(Backlog(cluster)))
        backlog.fill(BACKLOG_MIB * MESSAGES_PER_MIB)

        for name in cluster.all_names():
            cluster.kill(name)
            cluster.env_of(name)["PYTHONPATH"] = str(ROOT / "nodes")
        cluster.start()
        cluster.until(lambda: levels(cluster) == {FEATURE_LEVEL}, "the feature level rises", 60)
        # A node keeps a fixed amount of payloads in memory, which is less than a third of these.
        moved = BACKLOG_MIB * MIB * 2 // 3
        cluster.until(lambda: min(in_files()) > moved, "the payloads move to files", 120)
        for name in cluster.all_names():
            cluster.kill(name)
        cluster.start()
        backlog.drain()
    assert not any("Traceback" in line for lines in cluster.logs.values() for line in lines)
