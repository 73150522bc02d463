"""A rolling restart of queue nodes under load, for the fault tests."""

from helpers.processes.fault_cluster import FaultCluster


def levels(cluster: FaultCluster) -> set[int]:
    """Return the feature levels (data format versions) that the queue partitions use.

    Tests wait for the newest level, because ordered queues require it.
    """
    groups = (group for name in cluster.names("queue") for group in cluster.raft_groups(name))
    return {int(group["feature_level"]) for group in groups}


def rolling_restart(cluster: FaultCluster) -> None:
    for name in cluster.names("queue"):
        cluster.restart(name)
        cluster.wait_ready()
