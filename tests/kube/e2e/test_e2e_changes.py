"""Upgrades, scaling, volume expansion and token rotation, under a quota and with client load."""

import contextlib
import secrets
import subprocess

import pytest
from e2e_clients import POD, clients, locust, make_pod
from e2e_dss import ROLES, Cluster, Ledger, manifest, small_spec
from e2e_faults import full, require_env
from e2e_kubectl import ROOT, KubectlFailed, condition, log
from e2e_operator import NODE_IMAGE

from dss.base.levels import FEATURE_LEVEL
from dss.deploy.spec import REDIS_IMAGE
from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

RELEASED, PREVIOUS = "5fd9fb0", "0d4205d5"


@contextlib.contextmanager
def cluster_with_data(kubectl, name, quota, **spec):
    """Yield a cluster with test data in its own namespace. Check on exit that no data was lost."""
    namespace = f"dss-e2e-{name}"
    kubectl.delete_namespace(namespace)
    kubectl.namespace(namespace)
    kubectl("-n", namespace, "create", "quota", "limits", f"--hard={quota}")
    cluster = Cluster(kubectl, name, namespace, spec.get("ingress", {}).get("host", ""))
    cluster.apply(small_spec(lock={}, queue={"partitions": 8}, cache={"capacityMiB": 16}, **spec))
    cluster.wait_settled()
    make_pod(cluster)
    ledger = Ledger(cluster, name)
    ledger.write(locks=5, messages=40)
    yield cluster
    ledger.check()
    cluster.close()
    kubectl.delete_namespace(namespace, wait_s=0)


@pytest.fixture(scope="module")
def live_cluster(kubectl, operator):
    spec = {"image": NODE_IMAGE, "pod": {"cpuLimit": "2"}, "network": {"ipv6": True}}
    with cluster_with_data(kubectl, "life", "limits.cpu=40,limits.memory=16Gi", **spec) as cluster:
        yield cluster


def uids(cluster):
    return {name: pod["metadata"]["uid"] for name, pod in cluster.pods().items()}


def node_uids(cluster):
    return {name: uid for name, uid in uids(cluster).items() if name.split("-")[-2] in ROLES}


def members(cluster):
    status = cluster.status()
    return [member for role in ROLES for member in status[role]["members"]]


def admin_get(cluster, path):
    first = f"{cluster.name}-lock-1"
    return cluster.api("GET", path, pod=first, token=cluster.token("admin")).json


def assert_members(cluster, lock, queue, cache):
    for group in admin_get(cluster, "/v1/raft/members")["groups"]:
        assert [member["role"] for member in group["members"]] == ["voter"] * lock
    assert sum(n["partitions"] > 0 for n in admin_get(cluster, "/v1/queue-nodes")["nodes"]) == queue
    count = lock + queue + cache
    wait_until(
        "the node list is updated", lambda: len(admin_get(cluster, "/v1/cluster")["nodes"]) == count
    )


@full
def test_released_cluster__new_operator_restarts_nothing(kubectl, operator):
    image = require_env("E2E_RELEASED_OPERATOR_IMAGE", "a released operator is upgraded")
    images = {"image": NODE_IMAGE, "redis": {"image": REDIS_IMAGE}}
    crd = subprocess.check_output(["git", "show", f"{RELEASED}:manifests/crd.yaml"], cwd=ROOT)
    with operator.downgraded(image, "dss-e2e-taken"):
        kubectl("apply", "-f", "-", stdin=crd.decode())
        with cluster_with_data(kubectl, "taken", "limits.memory=16Gi", **images) as cluster:
            before = uids(cluster)
            with clients(cluster, "a new operator") as failures:
                operator.install()
                wait_until(
                    "the new operator has reconciled", lambda: cluster.status().get("featureLevel")
                )
            assert (uids(cluster), failures) == (before, [])


