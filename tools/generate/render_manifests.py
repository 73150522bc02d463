"""Render manifests/: the operator's installation manifests and the sample resources."""

import json
from typing import Any, Final

import yaml

from dss import __version__
from dss.deploy import backup_crd
from dss.deploy.crd import API_VERSION, GROUP, KIND, default_spec
from dss.deploy.kube import pods, rbac
from dss.deploy.kube.crd_protection import MANIFEST_POLICY, PLURALS, protection_objects
from dss.deploy.kube.monitoring import OPERATOR_METRICS, OPERATOR_METRICS_PORT
from dss.deploy.kube.policies import OPERATOR_LABELS
from dss.deploy.model import KUBE_DEFAULTS
from dss.deploy.monitoring.render_prometheus import HEADER
from tools.generate.crd.backup import render_backup_crd
from tools.generate.crd.cluster import render_crd
from tools.generate.crd.resources import render_queue_crd, render_user_crd

NAMESPACE: Final = "dss-system"
NAME: Final = "dss-operator"
OPERATOR_IMAGE: Final = f"dss-operator:{__version__}"
HEALTH_PORT: Final = 8_081
_ROLES: Final = "rbac.authorization.k8s.io/v1"

Object = dict[str, Any]


def manifest_files() -> dict[str, str]:
    """Return the text of every manifest file, keyed by its path in the repository."""
    base = [
        "crd.yaml",
        "backup-crd.yaml",
        "queue-crd.yaml",
        "user-crd.yaml",
        "namespace.yaml",
        "rbac.yaml",
        "aggregated-roles.yaml",
        "operator.yaml",
        "keep.yaml",
    ]
    return {
        "manifests/crd.yaml": _file("", render_crd()),
        "manifests/backup-crd.yaml": _file("", render_backup_crd()),
        "manifests/queue-crd.yaml": _file("", render_queue_crd()),
        "manifests/user-crd.yaml": _file("", render_user_crd()),
        "manifests/aggregated-roles.yaml": _file(_AGGREGATED_NOTE, *_aggregated_roles()),
        "manifests/namespace.yaml": _file("", _namespace()),
        "manifests/rbac.yaml": _file(_RBAC_NOTE, *_rbac()),
        "manifests/operator.yaml": _file(_OPERATOR_NOTE, _deployment(_EVERYWHERE), _service()),
        "manifests/keep.yaml": _file(_KEEP_NOTE, *protection_objects(MANIFEST_POLICY)),
        "manifests/kustomization.yaml": _file(
            _INSTALL_NOTE, _kustomization(resources=base, images=_images())
        ),
        "manifests/namespaced/operator.yaml": _file(_RBAC_NOTE, *_namespaced()),
        "manifests/namespaced/kustomization.yaml": _file(
            _NAMESPACED_NOTE,
            _kustomization(namespace=NAMESPACE, resources=["operator.yaml"], images=_images()),
        ),
        "manifests/samples/minimal.yaml": _file(_MINIMAL_NOTE, _sample("demo", {})),
        "manifests/samples/smallest.yaml": _file(_SMALLEST_NOTE, _sample("demo", _SMALLEST_SPEC)),
        "manifests/samples/backlog.yaml": _file(_BACKLOG_NOTE, _sample("demo", _backlog_spec())),
        "manifests/samples/full.yaml": _file(_FULL_NOTE, _sample("demo", _full_spec())),
        "manifests/samples/backup.yaml": _file(_BACKUP_NOTE, *_backup_sample()),
    }


