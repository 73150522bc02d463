"""A cluster that has lost a machine spreads out again, and then survives the loss of another."""

import subprocess
import sys
from pathlib import Path

import pytest
from e2e_dss import Cluster, Ledger, Traffic, retry_until_ok
from e2e_faults import full
from e2e_kubectl import condition, log
from e2e_operator import NODE_IMAGE, SYSTEM

from helpers.waiting import wait_until

pytestmark = [pytest.mark.kube, full]

NAMESPACE = "dss-e2e-spread"


@pytest.fixture(scope="module")
def cluster(kubectl, operator, three_machines):
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    found = Cluster(kubectl, "spread", NAMESPACE, "spread.dss.test")
    found.apply({
        "image": NODE_IMAGE, "queue": {"partitions": 4}, "healing": {"afterSeconds": 5},
        "ingress": {"enabled": True, "host": found.host, "plaintext": True},
    })  # fmt: skip
    found.wait_settled()
    yield found
    found.close()
    kubectl.delete_namespace(NAMESPACE, wait_s=0)


def machines(cluster):
    pods = cluster.pods().items()
    return {name.removeprefix("spread-"): pod["spec"].get("nodeName") for name, pod in pods}


def move(*args):
    command = [Path(sys.executable).with_name("kubectl-dss"), "-n", NAMESPACE, "move", *args]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    log(done.stderr + done.stdout)
    return done


def cached(cluster, method, body=None):
    path = "/v1/cache/kept"
    return retry_until_ok(method, lambda: cluster.api(method, path, body, role="cache")).body


def test_move_command__moves_the_redis_primary_and_refuses_without_a_free_machine(cluster):
    cached(cluster, "PUT", b"moved")
    before, primary = machines(cluster), cluster.status()["redis"]["primary"]
    assert move(primary).returncode == 0
    assert machines(cluster)[primary] not in (before["redis-1"], before["redis-2"])
    assert cached(cluster, "GET") == b"moved"
    refused = move("lock-1")
    assert (refused.returncode, "no machine is free" in refused.stderr) == (1, True)


def test_drained_member_is_moved_beside_a_peer__a_restarted_operator_spreads_them_again(
    cluster, kubectl, operator
):
    before = machines(cluster)
    kubectl("cordon", before["queue-1"])
    try:
        kubectl("-n", NAMESPACE, "delete", "pod", "spread-queue-1")
        wait_until("a new pod", lambda: "queue-1" in machines(cluster))
        assert move("queue-1", "--to", before["queue-2"]).returncode == 0
        assert machines(cluster)["queue-1"] == before["queue-2"]
    finally:
        kubectl("uncordon", before["queue-1"])
    wait_until("the next move", lambda: "move" in machines(cluster))
    kubectl("-n", SYSTEM, "delete", "pod", operator.pod())
    cluster.wait("Spread")
    cluster.wait_settled()


def test_machine_is_lost_healed_and_replaced__a_second_loss_loses_nothing(cluster, kubectl, faults):
    def lose(machine):
        faults("kill-node", machine.rpartition("-")[2])
        wait_until("lost", lambda: condition(kubectl.get("node", machine), "Ready") != "True")

    ledger, first = Ledger(cluster, "spread"), machines(cluster)["prometheus-1"]
    ledger.write(locks=10, messages=50)
    cached(cluster, "PUT", b"spread")
    try:
        lose(first)
        kubectl("delete", "node", first)
        wait_until("new pods", lambda: not {first, None} & set(machines(cluster).values()), 600)
        cluster.wait_settled()
        wait_until("shared", lambda: "no machine is free" in cluster.condition("Spread", "message"))
        log(cluster.condition("Spread", "message"))
        locks = [pod["spec"]["nodeName"] for pod in cluster.pods("lock").values()]
        second = max(locks, key=locks.count)
    finally:
        faults.start_node(kubectl, first)
    with Traffic(ledger) as traffic:
        cluster.wait("Spread")
        cluster.wait_settled()
    log(f"spread again; {traffic.summary}")
    assert "MoveFailed" not in [e["reason"] for e in cluster.events() if "--to" not in e["message"]]
    try:
        lose(second)
        wait_until("writes", lambda: ledger.keep_alive() and ledger.send(0) and ledger.cache())
        ledger.check()
        assert cached(cluster, "GET") == b"spread"
    finally:
        faults.start_node(kubectl, second)