@full
def test_previous_release__operator_and_nodes_are_upgraded_without_a_client_error(
    kubectl, operator, tmp_path
):
    def declare(kind, **spec):
        resource = manifest("orders", cluster.namespace, {})
        kubectl.apply(resource | {"kind": kind, "spec": {"cluster": cluster.name} | spec})

    def state(kind, field):
        return condition(kubectl.get("-n", cluster.namespace, kind, "orders"), "Ready", field) or ""

    purpose = "the previous release is upgraded under load"
    ingress = require_env("E2E_INGRESS", purpose)
    spec = {
        "image": require_env("E2E_PREVIOUS_NODE_IMAGE", purpose),
        "ingress": {"enabled": True, "host": "last.dss.test"},
        "redis": {"resources": {"requests": {"memory": "99Mi"}, "limits": {"memory": "300Mi"}}},
    }
    files = [f"{PREVIOUS}:manifests/{kind}crd.yaml" for kind in ("", "queue-", "user-")]
    crd = b"---\n".join(subprocess.check_output(["git", "show", file], cwd=ROOT) for file in files)
    with operator.downgraded(require_env("E2E_PREVIOUS_OPERATOR_IMAGE", purpose), "dss-e2e-last"):
        kubectl("apply", "-f", "-", stdin=crd.decode())
        with (
            cluster_with_data(kubectl, "last", "limits.memory=16Gi", **spec) as cluster,
            locust(cluster, ingress, tmp_path, users=9),
        ):
            before, stored = uids(cluster), cluster.resource()["spec"]
            cluster.api("PATCH", "/v1/queues/orders", {}, role="queue")
            cluster.api("POST", "/v1/queues/orders/messages", {"body": 1, "key": "a"}, role="queue")
            declare("DSSQueue", settings={"rate": {"count": 5}})
            declare("DSSUser")
            wait_until("the DSSQueue is ready", lambda: state("dssqueue", "status") == "True")
            wait_until("the DSSUser is ready", lambda: state("dssuser", "status") == "True", 180)
            secret = kubectl.get("-n", cluster.namespace, "secret", "orders")["data"]
            with clients(cluster, "a new operator") as failures:
                operator.install()
                cluster.apply(stored)
            assert (uids(cluster), failures) == (before, [])
            with clients(cluster, "new nodes") as failures:
                cluster.apply(stored | {"image": NODE_IMAGE})
                wait_until(
                    "the level", lambda: cluster.status()["featureLevel"] == FEATURE_LEVEL, 600
                )
            assert ({member["image"] for member in members(cluster)}, failures) == (
                {NODE_IMAGE},
                [],
            )
            wait_until("the DSSQueue is ready", lambda: state("dssqueue", "status") == "True")
            assert cluster.api("GET", "/v1/queues/orders/stats", role="queue").json["ready"] == 1
            assert kubectl.get("-n", cluster.namespace, "secret", "orders")["data"] == secret


@full
def test_released_cluster__upgrade_rollback_and_level_raise_keep_its_data(kubectl, operator):
    def assert_refused(image, reason):
        before = node_uids(cluster)
        cluster.patch({"image": image})
        wait_until("refused", lambda: reason in cluster.condition("Progressing", "message"))
        assert node_uids(cluster) == before

    previous = require_env("E2E_PREVIOUS_NODE_IMAGE", "a released cluster is upgraded")
    with cluster_with_data(kubectl, "old", "limits.memory=16Gi", image=previous) as cluster:
        level = cluster.status()["featureLevel"]
        for image, level_max in ((NODE_IMAGE, level), (previous, level), (NODE_IMAGE, 0)):
            with clients(cluster, f"upgrade to {image}, featureLevelMax {level_max}") as failures:
                cluster.patch({"image": image, "featureLevelMax": level_max})
            assert ({member["image"] for member in members(cluster)}, failures) == ({image}, [])
            assert cluster.status()["featureLevel"] == (level_max or FEATURE_LEVEL)
        assert_refused(previous, "be lowered")


def test_all_roles_scaled_up_and_down__members_follow_and_nothing_restarts_or_is_lost(live_cluster):
    before = uids(live_cluster)
    for lock, queue, cache in ((5, 4, 3), (3, 3, 2)):
        with clients(live_cluster, f"to {lock} lock, {queue} queue and {cache} cache nodes"):
            live_cluster.patch({"lock": {"replicas": lock}, "cache": {"replicas": cache}})
            live_cluster.kubectl(
                "-n",
                live_cluster.namespace,
                "scale",
                "dss",
                live_cluster.name,
                f"--replicas={queue}",
            )
        assert_members(live_cluster, lock, queue, cache)
    assert uids(live_cluster) == before
    refused = live_cluster.kubectl.run(
        "-n", live_cluster.namespace, "scale", "dss", live_cluster.name, "--replicas=2"
    )
    assert "replicationFactor" in refused.stderr


@full
@pytest.mark.parametrize(
    ("role", "counts"), [("lock", (5, 3)), ("queue", (4, 3)), ("cache", (3, 2))]
)
def test_one_role_scaled__no_client_errors(live_cluster, role, counts):
    failed = []
    for count in counts:
        with clients(live_cluster, f"to {count} {role} nodes") as failures:
            live_cluster.patch({role: {"replicas": count}})
        failed += failures
    assert_members(live_cluster, 3, 3, 2)
    assert failed == []


@full
def test_scale_down_reversed__no_client_errors(live_cluster):
    larger = {"lock": {"replicas": 5}, "queue": {"replicas": 4}}
    smaller = {"lock": {"replicas": 3}, "queue": {"replicas": 3}}
    live_cluster.patch(larger)
    live_cluster.wait_settled()
    before = uids(live_cluster)
    with clients(live_cluster, "a reversed scale-down") as failures:
        live_cluster.patch(smaller)
        wait_until(
            "replicas move off queue-4",
            lambda: not admin_get(live_cluster, "/v1/queue-nodes")["nodes"][3]["partitions"],
        )
        live_cluster.patch(larger)
    assert_members(live_cluster, 5, 4, 2)
    after = uids(live_cluster)
    live_cluster.patch(smaller)
    live_cluster.wait_settled()
    assert (after, failures) == (before, [])