_INSTALL_NOTE: Final = """\
# kubectl apply -k manifests            one operator for all namespaces, in dss-system
# kubectl apply -k manifests/namespaced  one for the clusters of a single namespace
"""
_NAMESPACED_NOTE: Final = """\
# The operator watches only its own namespace and has no permissions outside it. Set `namespace`
# below to an existing namespace. The CRDs are cluster-scoped, so an administrator must apply them
# first: kubectl apply -f manifests/crd.yaml (and each *-crd.yaml whose resource you need).
"""
_KEEP_NOTE: Final = """\
# This policy blocks deletion of the CRDs and of the namespace, so `kubectl delete -k manifests`
# keeps all volumes. That command also deletes this policy, so the operator creates a second one.
"""
_RBAC_NOTE: Final = """\
# The operator's minimal permissions. nodes/dss/deploy/kube/rbac.py gives the reason for each.
"""
_AGGREGATED_NOTE: Final = """\
# These roles extend Kubernetes's view, edit and admin roles to the resources of DSS. They give no
# new access to a cluster: edit can already read the tokens of a cluster in its own namespace.
"""
_OPERATOR_NOTE: Final = """\
# An empty WATCH_NAMESPACE means all namespaces. For a single namespace, use manifests/namespaced.
"""
_MINIMAL_NOTE: Final = """\
# The defaults: 3 lock, 3 queue, 2 cache nodes, a Redis pair, Prometheus and Grafana, with TLS.
# For a cluster of four pods, see smallest.yaml.
#   kubectl apply -f manifests/samples/minimal.yaml
#   kubectl wait --for=condition=Ready dss/demo --timeout=5m
"""
_SMALLEST_NOTE: Final = """\
# Four pods, for development: one node of each role, and one Redis. Nothing is replicated, so a
# restart interrupts service, and a lost volume loses its data. replicationFactor cannot change.
"""
_SMALLEST_SPEC: Final = {
    "lock": {"replicas": 1},
    "queue": {"replicas": 1, "replicationFactor": 1, "partitions": 4},
    "cache": {"replicas": 1},
    "redis": {"replicas": 1},
    "monitoring": {"prometheus": {"enabled": False}, "grafana": {"enabled": False}},
}
_BACKLOG_NOTE: Final = """\
# Queue nodes whose memory and volumes fit a backlog of several gigabytes. For other sizes, see
# docs/operations/production.md.
"""
_BACKUP_NOTE: Final = """\
# Back up the cluster `demo` to a PVC every night. The PVC must fit `keep` + 1 copies of the
# backlog. See docs/operations/backup.md.
#
# Most StorageClasses delete a volume with its namespace. So that the backups outlive it, give the
# PVC a class with `reclaimPolicy: Retain`, or make a first backup and retain its volume:
#
#   kubectl dss backup
#   volume=$(kubectl get pvc backups -o jsonpath='{.spec.volumeName}')
#   kubectl patch pv "$volume" -p '{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'
#
# The DSSBackup's condition VolumeRetained then becomes True.
"""
_FULL_NOTE: Final = """\
# Every field at its default, except for the ingress. See docs/reference/dsscluster.md.
"""


def _file(note: str, *documents: Object) -> str:
    # Round-trip through JSON, because PyYAML emits aliases for objects that occur twice.
    plain = [json.loads(json.dumps(document)) for document in documents]
    text: str = yaml.safe_dump_all(plain, sort_keys=False, width=98, allow_unicode=True)
    return HEADER + note + text


def _labels() -> dict[str, str]:
    return OPERATOR_LABELS | {"app.kubernetes.io/part-of": "dss"}


def _base_object(api_version: str, kind: str, name: str, **body: Any) -> Object:
    metadata: Object = {"name": name, "namespace": NAMESPACE, "labels": _labels()}
    if kind in ("Namespace", "ClusterRole", "ClusterRoleBinding"):
        del metadata["namespace"]
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **body}


def _namespace() -> Object:
    found = _base_object("v1", "Namespace", NAMESPACE)
    for mode in ("enforce", "warn", "audit"):
        found["metadata"]["labels"][f"pod-security.kubernetes.io/{mode}"] = "restricted"
    return found


def _rbac() -> list[Object]:
    account = _base_object("v1", "ServiceAccount", NAME, automountServiceAccountToken=False)
    return [account, *_roles("ClusterRole", ("watched", "everywhere")), *_roles("Role", ("own",))]


def _aggregated_roles() -> list[Object]:
    """Return the roles for people. None can write a status, which the operator trusts."""
    read, write = ["get", "list", "watch"], ["create", "update", "patch", "delete"]
    roles = []
    for name, verbs in (("view", read), ("edit", [*read, *write, "deletecollection"])):
        rule = {"apiGroups": [GROUP], "resources": [*PLURALS, "dssclusters/scale"], "verbs": verbs}
        role = _base_object(_ROLES, "ClusterRole", f"dss-{name}", rules=[rule])
        role["metadata"]["labels"][f"rbac.authorization.k8s.io/aggregate-to-{name}"] = "true"
        roles.append(role)
    return roles


def _roles(kind: str, scopes: tuple[str, ...]) -> list[Object]:
    """Return a Role or ClusterRole for the operator, and its binding.

    `scopes` selects the permissions: those for the `watched` namespaces, for the operator's `own`
    namespace, or for cluster-scoped resources (`everywhere`).
    """
    role = _base_object(
        _ROLES, kind, NAME, rules=[r for scope in scopes for r in rbac.rules(scope)]
    )
    binding = _base_object(
        _ROLES, f"{kind}Binding", NAME,
        roleRef={"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": NAME},
        subjects=[{"kind": "ServiceAccount", "name": NAME, "namespace": NAMESPACE}],
    )  # fmt: skip
    return [role, binding]


_EVERYWHERE: Final = {"value": ""}


EVICTION_DELAY_S: Final = 30
"""How long the operator's pod stays on an unreachable machine before it is evicted.

The Kubernetes default of 300 s would delay the recovery of the clusters. If the old pod is still
running, the Lease prevents it from writing.
"""


