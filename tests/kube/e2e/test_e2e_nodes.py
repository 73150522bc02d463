"""When a Kubernetes node is drained or lost, quorum and data survive and the cluster heals."""

import json
import time
from collections.abc import Iterator

import pytest
from e2e_dss import ROLES, Cluster, Ledger, Traffic, change_all_pods, retry_until_ok
from e2e_faults import Faults
from e2e_kubectl import Kubectl, Object, assert_holds, condition, log, pod_ready
from e2e_operator import Operator

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

GAP_S = 60.0
"""The longest tolerated write outage after a node is lost.

The actual outage takes seconds and is logged. It depends on how soon Kubernetes stops routing
requests to the node.
"""


@pytest.fixture(autouse=True)
def _schedulable(kubectl: Kubectl) -> Iterator[None]:
    """Uncordon all nodes after each test, even if it fails."""
    yield
    for node in kubectl.items("nodes"):
        if node["spec"].get("unschedulable"):
            kubectl("uncordon", node["metadata"]["name"])


def by_node(cluster: Cluster) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for name, pod in cluster.pods().items():
        found.setdefault(pod["spec"].get("nodeName", ""), []).append(name)
    return found


def node_of(cluster: Cluster, pod: str) -> str:
    found: Object = cluster.pods()[pod]["spec"]
    return str(found["nodeName"])


def test_node_drained_during_a_rollout__quorum_is_protected_and_nothing_is_lost(
    demo: Cluster, kubectl: Kubectl, operator: Operator
) -> None:
    ledger = Ledger(demo, "e2e-drain")
    ledger.write(locks=10, messages=50)
    node = node_of(demo, demo.leader())
    log(f"draining {node}: {', '.join(sorted(by_node(demo)[node]))}")
    with Traffic(ledger) as traffic:
        kubectl(
            "drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=300s",
            timeout_s=310,
        )  # fmt: skip
        wait_until("no pod of ours is on it", lambda: node not in by_node(demo))
        assert_quorum(demo)
        log(f"drained; {traffic.summary}")
        ready = _ready(demo, "lock")
        # The third pod waits for its volume's node, so no other pod may be evicted.
        if len(ready) == 2:
            assert "disruption budget" in evict(kubectl, demo.namespace, ready[0])
        # A pod with a node-local volume waits for the drained node, and so must the rollout.
        waits = [role for role in ROLES[:2] if len(_ready(demo, role)) == 2]
        operator.wait()
        change_all_pods(demo, "maintenance")
        if waits:
            assert_holds(
                "no other member goes", lambda: all(len(_ready(demo, r)) == 2 for r in waits), 20
            )
            assert demo.condition("Progressing") == "True"
        kubectl("uncordon", node)
        demo.wait_settled()
    log(traffic.summary)
    assert traffic.longest_gap_s["lock"] < GAP_S
    assert traffic.longest_gap_s["queue"] < GAP_S
    ledger.check()


def test_node_lost__quorum_holds_status_is_degraded_and_the_cluster_heals(
    demo: Cluster, kubectl: Kubectl, operator: Operator, faults: Faults
) -> None:
    ledger = Ledger(demo, "e2e-lost")
    ledger.write(locks=10, messages=50)
    node = node_of(demo, demo.leader())
    number = node.rsplit("-", 1)[1]
    log(f"losing {node}: {', '.join(sorted(by_node(demo)[node]))}")
    with Traffic(ledger) as traffic:
        faults("kill-node", number)
        try:
            wait_until("Kubernetes has noticed", lambda: not _node_ready(kubectl, node))
            # If the operator ran on the lost node, it has to be rescheduled first.
            wait_until("the cluster is Degraded", lambda: demo.condition("Degraded") == "True")
            assert demo.condition("Ready") == "True"
            log(f"node is lost; {traffic.summary}")
            assert traffic.longest_gap_s["lock"] < GAP_S
            assert traffic.longest_gap_s["queue"] < GAP_S
            assert_quorum(demo)
        finally:
            began = time.monotonic()
            faults.start_node(kubectl, node)
        operator.wait()
        demo.wait_settled()
        log(f"all well {time.monotonic() - began:.0f} s after the node was started")
    log(traffic.summary)
    ledger.check()


def evict(kubectl: Kubectl, namespace: str, pod: str) -> str:
    """Try to evict a pod, and return the API server's response."""
    metadata = {"name": pod, "namespace": namespace}
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata}
    path = f"/api/v1/namespaces/{namespace}/pods/{pod}/eviction"
    done = kubectl.run("create", "--raw", path, "-f", "-", stdin=json.dumps(body))
    return done.stdout + done.stderr


def _ready(cluster: Cluster, role: str) -> list[str]:
    return [name for name, pod in cluster.pods(role).items() if pod_ready(pod)]


def assert_quorum(cluster: Cluster) -> None:
    """Assert that the lock and queue services still have a quorum and serve reads."""
    for role, path in (("lock", "/v1/locks"), ("queue", "/v1/queues")):
        retry_until_ok(f"{role} responds", lambda p=path, r=role: cluster.api("GET", p, role=r))  # type: ignore[misc]
    for role in ROLES[:2]:
        assert len(_ready(cluster, role)) >= 2, f"{role}: {_ready(cluster, role)}"


def _node_ready(kubectl: Kubectl, node: str) -> bool:
    return condition(kubectl.get("node", node), "Ready") == "True"
