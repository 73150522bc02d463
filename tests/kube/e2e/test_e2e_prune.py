"""The operator prunes the objects of disabled features, and stray objects that a cluster owns.

The pods of this cluster cannot be scheduled, so it uses no resources.
"""

from collections.abc import Iterator

import pytest
from e2e_dss import LABEL, UNSCHEDULABLE, Cluster, small_spec
from e2e_kubectl import Kubectl, Object, log
from e2e_operator import Operator

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-paper"
MONITORING = {"prometheus": {"enabled": True}, "grafana": {"enabled": True}}
EMPTY_PEERS = {"policyTypes": ["Ingress"], "podSelector": {"matchLabels": {"stray": "true"}}}
SELECTOR = {"matchLabels": {"stray": "true"}}
STRAYS: dict[str, Object] = {  # one of each kind that a spec change can make obsolete
    "v1/ConfigMap": {"data": {"a": "b"}},
    "v1/Service": {"spec": {"ports": [{"port": 1}], "clusterIP": "None"}},
    "networking.k8s.io/v1/NetworkPolicy": {"spec": EMPTY_PEERS},
    "networking.k8s.io/v1/Ingress": {
        "spec": {
            "ingressClassName": "none",
            "defaultBackend": {"service": {"name": "stray", "port": {"number": 1}}},
        }
    },
    "apps/v1/StatefulSet": {
        "spec": {
            "replicas": 0,
            "serviceName": "stray",
            "selector": SELECTOR,
            "template": {
                "metadata": {"labels": {"stray": "true"}},
                "spec": {"containers": [{"name": "a", "image": "a"}]},
            },
        }
    },
}
SERVICE_MONITORS = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "servicemonitors.monitoring.coreos.com", "annotations": {
        "api-approved.kubernetes.io": "unapproved, a stand-in of the tests of DSS"}},
    "spec": {
        "group": "monitoring.coreos.com",
        "scope": "Namespaced",
        "names": {"plural": "servicemonitors", "kind": "ServiceMonitor"},
        "versions": [{
            "name": "v1", "served": True, "storage": True,
            "schema": {"openAPIV3Schema": {
                "type": "object", "x-kubernetes-preserve-unknown-fields": True}},
        }],
    },
}  # fmt: skip


@pytest.fixture(scope="module")
def pending_cluster(kubectl: Kubectl, operator: Operator) -> Iterator[Cluster]:
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    cluster = Cluster(kubectl, "paper", NAMESPACE)
    cluster.apply(small_spec(monitoring=MONITORING, **UNSCHEDULABLE))
    wait_until(
        "the objects are created",
        lambda: kubectl.find("-n", NAMESPACE, "statefulset", "paper-grafana"),
    )
    yield cluster
    kubectl.delete_namespace(NAMESPACE, wait_s=0)


def names(cluster: Cluster, kinds: str) -> set[str]:
    return {name for _, name in cluster.owned(kinds)}


def test_monitoring_switched_off__its_objects_and_secret_are_pruned(
    pending_cluster: Cluster,
) -> None:
    kinds = "statefulset,service,configmap,secret,networkpolicy"

    def monitoring() -> list[tuple[str, str]]:
        return [key for key in pending_cluster.owned(kinds)
                if "grafana" in key[1] or "prometheus" in key[1]]  # fmt: skip

    assert ("Secret", "paper-grafana") in monitoring()
    assert len(monitoring()) >= 7
    pending_cluster.patch({"monitoring": {name: {"enabled": False} for name in MONITORING}})
    wait_until("nothing of it is left", lambda: not monitoring())


def test_strays_with_the_clusters_label_and_owner__are_pruned_and_others_stay(
    pending_cluster: Cluster, kubectl: Kubectl
) -> None:
    owner = {"apiVersion": "dss.io/v1alpha1", "kind": "DSSCluster", "name": "paper",
             "uid": pending_cluster.resource()["metadata"]["uid"], "controller": True}  # fmt: skip

    def stray(name: str, key: str, owners: list[Object]) -> Object:
        version, kind = key.rsplit("/", 1)
        metadata = {"name": name, "namespace": NAMESPACE, "labels": {LABEL: "paper"}}
        obj = {"apiVersion": version, "kind": kind, "metadata": metadata}
        return obj | {"metadata": metadata | {"ownerReferences": owners}} | STRAYS[key]

    kubectl.apply(*(stray("stray", key, [owner]) for key in STRAYS),
                  *(stray("foreign", key, []) for key in STRAYS))  # fmt: skip
    kinds = ",".join(key.rsplit("/", 1)[1] for key in STRAYS)
    wait_until("the strays are pruned", lambda: "stray" not in names(pending_cluster, kinds))
    foreign = [kind for kind, name in pending_cluster.owned(kinds) if name == "foreign"]
    assert len(foreign) == len(STRAYS), "objects without the owner must not be pruned"
    log(f"strays of {len(STRAYS)} kinds pruned, the same without an owner left alone")


def test_service_monitor__created_once_its_crd_exists_and_pruned_when_disabled(
    pending_cluster: Cluster, kubectl: Kubectl, operator: Operator
) -> None:
    name = SERVICE_MONITORS["metadata"]["name"]  # type: ignore[index]
    pending_cluster.patch({"monitoring": {"serviceMonitor": True}})
    installs_crd = kubectl.find("crd", name) is None
    if installs_crd:
        wait_until(
            "the missing CRD is reported",
            lambda: (
                pending_cluster.condition("MonitoringReady", "reason") == "ServiceMonitorMissing"
            ),
        )
        kubectl.apply(SERVICE_MONITORS)
        kubectl("wait", "--for=condition=Established", f"crd/{name}", "--timeout=30s")
        # Restart the operator, which otherwise checks for missing CRDs only every few minutes.
        operator.scale(0)
        operator.scale(1)
    try:
        wait_until("the objects are created", lambda: names(pending_cluster, "servicemonitors"))
        pending_cluster.patch({"monitoring": {"serviceMonitor": False}})
        wait_until("it is pruned", lambda: not names(pending_cluster, "servicemonitors"))
    finally:
        if installs_crd:
            kubectl("delete", "crd", name)
