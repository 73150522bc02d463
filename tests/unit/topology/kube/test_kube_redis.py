"""The operator-managed Redis."""

from __future__ import annotations

import pytest

from dss.topology.kube.names import ClusterRef
from dss.topology.kube.redis import redis_stateful_set
from dss.topology.model import DSSCluster
from dss.topology.spec import RedisSpec, StorageSpec


@pytest.mark.parametrize(
    ("volume", "maxmemory"),
    [("128Mi", "32mb"), ("1000Mi", "250mb"), ("1Gi", "256mb"), ("1Ti", "256mb")],
)
def test_volume__is_at_least_four_times_maxmemory(volume: str, maxmemory: str) -> None:
    cluster = DSSCluster(redis=RedisSpec(storage=StorageSpec(size=volume)))
    made = redis_stateful_set(cluster, ClusterRef(name="demo", namespace="team", uid="1"))
    (container,) = made["spec"]["template"]["spec"]["containers"]
    assert f"--maxmemory {maxmemory} --maxmemory-policy noeviction" in container["command"][-1]


@pytest.mark.parametrize(
    ("wanted", "volume", "holds", "limit"),
    [(64, "1Gi", 64, "512Mi"), (1000, "1Gi", 256, "512Mi"), (1000, "4Gi", 1000, "2000Mi")],
)
def test_size_and_policy__the_container_has_enough_memory(
    wanted: int, volume: str, holds: int, limit: str
) -> None:
    redis = RedisSpec(
        storage=StorageSpec(size=volume), maxmemory_mib=wanted, maxmemory_policy="volatile-lru"
    )
    made = redis_stateful_set(DSSCluster(redis=redis), ClusterRef(name="a", namespace="b", uid="1"))
    (container,) = made["spec"]["template"]["spec"]["containers"]
    assert f"--maxmemory {holds}mb --maxmemory-policy volatile-lru" in container["command"][-1]
    assert container["resources"]["limits"]["memory"] == limit
