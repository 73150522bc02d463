"""Recovery from a lost machine, from lost volumes, and from the deletion of a DSSCluster."""

import time

import pytest
from e2e_backups import plugin
from e2e_dss import Cluster, Ledger, small_spec
from e2e_kubectl import condition, log
from e2e_operator import NODE_IMAGE

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-recovery"
NAMED_WITHIN_S = 60.0
METRIC = "dss_operator_machine_unresponsive"


@pytest.fixture
def cluster(kubectl, operator):
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    cluster = Cluster(kubectl, "again", NAMESPACE)
    yield cluster
    cluster.close()
    kubectl.delete_namespace(NAMESPACE, wait_s=0)


def secrets(cluster):
    return {name: secret["data"] for (_, name), secret in cluster.owned("secret").items()}


def bundle(cluster):
    return cluster.kubectl.get("-n", NAMESPACE, "configmap", "again-ca")["data"]["ca.crt"]


def delete(cluster, cascade):
    cluster.kubectl("-n", NAMESPACE, "delete", "dss", cluster.name, f"--cascade={cascade}")
    wait_until("its objects are gone", lambda: not cluster.owned("statefulset,configmap,pod"))


def test_recreated_on_retained_volumes__keeps_tokens_and_ca_until_reclaim_is_delete(cluster):
    spec = small_spec(image=NODE_IMAGE, tls={"enabled": True})
    cluster.apply(spec | {"reclaim": "Delete"})  # the Secrets start with an owner
    cluster.wait_settled()
    before = secrets(cluster), bundle(cluster)
    cluster.patch({"reclaim": "Retain"})
    cluster.wait_settled()
    delete(cluster, "foreground")
    for secret in cluster.owned("secret").values():
        assert "app.kubernetes.io/instance" not in secret["metadata"]["labels"]
    cluster.apply(spec | {"reclaim": "Delete"})
    cluster.wait_settled()
    assert (secrets(cluster), bundle(cluster)) == before
    assert "SecretReplaced" not in {event["reason"] for event in cluster.events()}
    delete(cluster, "background")
    wait_until("the Secrets are gone", lambda: not secrets(cluster))


def test_most_volumes_are_lost__recover_keeps_the_messages_and_all_members_rejoin(cluster):
    def discard(*members):
        names = [f"{kind}again-{each}" for each in members for kind in ("pvc/data-", "pod/")]
        cluster.kubectl("-n", NAMESPACE, "delete", "--wait=false", *names)

    queue = {"replicas": 3, "partitions": 2}
    cluster.apply(small_spec(image=NODE_IMAGE, lock={"replicas": 3}, queue=queue))
    cluster.wait_settled()
    before, after = Ledger(cluster, "before"), Ledger(cluster, "after")
    before.write(locks=1, messages=20)
    assert "still has a quorum" in plugin(cluster, "recover").stderr
    old = {pod["metadata"]["uid"] for pod in cluster.pods().values()}
    discard("lock-1", "queue-1", "queue-2")

    def are_empty():
        new = [pod for pod in cluster.pods().values() if pod["metadata"]["uid"] not in old]
        return [pod["status"]["phase"] for pod in new] == ["Running"] * 3

    wait_until("the members have new volumes", are_empty, 300)
    command = ("recover", "--lost", "lock-1", "lock-2")
    generation = cluster.resource()["metadata"]["generation"]
    assert "20 messages" in plugin(cluster, *command, "--dry-run").stdout
    assert cluster.resource()["metadata"]["generation"] == generation
    done = plugin(cluster, *command)
    log(done.stderr + done.stdout)
    assert done.returncode == 0

    def is_left_out():
        return "left out" in cluster.kubectl.run("-n", NAMESPACE, "logs", "again-lock-2").stdout

    wait_until("the old member stops", is_left_out, 300)
    discard("lock-1", "lock-2")
    cluster.wait_settled()
    after.write(locks=1, messages=5)
    assert min(after.locks.values()) > before.locks.popitem()[1]
    before.check()
    after.check()
    wait_until("the cache works", after.cache)
    for pod in ("again-lock-2", "again-queue-1"):
        assert [len(group["voters"]) for group in cluster.api.raft(pod)["groups"]] == [3, 3]


def test_machine_lost__named_within_a_minute_and_no_volume_is_deleted(
    demo, kubectl, operator, faults
):
    demo.wait_settled()
    machines = {pod["spec"]["nodeName"] for pod in demo.pods("lock").values()}
    machine = max(machines - {pod["spec"]["nodeName"] for pod in operator.pods()})
    number = machine.rsplit("-", 1)[1]

    def volumes():
        return {pvc["metadata"]["uid"] for pvc in demo.owned("pvc").values()}

    def is_named():
        return f"kubectl taint node {machine} " in demo.condition("Degraded", "message")

    def is_back():
        if not faults.runs(f"kubelet-{number}"):  # the kubelet exits if containerd is not up yet
            faults.start(f"kubelet-{number}")
        return condition(kubectl.get("node", machine), "Ready") == "True"

    before = volumes()
    faults("kill-node", number)
    began = time.monotonic()
    try:
        wait_until("Degraded names the machine", is_named, NAMED_WITHIN_S)
        log(f"{machine} was named after {time.monotonic() - began:.0f} s")
        assert demo.condition("Degraded", "reason") == "MachineUnresponsive"
        assert operator.metrics().sum(METRIC, cluster=demo.name, machine=machine) == 1
    finally:
        faults.start(f"containerd-{number}")
        wait_until("the machine is back", is_back)
    demo.wait_settled()
    assert operator.metrics().sum(METRIC, cluster=demo.name) == 0
    assert volumes() == before
