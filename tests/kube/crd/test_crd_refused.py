"""The API server rejects invalid resources with a message that states what it expected."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from crd_cases import IMMUTABLE, INVALID, NAMES
from crd_kubectl import cluster, kubectl, kubectl_ok

pytestmark = pytest.mark.kube


def _id(case: Any) -> str | None:
    return json.dumps(case)[:60] if isinstance(case, dict) else ""


@pytest.mark.parametrize(("spec", "message"), INVALID, ids=_id)
def test_invalid_resource__error_states_what_was_expected(
    namespace: str, spec: dict[str, Any], message: str
) -> None:
    document = cluster(namespace, spec)
    result = kubectl("create", "--dry-run=server", "-f", "-", document=document)
    assert result.returncode != 0, "accepted"
    assert message in result.stderr


@pytest.mark.parametrize("name", NAMES)
def test_name_is_not_a_valid_service_name__refused(namespace: str, name: str) -> None:
    document = cluster(namespace, {}, name)
    result = kubectl("create", "--dry-run=server", "-f", "-", document=document)
    assert result.returncode != 0, "accepted"
    assert "metadata.name: " in result.stderr


@pytest.fixture(scope="module")
def ready_cluster(namespace: str) -> Iterator[str]:
    """Create a Ready DSSCluster and yield its name. Immutability rules apply only to updates."""
    document = cluster(namespace, {"monitoring": {"grafana": {"enabled": False}}}, "made")
    kubectl_ok("create", "-f", "-", document=document)
    ready = {
        "type": "Ready", "status": "True", "reason": "Serving", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }  # fmt: skip
    status = json.dumps({"status": {"conditions": [ready]}})
    kubectl_ok(
        "-n",
        namespace,
        "patch",
        "dss",
        "made",
        "--subresource=status",
        "--type=merge",
        "-p",
        status,
    )
    yield "made"
    kubectl("-n", namespace, "delete", "dss", "made", "--wait=false")


def _dry_patch(namespace: str, name: str, spec: dict[str, Any]) -> list[str]:
    patch = json.dumps({"spec": spec})
    return ["-n", namespace, "patch", "dss", name, "--type=merge", "--dry-run=server", "-p", patch]


@pytest.mark.parametrize(("spec", "message"), IMMUTABLE, ids=_id)
def test_immutable_field_changed__refused_with_advice_to_revert(
    namespace: str, ready_cluster: str, spec: dict[str, Any], message: str
) -> None:
    result = kubectl(*_dry_patch(namespace, ready_cluster, spec))
    assert result.returncode != 0, "accepted"
    assert message in result.stderr
    assert "put the old value back" in result.stderr


def test_cluster_never_ready__storage_class_and_size_can_be_corrected(namespace: str) -> None:
    document = cluster(namespace, {"pod": {"storageClassName": "missing"}}, "forming")
    kubectl_ok("create", "-f", "-", document=document)
    good = {"pod": {"storageClassName": "standard"}, "queue": {"storage": {"size": "1Gi"}}}
    patch = json.dumps({"spec": good})
    kubectl_ok("-n", namespace, "patch", "dss", "forming", "--type=merge", "-p", patch)


def test_redis_limit_was_too_low_already__only_lowering_it_is_refused(namespace: str) -> None:
    for policy in ("noeviction", "allkeys-lru"):
        redis = {"resources": {"limits": {"memory": "128Mi"}}, "maxmemoryPolicy": policy}
        kubectl_ok("apply", "-f", "-", document=cluster(namespace, {"redis": redis}, "small"))
    lower = cluster(namespace, {"redis": {"resources": {"limits": {"memory": "64Mi"}}}}, "small")
    assert "twice maxmemoryMiB" in kubectl("apply", "-f", "-", document=lower).stderr


def test_restore_is_unfinished__its_source_cannot_be_removed(namespace: str) -> None:
    spec = {"restoreFrom": {"claimName": "b", "path": "a"}}
    kubectl_ok("apply", "-f", "-", document=cluster(namespace, spec, "restoring"))
    result = kubectl("apply", "-f", "-", document=cluster(namespace, {}, "restoring"))
    assert "only a ready one can drop" in result.stderr


@pytest.mark.parametrize(
    "before",
    [{"enabled": False}, {"plaintext": True}, {"tls": {"secretName": "public"}}],
    ids=["disabled", "plaintext", "certificate"],
)
def test_ingress_changed_to_implicit_plaintext__refused(namespace: str, before: Any) -> None:
    ingress = {"enabled": True, "host": "dss.local"}
    kubectl_ok("apply", "-f", "-", document=cluster(namespace, {"ingress": ingress | before}, "in"))
    result = kubectl("apply", "-f", "-", document=cluster(namespace, {"ingress": ingress}, "in"))
    assert "set spec.ingress.plaintext: true" in result.stderr


MUTABLE = [
    {"redis": {"maxmemoryMiB": 4096, "resources": {"limits": {"memory": 2**29}}}},
    {"image": "dss-node:9.9.9"},
    {"lock": {"replicas": 5, "heartbeatMs": 150}},
    {"queue": {"replicas": 5, "storage": {"size": "10Gi"}}},
    {"cache": {"capacityMiB": 512, "leaseMs": 2_000}},
    {"ingress": {"enabled": True, "host": "dss.local", "plaintext": True}},
    {"monitoring": {"prometheus": {"enabled": False}}},
    {"auth": {"enabled": False}},
    {"reclaim": "Delete", "paused": False},
]


@pytest.mark.parametrize("spec", MUTABLE, ids=_id)
def test_mutable_field_changed__accepted(
    namespace: str, ready_cluster: str, spec: dict[str, Any]
) -> None:
    kubectl_ok(*_dry_patch(namespace, ready_cluster, spec))