def _deployment(watch: Object) -> Object:
    def own(path: str) -> Object:
        return {"fieldRef": {"fieldPath": path}}

    health = pods.http_probe("/healthz", "health", period=10, failures=3)
    container: Object = {
        "name": "operator",
        "image": OPERATOR_IMAGE,
        "imagePullPolicy": "IfNotPresent",
        "env": [
            {"name": "WATCH_NAMESPACE", **watch},
            {"name": "POD_NAMESPACE", "valueFrom": own("metadata.namespace")},
            # kopf needs an identity, and the container's user has no entry in /etc/passwd.
            {"name": "POD_ID", "valueFrom": own("metadata.name")},
            {"name": "POD_IP", "valueFrom": own("status.podIP")},
            {"name": "NODE_IMAGE", "value": KUBE_DEFAULTS.image},
            {"name": "LOG_FORMAT", "value": "json"},
        ],
        "ports": [
            {"name": "metrics", "containerPort": OPERATOR_METRICS_PORT, "protocol": "TCP"},
            {"name": "health", "containerPort": HEALTH_PORT, "protocol": "TCP"},
        ],
        "resources": {
            "requests": {"cpu": "50m", "memory": "128Mi"},
            "limits": {"memory": "512Mi"},
        },
        "startupProbe": pods.http_probe("/healthz", "health", period=2, failures=60),
        "livenessProbe": health,
        "readinessProbe": health,
        "securityContext": pods.container_security(),
        "volumeMounts": [pods.mount("tmp", "/tmp", read_only=False)],  # noqa: S108
    }
    pod: Object = {
        "serviceAccountName": NAME,
        "automountServiceAccountToken": True,
        "enableServiceLinks": False,
        "securityContext": pods.security_context(None),  # the image has a numeric user
        "terminationGracePeriodSeconds": 30,
        "tolerations": [
            {
                "key": f"node.kubernetes.io/{taint}",
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": EVICTION_DELAY_S,
            }
            for taint in ("not-ready", "unreachable")
        ],
        "containers": [container],
        "volumes": [{"name": "tmp", "emptyDir": {"sizeLimit": "64Mi"}}],
    }
    spec = {
        "replicas": 1,
        # With a rolling update, the new pod would only wait for the old pod's Lease.
        "strategy": {"type": "Recreate"},
        "selector": {"matchLabels": dict(OPERATOR_LABELS)},
        "template": {"metadata": {"labels": _labels()}, "spec": pod},
    }
    return _base_object("apps/v1", "Deployment", NAME, spec=spec)


def _service() -> Object:
    spec = {
        "selector": dict(OPERATOR_LABELS),
        "ports": [{"name": "metrics", "port": OPERATOR_METRICS_PORT, "targetPort": "metrics"}],
    }
    return _base_object("v1", "Service", OPERATOR_METRICS, spec=spec)


def _images() -> list[Object]:
    """Return the kustomization's `images` list, where users set `newName` for their registry."""
    name, _, tag = OPERATOR_IMAGE.partition(":")
    return [{"name": name, "newTag": tag}]


def _kustomization(**fields: Any) -> Object:
    return {"apiVersion": "kustomize.config.k8s.io/v1beta1", "kind": "Kustomization", **fields}


def _namespaced() -> list[Object]:
    """Return the objects of an operator that has permissions only in its own namespace."""
    account = _base_object("v1", "ServiceAccount", NAME, automountServiceAccountToken=False)
    roles = _roles("Role", ("watched", "own"))
    watch = {"valueFrom": {"fieldRef": {"fieldPath": "metadata.namespace"}}}
    return [account, *roles, _deployment(watch), _service()]


def _sample(name: str, spec: Object) -> Object:
    return {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {"name": name},
        "spec": spec,
    }


def _backlog_spec() -> Object:
    """Return a spec whose volume fits as many messages of 1 KB as its memory can index.

    These values are not the defaults. A larger default size would expand the volumes of a cluster
    that is replaced or recreated from its manifest, which not every StorageClass allows.
    """
    memory = "512Mi"
    resources = {"requests": {"cpu": "500m", "memory": memory}, "limits": {"memory": memory}}
    return {"queue": {"storage": {"size": "10Gi"}, "resources": resources}}


def _full_spec() -> Object:
    spec = default_spec()
    spec["ingress"] |= {"enabled": True, "host": "dss.local", "className": "contour"}
    spec["ingress"]["tls"] = {"secretName": "dss-local"}
    return spec


def _backup_sample() -> list[Object]:
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "backups"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "20Gi"}}},
    }
    spec = {"cluster": "demo", "schedule": "0 3 * * *", "keep": 7, "to": {"claimName": "backups"}}
    return [claim, _sample("nightly", spec) | {"kind": backup_crd.KIND}]
