"""Invalid specs and conflicting edits leave the cluster running, and the status reports them."""

import time

import pytest
from e2e_dss import NAMESPACE, Cluster, manifest
from e2e_faults import AuditLog, full
from e2e_kubectl import Kubectl, KubectlFailed, assert_holds, log
from e2e_operator import TICK_S, USER

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

CALM_S = TICK_S + 5
"""Long enough for one periodic reconcile, which must not change anything."""


def identities(cluster: Cluster) -> dict[str, str]:
    """Return the UIDs of the pods and StatefulSets, and the generations of the StatefulSets."""
    found = {name: pod["metadata"]["uid"] for name, pod in cluster.pods().items()}
    for (_, name), obj in cluster.owned("statefulset").items():
        found[f"set {name}"] = f"{obj['metadata']['uid']} {obj['metadata']['generation']}"
    return found


def assert_no_fight(calm: AuditLog, name: str) -> None:
    """Assert that the operator does not fight another field manager over object `name`.

    A reconcile may try one unforced patch. Fighting would add a second, forced patch.
    """
    calls = calm.since(USER)
    reconciles = [
        c for c in calls if (c.verb, c.resource, c.name) == ("get", "dssclusters", "demo")
    ]
    writes = [call.summary for call in calls if call.name == name and call.verb == "patch"]
    assert len(writes) <= max(2, len(reconciles)), (
        f"too many patches in {len(reconciles)} reconciles: {writes}"
    )


def test_unknown_field__refused_with_its_name_and_changes_nothing(demo: Cluster) -> None:
    before, generation = identities(demo), demo.resource()["metadata"]["generation"]
    body = manifest("demo", NAMESPACE, {"lock": {"replicaz": 5}})
    with pytest.raises(KubectlFailed, match="replicaz"):
        demo.kubectl.apply(body)
    # Without strict validation, the API server prunes unknown fields.
    demo.kubectl.patch(NAMESPACE, "dss", "demo", {"spec": {"lok": 1}})
    assert "lok" not in demo.resource()["spec"]
    assert demo.resource()["metadata"]["generation"] == generation
    assert identities(demo) == before


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"lock": {"replicas": 2}}, "odd"),
        ({"tls": {"secretNames": {"lock": "a"}}}, "tls"),
        ({"remediation": {"windowSeconds": 5}}, "windowSeconds"),
        ({"queue": {"partitions": 8}}, "partitions"),
    ],
)
def test_impossible_value__refused_by_the_api_server_and_changes_nothing(
    demo: Cluster, spec: dict[str, object], message: str
) -> None:
    before = identities(demo)
    with pytest.raises(KubectlFailed, match=message):
        demo.patch(spec)
    assert identities(demo) == before


def test_missing_image_or_lower_feature_level__reported_and_no_node_is_touched(
    demo: Cluster,
) -> None:
    before, spec = identities(demo), demo.resource()["spec"]
    demo.patch({"image": "dss-node:9.9.9", "queue": {"replicas": 5}})
    wait_until(
        "the image pull error is reported",
        lambda: "ImagePull" in demo.condition("Progressing", "message"),
    )
    assert "to 5 queue nodes: waiting for the upgrade to finish" in demo.condition(
        "Progressing", "message"
    )
    demo.patch({"image": spec["image"], "queue": spec["queue"], "featureLevelMax": 7})
    wait_until("NotSupported", lambda: demo.condition("Progressing", "reason") == "NotSupported")
    assert "the level cannot be lowered" in demo.condition("Progressing", "message")
    assert demo.condition("Progressing") == "False"
    assert demo.condition("Ready") == "True"
    demo.patch({"featureLevelMax": 0})
    demo.wait_settled()
    assert identities(demo) == before


def test_another_managers_edits__reported_and_not_fought_over(
    demo: Cluster, kubectl: Kubectl, audit: AuditLog
) -> None:
    budget = {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": "demo-queue", "namespace": NAMESPACE},
        "spec": {"maxUnavailable": 2},
    }

    def insist() -> None:
        kubectl.apply(budget, args=("--server-side", "--force-conflicts", "--field-manager=gitops"))

    def value() -> int | None:
        found: int | None = kubectl.get("-n", NAMESPACE, "pdb", "demo-queue")["spec"].get(
            "maxUnavailable"
        )
        return found

    insist()
    wait_until("the first edit is reverted as drift", lambda: value() == 1)
    insist()

    def reported() -> bool:
        return demo.condition("Degraded", "reason") == "FieldConflict"

    def insist_until_reported() -> bool:
        if reported():
            return True
        insist()
        time.sleep(3)
        return False

    wait_until("the conflict is reported", insist_until_reported)
    message = demo.condition("Degraded", "message")
    assert "demo-queue" in message
    assert "gitops" in message
    wait_until(
        "an Event reports it", lambda: "FieldConflict" in {e["reason"] for e in demo.events()}
    )
    calm = audit.settle()
    assert_holds("the other manager's value stays", lambda: value() == 2, CALM_S, every_s=3)
    assert_no_fight(calm, "demo-queue")
    total = [c for c in audit.since(USER) if c.name == "demo-queue" and c.verb == "patch"]
    log(f"conflict reported after {len(total)} patches, then left alone")
    # Once the other manager releases the field, the operator restores it and clears the condition.
    del budget["spec"]
    kubectl.apply(budget, args=("--server-side", "--field-manager=gitops"))
    wait_until("the operator's value is back", lambda: value() == 1)
    wait_until("Degraded is cleared", lambda: demo.condition("Degraded") == "False")
    demo.wait_settled()


@full
def test_key_added_repeatedly__reported_and_not_fought_over(
    demo: Cluster, kubectl: Kubectl, audit: AuditLog
) -> None:
    key = "repeated"  # no other test adds it: the operator remembers each key that it has removed

    def add() -> None:
        kubectl.patch(NAMESPACE, "configmap", "demo-peers", {"data": {key: "by hand"}})

    def added() -> bool:
        return key in kubectl.get("-n", NAMESPACE, "configmap", "demo-peers")["data"]

    def add_until_reported() -> bool:
        if demo.condition("Degraded", "reason") == "FieldConflict":
            return True
        add()
        time.sleep(3)
        return False

    add()
    try:
        wait_until("the added key is removed", lambda: not added())
        wait_until("the conflict is reported", add_until_reported)
        assert "demo-peers" in demo.condition("Degraded", "message")
        calm = audit.settle()
        assert_holds("the key stays", added, CALM_S, every_s=3)
        assert_no_fight(calm, "demo-peers")
    finally:
        kubectl.patch(NAMESPACE, "configmap", "demo-peers", {"data": {key: None}})
    wait_until("Degraded is cleared", lambda: demo.condition("Degraded") == "False")
    demo.wait_settled()
