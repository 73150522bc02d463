"""The operator-managed Redis."""

import pytest

from dss.deploy.kube import ClusterRef, render_objects
from dss.deploy.kube.pods import without_spreading
from dss.deploy.kube.redis import redis_stateful_set
from dss.deploy.model import DSSCluster
from dss.deploy.spec import PodSpec, RedisSpec, StorageSpec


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


def test_pair__servers_may_reach_only_each_other_and_have_addresses_before_they_are_ready() -> None:
    ref = ClusterRef(name="a", namespace="b", uid="1", redis_stage="paired")
    objects = render_objects(DSSCluster(), ref)
    specs = {(obj["kind"], obj["metadata"]["name"]): obj.get("spec", {}) for obj in objects}
    policy, ports = specs["NetworkPolicy", "a-redis"], [{"protocol": "TCP", "port": 6379}]
    servers = [{"podSelector": policy["podSelector"]}]
    assert policy["egress"] == [{"ports": ports, "to": servers}]
    assert {"ports": ports, "from": servers} in policy["ingress"]
    for name in ("a-redis-1", "a-redis-2"):
        assert name in specs["Service", name]["selector"].values()
        assert specs["Service", name]["publishNotReadyAddresses"]


def test_pair__prefers_separate_machines_which_is_no_reason_to_restart_a_pod() -> None:
    own = {"weight": 1, "podAffinityTerm": {"topologyKey": "rack"}}
    preferred = "preferredDuringSchedulingIgnoredDuringExecution"
    cluster = DSSCluster(pod=PodSpec(affinity={"podAntiAffinity": {preferred: [own]}}))
    refs = (
        ClusterRef(name="a", namespace="b", uid="", redis_stage=s) for s in ("paired", "shrinking")
    )
    two, one = (redis_stateful_set(cluster, ref)["spec"]["template"]["spec"] for ref in refs)
    keys = [
        t["podAffinityTerm"]["topologyKey"] for t in two["affinity"]["podAntiAffinity"][preferred]
    ]
    assert keys == ["rack", "kubernetes.io/hostname"]
    assert without_spreading(two) == without_spreading(one)
    assert without_spreading(two)["affinity"] == cluster.pod.affinity
