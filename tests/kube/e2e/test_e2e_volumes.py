"""Volumes and their data outlive a bad node selector, a restart and their DSSCluster."""

import json

import pytest
from e2e_dss import Cluster, Ledger, small_spec
from e2e_faults import full
from e2e_kubectl import assert_holds
from e2e_operator import NODE_IMAGE, TICK_S

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-volumes"


@pytest.fixture(scope="module")
def cluster(kubectl, operator):
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    found = Cluster(kubectl, "kept", NAMESPACE)
    found.apply(small_spec(image=NODE_IMAGE, healing={"afterSeconds": 1}))
    found.wait_settled()
    yield found
    found.close()
    kubectl.delete_namespace(NAMESPACE, wait_s=0)


@pytest.fixture
def ledger(cluster):
    found = Ledger(cluster, "volumes")
    found.write(locks=2, messages=20)
    cluster.close()
    return found


def uids(cluster, kind):
    return {name: obj["metadata"]["uid"] for (_, name), obj in cluster.owned(kind).items()}


def recreate(cluster, spec):
    cluster.delete()
    wait_until("the pods are gone", lambda: not cluster.pods())
    cluster.apply(spec)


def test_selector_excludes_the_machines__no_volume_is_deleted_and_redis_stays(cluster, ledger):
    claims, redis = uids(cluster, "pvc"), uids(cluster, "pods")["kept-redis-1"]
    cluster.patch({"pod": {"nodeSelector": {"dss.io/test-nowhere": "true"}}})
    wait_until("the hint", lambda: "which is ready" in cluster.condition("Degraded", "message"))
    assert "node affinity/selector" in cluster.condition("Progressing", "message")
    assert_holds("no claim is deleted", lambda: uids(cluster, "pvc") == claims, TICK_S + 5)
    cluster.patch({"pod": {"nodeSelector": None}})
    cluster.wait_settled()
    assert uids(cluster, "pods")["kept-redis-1"] == redis
    ledger.check()


def test_one_redis_after_a_failover_and_a_pair_again__keeps_the_values(cluster):
    assert cluster.api("PUT", "/v1/cache/kept", b"1", role="cache").status // 100 == 2
    cluster.kubectl("-n", NAMESPACE, "delete", "pod", "kept-redis-1")
    for replicas in (1, 2):
        cluster.close()
        cluster.patch({"redis": {"replicas": replicas}})
        cluster.wait_settled()
        assert sum("redis" in name for name in uids(cluster, "pvc")) == replicas
        assert cluster.api("GET", "/v1/cache/kept", role="cache").body == b"1"


def test_rollout_restart__restarts_only_that_role(cluster):
    def restarted():
        return {name for name, _ in uids(cluster, "pods").items() - before.items()}

    before = uids(cluster, "pods")
    cluster.kubectl("-n", NAMESPACE, "rollout", "restart", "statefulset/kept-cache")
    wait_until("a new pod", restarted)
    cluster.wait_settled()
    assert restarted() == {"kept-cache-1"}


def test_scale_subresource__selects_the_queue_pods(cluster):
    path = f"/apis/dss.io/v1alpha1/namespaces/{NAMESPACE}/dssclusters/kept/scale"
    selector = json.loads(cluster.kubectl("get", "--raw", path))["status"]["selector"]
    pods = cluster.kubectl.items("-n", NAMESPACE, "pods", "-l", selector)
    assert [pod["metadata"]["name"] for pod in pods] == ["kept-queue-1"]


@full
@pytest.mark.parametrize(("locks", "queues"), [(3, 2), (1, 1)], ids=["more", "fewer"])
def test_recreated_with_other_counts__scales_and_keeps_its_data(cluster, ledger, locks, queues):
    spec = small_spec(image=NODE_IMAGE, lock={"replicas": locks})
    spec["queue"]["replicas"] = queues
    recreate(cluster, spec)
    cluster.wait_settled()
    admin = {"pod": "kept-lock-1", "token": cluster.token("admin")}
    for group in cluster.api("GET", "/v1/raft/members", **admin).json["groups"]:
        assert [member["role"] for member in group["members"]] == ["voter"] * locks
    nodes = cluster.api("GET", "/v1/queue-nodes", **admin).json["nodes"]
    assert sum(node["partitions"] > 0 for node in nodes) == queues
    ledger.check()


@full
def test_recreated_with_other_partitions_and_a_backup__both_are_reported(cluster, ledger):
    spec = small_spec(image=NODE_IMAGE, restoreFrom={"claimName": "backups", "path": "unused"})
    spec["queue"]["partitions"] = 8
    recreate(cluster, spec)
    cluster.wait()
    wait_until("mismatch", lambda: cluster.condition("Degraded", "reason") == "DataMismatch")
    assert cluster.status()["queue"]["partitions"] == 4
    wait_until("not restored", lambda: cluster.condition("Restored", "reason") == "ExistingData")
    ledger.check()
