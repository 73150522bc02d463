"""Names, labels and common metadata of the objects that belong to a cluster."""

from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec

Object = dict[str, Any]

API_VERSION: Final = "dss.io/v1alpha1"
KIND: Final = "DSSCluster"
MANAGER: Final = "dss-operator"
CLUSTER_LABEL: Final = "dss.io/cluster"
INSTANCE_LABEL: Final = "app.kubernetes.io/instance"
"""The standard instance label. Argo CD claims objects on which it names an Argo application."""
CLAIMED: Final = "dss.io/claimed"
"""The PVC annotation that records the requested size and StorageClass.

The API server fills in defaults, so the PVC's spec does not show what was requested.
"""
RETAINED: Final = "dss.io/retained"
"""The annotation with the cluster's name that replaces the owner reference of a retained Secret."""
TLS_MODE: Final = "dss.io/tls"
"""The pod annotation that tells whether the pod speaks TLS: `allow` or `require`, or absent."""
REDIS_SERVERS: Final = ("redis-1", "redis-2")
"""The IDs of a Redis pair's servers. Each names a pod and its Service."""
RedisStage = Literal["single", "preparing", "pairing", "paired", "shrinking", "reverting"]
"""The steps from one Redis to a pair and back, which `dss_operator.changes.redis` describes."""


class ClusterRef(msgspec.Struct, frozen=True, kw_only=True):
    """The identity and runtime state of the DSSCluster object being rendered.

    Attributes:
        operator_namespace: the namespace in which the operator runs. The NetworkPolicies admit
            the operator's pods from there.
        served: True if the cluster has ever been ready.
        test_mode: the `dss.io/test-mode` annotation, if the operator allows test modes.
        restarted_at: the `dss.io/restartedAt` annotation. Changing it restarts every pod.
        unavailable: the `maxUnavailable` of each role's PodDisruptionBudget; 1 by default.
        secret_rotation: the `dss.io/rotate-cluster-secret` annotation.
        tls_mode: the TLS mode of the pod templates, which moves towards the spec step by step.
        https: True if every node speaks TLS, so that its clients can use it.
        tls_only: True if every node requires TLS, so that none uses Redis's plaintext port.
        redis_predates_tls: True if an earlier operator created the Redis pod, without a mount for
            a certificate. Adding the mount restarts Redis, so it waits until TLS is turned on.
        restore_predates_token: True if an earlier operator created the restore init containers,
            without the S3 session token. Adding the variable would restart the nodes.
        prometheus_predates_token: True if an earlier operator created Prometheus, without the
            metrics token. Adding it restarts Prometheus, so it waits until the nodes are upgraded.
        redis_stage: how far the managed Redis has moved towards `spec.redis.replicas`.
        restore_in_use: True if a pod or pod template has the restore init container.
        omitted_defaults: the default resources that an earlier operator left out, each like
            ("queue", "limits", "memory").
    """

    name: str
    namespace: str
    uid: str
    operator_namespace: str = ""
    served: bool = False
    test_mode: str = ""
    restarted_at: str = ""
    unavailable: Mapping[str, int] = {}
    secret_rotation: str = ""
    tls_mode: str = "off"
    https: bool = False
    tls_only: bool = False
    redis_predates_tls: bool = False
    redis_stage: RedisStage = "single"
    restore_predates_token: bool = False
    restore_in_use: bool = False
    prometheus_predates_token: bool = False
    omitted_defaults: frozenset[tuple[str, str, str]] = frozenset()

    @property
    def redis_pods(self) -> int:
        return 2 if self.redis_stage in ("pairing", "paired") else 1

    @property
    def pair_settings(self) -> bool:
        """True if new Redis pods start as servers of a pair."""
        return self.redis_stage in ("pairing", "paired", "shrinking")

    @property
    def pair_url(self) -> bool:
        """True if new cache pods get the URL of the pair."""
        return self.pair_settings or self.redis_stage == "preparing"

    @property
    def pair_names(self) -> bool:
        """True if a running cache pod may have the URL of the pair, so that it must stay valid."""
        return self.redis_stage != "single"

    @property
    def tls(self) -> bool:
        """True if new pods get a certificate."""
        return self.tls_mode != "off"

    @property
    def cluster_id(self) -> str:
        """The CLUSTER_ID that the nodes are configured with: `<namespace>/<name>`.

        It omits the DSSCluster's UID, so that a recreated cluster can use the data on the old PVCs.
        """
        return f"{self.namespace}/{self.name}"


def resource_name(ref: ClusterRef, component: str) -> str:
    return f"{ref.name}-{component}"


def service_host(ref: ClusterRef, component: str) -> str:
    return f"{resource_name(ref, component)}.{ref.namespace}.svc"


def headless_name(ref: ClusterRef, role: str) -> str:
    return f"{ref.name}-{role}-nodes"


def peer_host(ref: ClusterRef, role: str, ordinal: int) -> str:
    """Return a node's stable DNS name. Peers resolve it on every connect, as pod IPs change."""
    return f"{ref.name}-{role}-{ordinal}.{headless_name(ref, role)}.{ref.namespace}.svc"


def tls_mode_of(pod: Object) -> str:
    """Return the TLS mode of a pod or pod template."""
    mode = (pod.get("metadata", {}).get("annotations") or {}).get(TLS_MODE)
    return str(mode) if mode in ("allow", "require") else "off"


def selector(ref: ClusterRef, component: str) -> dict[str, str]:
    """Return the labels that select one component's pods. These labels must never change."""
    return {
        "app.kubernetes.io/name": "dss",
        INSTANCE_LABEL: ref.name,
        "app.kubernetes.io/component": component,
    }


def stateful_set_selector(ref: ClusterRef, component: str) -> dict[str, str]:
    """Return a StatefulSet's pod selector.

    It omits `app.kubernetes.io/instance`, because Kubernetes copies the selector's labels to the
    PVCs. Argo CD would treat PVCs with that label as its own, and prune them.
    """
    found = selector(ref, component) | {CLUSTER_LABEL: ref.name}
    del found[INSTANCE_LABEL]
    return found


def pvc_labels(ref: ClusterRef, component: str) -> dict[str, str]:
    """Return the labels of a component's PVCs, which omit `app.kubernetes.io/instance`.

    Argo CD treats an object with that label and no owner reference, such as a retained PVC, as its
    own. It would then prune the PVC, because the PVC is not in its Git repository.
    """
    found = labels(ref, component)
    del found[INSTANCE_LABEL]
    return found


def labels(ref: ClusterRef, component: str) -> dict[str, str]:
    return selector(ref, component) | {
        "app.kubernetes.io/managed-by": MANAGER,
        CLUSTER_LABEL: ref.name,
    }


def owner_reference(ref: ClusterRef) -> Object:
    """Return an owner reference, so that deleting the cluster also deletes the object.

    `blockOwnerDeletion` is off. Nothing needs it, and under the
    OwnerReferencesPermissionEnforcement admission plugin it would require permission to update
    every DSSCluster's finalizers.
    """
    return {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "name": ref.name,
        "uid": ref.uid,
        "controller": True,
        "blockOwnerDeletion": False,
    }


def manifest(
    ref: ClusterRef, api_version: str, kind: str, name: str, component: str, **body: Any
) -> Object:
    """Return a cluster-owned object with standard metadata. `body` adds `spec`, `data` etc."""
    return {
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {
            "name": name,
            "namespace": ref.namespace,
            "labels": labels(ref, component),
            "ownerReferences": [owner_reference(ref)],
        },
        **body,
    }
