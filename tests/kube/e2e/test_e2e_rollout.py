"""A rollout restarts one member at a time, and a spec whose pods never ran can be corrected."""

import secrets
import time
from collections.abc import Iterator

import pytest
from e2e_dss import READY_S, ROLES, Cluster, Ledger, Traffic, change_all_pods, small_spec
from e2e_faults import full
from e2e_kubectl import Kubectl, log, pod_ready
from e2e_operator import NODE_IMAGE, Operator

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-typos"
GAP_S = 15.0
"""The longest tolerated write outage of locks and queues.

It usually takes under a second, but a request that the ingress routes to a pod that has just
stopped waits for the ingress's timeout.
"""
CACHE_GAP_S = 30.0
"""The longest tolerated cache outage. The Redis pair switches over between its restarts."""


def unready(cluster: Cluster) -> dict[str, list[str]]:
    """Return the missing or unready pods of each role."""
    found = {}
    pods = cluster.pods()
    for role, count in zip(ROLES, (3, 3, 2), strict=True):
        names = [f"{cluster.name}-{role}-{at}" for at in range(1, count + 1)]
        found[role] = [name for name in names if name not in pods or not pod_ready(pods[name])]
    return found


@pytest.mark.smoke
def test_two_changes_at_a_random_interval__one_member_at_a_time_and_service_continues(
    demo: Cluster,
) -> None:
    ledger = Ledger(demo, "e2e-rollout")
    ledger.write(locks=5, messages=20)
    distance_s, most = secrets.randbelow(25), dict.fromkeys(ROLES, 0)
    with Traffic(ledger) as traffic:
        began = time.monotonic()
        change_all_pods(demo, "one")
        second, done = began + distance_s, False
        while not done:
            if second and time.monotonic() >= second:
                change_all_pods(demo, "two")
                second = 0.0
            for role, pods in unready(demo).items():
                most[role] = max(most[role], len(pods))
            resource = demo.resource()
            seen = resource["status"]["observedGeneration"]
            done = not second and seen == resource["metadata"]["generation"]
            assert time.monotonic() < began + 2 * READY_S, (
                f"rollout not finished: {resource['status']}"
            )
            time.sleep(0.3)
        demo.wait()
    log(f"two changes, {distance_s} s apart: {time.monotonic() - began:.0f} s; {traffic.summary}")
    assert most == dict.fromkeys(ROLES, 1)
    for name, pod in demo.pods().items():
        values = [each.get("value") for each in pod["spec"]["tolerations"]]
        assert "two" in values, name
    assert traffic.longest_gap_s["lock"] < GAP_S
    assert traffic.longest_gap_s["queue"] < GAP_S
    assert traffic.longest_gap_s["cache"] < CACHE_GAP_S
    ledger.check()


@full
def test_labels_changed__no_pod_is_restarted(demo: Cluster) -> None:
    before = {name: pod["metadata"]["uid"] for name, pod in demo.pods().items()}
    for labels in ({"team": "a", "tier": "1"}, {"team": "b", "tier": None}):
        demo.patch({"pod": {"labels": labels, "annotations": {"example.com/note": labels["team"]}}})
        demo.wait()
    wait_until("every pod has them", lambda: _labels(demo, "team") == {"b"})
    assert _labels(demo, "tier") == {None}
    demo.wait_settled()
    assert {name: pod["metadata"]["uid"] for name, pod in demo.pods().items()} == before
    # A recreated pod uses the latest template.
    demo.kubectl("-n", demo.namespace, "delete", "pod", f"{demo.name}-cache-2")
    demo.wait_settled()
    assert _labels(demo, "team") == {"b"}


def _labels(cluster: Cluster, name: str) -> set[str | None]:
    return {pod["metadata"]["labels"].get(name) for pod in cluster.pods().values()}


@pytest.fixture
def namespace(kubectl: Kubectl, operator: Operator) -> Iterator[str]:
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    yield NAMESPACE
    kubectl.delete_namespace(NAMESPACE, wait_s=0)


def test_mistyped_image_and_missing_storage_class__reported_and_corrected_in_place(
    kubectl: Kubectl, namespace: str
) -> None:
    cluster = Cluster(kubectl, "typos", namespace)
    cluster.apply(small_spec(image="dss-node:0.1.O", pod={"storageClassName": "fast-ssd"}))

    def message(part: str) -> bool:
        return part in cluster.condition("Degraded", "message")

    wait_until("the missing class is named", lambda: message("fast-ssd"))
    assert cluster.condition("Ready", "reason") == "Forming"
    cluster.patch({"pod": {"storageClassName": "standard"}})
    wait_until("the missing image is named", lambda: message("dss-node:0.1.O"))
    cluster.patch({"image": NODE_IMAGE})
    log(f"corrected: Ready after {cluster.wait():.0f} s")
    cluster.close()
