"""The operator's RBAC permissions, each with the reason that it is needed.

Tests check this table against the operator's API calls: every granted verb is used, and no other
verb is needed.
"""

from typing import Final

import msgspec

from dss.deploy.kube.crd_protection import OPERATOR_POLICY, POLICY_KINDS
from dss.deploy.kube.names import Object


class Grant(msgspec.Struct, frozen=True):
    """Permission to use some verbs on one resource.

    `scope` is `watched` (the watched namespaces), `own` (the operator's namespace) or `everywhere`
    (cluster-scoped resources, granted only to an operator that watches all namespaces).
    """

    group: str
    resource: str
    verbs: tuple[str, ...]
    reason: str
    scope: str = "watched"
    optional: bool = False
    """True if only a feature that is off by default uses the permission."""
    names: tuple[str, ...] = ()
    """If not empty, the permission is limited to the objects with these names."""


_PERMANENT_VERBS: Final = ("list", "create", "patch")
"""The RBAC verbs for the Kubernetes kinds that every cluster has.

`delete` is not needed, because only the garbage collector deletes those objects.
"""
_DELETABLE_VERBS: Final = (*_PERMANENT_VERBS, "delete")
"""The RBAC verbs for kinds of object that the operator deletes once the spec drops them."""

GRANTS: Final = (
    Grant("dss.io", "dssclusters", ("get", "list", "watch"), "read the desired state"),
    Grant("dss.io", "dssclusters/status", ("patch",), "report a cluster's status"),
    Grant("dss.io", "dssbackups", ("list", "patch"), "read backups; annotate their last result"),
    Grant("dss.io", "dssbackups/status", ("patch",), "report backup results"),
    Grant("dss.io", "dssqueues", ("list", "patch", "watch"), "read queues; handle deletions"),
    Grant("dss.io", "dssqueues/status", ("patch",), "report a queue's status"),
    Grant("dss.io", "dssusers", ("list",), "read users"),
    Grant("dss.io", "dssusers/status", ("patch",), "report a user's status"),
    Grant("apps", "deployments", ("patch",), "restart the users of a DSSUser's changed Secret"),
    Grant("apps", "daemonsets", ("patch",), "restart the users of a DSSUser's changed Secret"),
    Grant("batch", "jobs", _DELETABLE_VERBS, "run backups; adopt orphans; delete stuck ones"),
    Grant(
        "batch", "cronjobs", ("get", "create", "patch", "delete"),
        "run scheduled backups; adopt orphans, for which some API servers require `delete`",
    ),
    Grant("", "serviceaccounts", _PERMANENT_VERBS, "the pods' identity"),
    Grant("", "configmaps", _DELETABLE_VERBS, "peer lists, CA bundles, monitoring files"),
    Grant("", "services", _DELETABLE_VERBS, "pod DNS names and client endpoints"),
    Grant("policy", "poddisruptionbudgets", _DELETABLE_VERBS, "limit evictions per role"),
    Grant("networking.k8s.io", "networkpolicies", _DELETABLE_VERBS, "restrict network access"),
    Grant("networking.k8s.io", "ingresses", _DELETABLE_VERBS, "expose the client API"),
    Grant("apps", "statefulsets", (*_DELETABLE_VERBS, "watch"), "run all components"),
    Grant("apps", "controllerrevisions", ("get",), "read a pod's original template"),
    Grant("", "secrets", ("get", "create", "patch", "delete"), "credentials, read by name"),
    Grant(
        "", "pods", ("get", "list", "create", "patch", "delete"),
        "check health; update labels; restart unready pods; try new images and machines; "
        "stop the sidecars of failed backups",
    ),
    Grant("", "pods/eviction", ("create",), "restarts within the disruption budgets"),
    Grant("", "pods/binding", ("create",), "place a moved member that has a network volume"),
    Grant(
        "", "persistentvolumeclaims", ("list", "patch", "delete"),
        "explain Pending pods; expand volumes; record the node image and the TLS setting; "
        "remove Argo CD's label; "
        "delete PVCs on lost machines, unbound PVCs with an outdated spec, and the PVC of a moved "
        "member or a removed Redis standby; tie a moved member's new PVC to its machine",
    ),
    Grant("", "events", ("create", "list"), "report changes; diagnose pods that fail to start"),
    Grant(
        "monitoring.coreos.com", "servicemonitors", _DELETABLE_VERBS,
        "spec.monitoring.serviceMonitor", optional=True,
    ),
    Grant("coordination.k8s.io", "leases", ("get",), "detect another active operator"),
    Grant(
        "coordination.k8s.io", "leases", ("get", "create", "update"),
        "leader election", scope="own",
    ),
    Grant(
        "", "persistentvolumes", ("get", "list"),
        "find a volume's machine, and the volume that is prepared for a move; check that the "
        "backups' volume is retained",
        scope="everywhere",
    ),
    Grant("", "nodes", ("list",), "find lost and free machines", scope="everywhere"),
    *(
        Grant(
            version.partition("/")[0], plural, ("create", "patch"),
            "protect the CRDs from accidental deletion",
            scope="everywhere", names=(OPERATOR_POLICY,),
        )
        for version, _, plural in POLICY_KINDS
    ),
)  # fmt: skip


def rules(scope: str) -> list[Object]:
    """Return the Role or ClusterRole rules for one scope: `watched`, `own` or `everywhere`.

    These stand for the watched namespaces, the operator's namespace, and cluster-scoped resources.
    """
    return [
        {"apiGroups": [grant.group], "resources": [grant.resource], "verbs": list(grant.verbs)}
        | ({"resourceNames": list(grant.names)} if grant.names else {})
        for grant in GRANTS
        if grant.scope == scope
    ]