@full
def test_feature_level_pinned__only_dss_nodes_restart_and_no_client_errors(live_cluster):
    before = uids(live_cluster)
    with clients(live_cluster, f"featureLevelMax {FEATURE_LEVEL}") as failures:
        live_cluster.patch({"featureLevelMax": FEATURE_LEVEL})
    kept = {name for name, _ in uids(live_cluster).items() & before.items()}
    assert kept == {"life-redis-1", "life-redis-2"}
    assert failures == []


@full
def test_user_token_rotated__both_valid_until_the_overlap_ends(live_cluster):
    def statuses(token):
        pods = [member["pod"] for member in members(live_cluster)]
        return {live_cluster.api("GET", "/v1/cluster", pod=pod, token=token).status for pod in pods}

    def reported():
        return sum(event["reason"] == "TokensValid" for event in live_cluster.events())

    live_cluster.close()
    live_cluster.patch({"auth": {"tokenSecrets": [{"name": "apps"}]}})
    old, new = secrets.token_hex(16), secrets.token_hex(16)
    secret = {"apiVersion": "v1", "kind": "Secret"}
    secret["metadata"] = {"name": "apps", "namespace": live_cluster.namespace}
    for count, token in enumerate((old, new), 1):
        live_cluster.kubectl.apply(secret | {"stringData": {"shop": f"{token}\n"}})
        wait_until("the Event", lambda count=count: reported() == count)
        assert statuses(old) == statuses(token) == {200}
        log("a new token is valid")
    live_cluster.patch({"auth": {"overlapSeconds": 0}})
    wait_until("revoked", lambda: statuses(old) == {401})
    assert statuses(new) == {200}


@full
def test_larger_volumes__pvcs_are_expanded_and_no_pod_restarts(live_cluster):
    kubectl, before = live_cluster.kubectl, uids(live_cluster)
    with clients(live_cluster, "larger volumes") as failures:
        live_cluster.patch({"queue": {"storage": {"size": "3Gi"}}})
        wait_until(
            "progress", lambda: "2Gi of 3Gi" in live_cluster.condition("Progressing", "message")
        )
        grown = {"status": {"capacity": {"storage": "3Gi"}}}
        # Act as the storage driver: directory-backed volumes do not report a new capacity.
        for pod in live_cluster.pods("queue"):
            kubectl.patch(
                live_cluster.namespace, "pvc", f"data-{pod}", grown, "--subresource=status"
            )
    live = kubectl.get("-n", live_cluster.namespace, "statefulset", "life-queue")
    assert (
        live["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] == "3Gi"
    )
    assert (uids(live_cluster), failures) == (before, [])


@full
def test_size_that_no_driver_can_provide__can_be_corrected(live_cluster):
    def requested():
        claim = live_cluster.kubectl.get("-n", live_cluster.namespace, "pvc", "data-life-lock-1")
        return claim["spec"]["resources"]["requests"]["storage"]

    live_cluster.patch({"lock": {"storage": {"size": "80Ti"}}})
    wait_until(
        "progress", lambda: "1Gi of 80Ti" in live_cluster.condition("Progressing", "message")
    )
    live_cluster.patch({"lock": {"storage": {"size": "80Gi"}}})
    wait_until("lowered", lambda: requested() == "80Gi")
    live_cluster.patch({"lock": {"storage": {"size": "1Gi"}}})
    live_cluster.wait_settled()
    assert requested() == "1025Mi"
    with pytest.raises(KubectlFailed, match="cannot shrink"):
        live_cluster.patch({"lock": {"storage": {"size": "512Mi"}}})


@full
def test_machine_lost_permanently__its_members_are_replaced_elsewhere(
    live_cluster, kubectl, faults
):
    def machine(pod):
        return kubectl.get("-n", live_cluster.namespace, "pod", pod)["spec"]["nodeName"]

    lost = next(
        m for m in map(machine, ["life-redis-1", *live_cluster.pods("lock")]) if m != machine(POD)
    )
    number, taint = lost.rsplit("-", 1)[1], "node.kubernetes.io/out-of-service=lost:NoExecute"
    there = {name for name in live_cluster.pods() if machine(name) == lost}
    live_cluster.patch({"healing": {"afterSeconds": 10, "redisVolume": "Replace"}})
    try:
        with clients(live_cluster, f"a machine lost, with {', '.join(sorted(there))}"):
            faults("kill-node", number)
            kubectl("taint", "node", lost, taint)
            wait_until(
                "the cluster is Degraded", lambda: live_cluster.condition("Degraded") == "True"
            )
        reported = {
            e["message"].split()[0] for e in live_cluster.events() if e["reason"] == "VolumeGivenUp"
        }
        assert reported == there
        live_cluster.close()
        assert_members(live_cluster, 3, 3, 2)
        with clients(live_cluster, "after it") as failures:
            wait_until("the cache is back", Ledger(live_cluster, "back").cache)
        assert failures == []
    finally:
        kubectl("taint", "node", lost, f"{taint}-")
        live_cluster.patch({"healing": {"afterSeconds": 0}})
        faults.start_node(kubectl, lost)
