"""What the operator may do, one row for each verb that it uses, with the reason.

`tests/kube` takes the rows from here: each verb given is used, each verb left out not needed.
What must not live here: who may edit a DSSCluster (a cluster's own business).
"""

from __future__ import annotations

from typing import Final

import msgspec

from dss.topology.kube.keep import KEPT, POLICY_KINDS
from dss.topology.kube.names import Object


class Grant(msgspec.Struct, frozen=True):
    """Verbs on one resource. `scope`: `watched` namespaces, the operator's `own`, or `everywhere`:
    what belongs to no namespace, for an operator that watches all."""

    group: str
    resource: str
    verbs: tuple[str, ...]
    why: str
    scope: str = "watched"
    optional: bool = False
    """Only used where a cluster asks for it (a feature that is off by default)."""
    names: tuple[str, ...] = ()
    """Of these objects alone."""


_KEPT: Final = ("list", "create", "patch")
"""Of kinds that a cluster always wants: the garbage collector removes them with it."""
_OWNED: Final = (*_KEPT, "delete")
"""Of kinds that a change of the spec may make superfluous."""

GRANTS: Final = (
    Grant("dss.io", "dssclusters", ("get", "list", "watch"), "what is wanted"),
    Grant("dss.io", "dssclusters/status", ("patch",), "what it says about a cluster"),
    Grant("dss.io", "dssbackups", ("list",), "which backups are wanted"),
    Grant("dss.io", "dssbackups/status", ("patch",), "what became of them"),
    Grant("batch", "jobs", ("list", "create", "delete"), "a backup; one that waits in vain"),
    Grant("batch", "cronjobs", ("get", "create", "patch"), "backups by a schedule"),
    Grant("", "serviceaccounts", _KEPT, "the pods' identity"),
    Grant("", "configmaps", _OWNED, "peer lists, Prometheus' and Grafana's files"),
    Grant("", "services", _OWNED, "names of pods, addresses for clients"),
    Grant("policy", "poddisruptionbudgets", _KEPT, "one node of a role at a time"),
    Grant("networking.k8s.io", "networkpolicies", _OWNED, "who may reach whom"),
    Grant("networking.k8s.io", "ingresses", _OWNED, "the client routes"),
    Grant("apps", "statefulsets", (*_OWNED, "watch"), "the nodes, Redis, Prometheus, Grafana"),
    Grant("apps", "controllerrevisions", ("get",), "what a pod was made from"),
    Grant("", "secrets", ("get", "create", "patch", "delete"), "by fixed names, never listed"),
    Grant(
        "", "pods", ("get", "list", "create", "patch", "delete"),
        "health; changed labels; restarts of those that do not serve; trials of a new image",
    ),
    Grant("", "pods/eviction", ("create",), "restarts within the disruption budgets"),
    Grant(
        "", "persistentvolumeclaims", ("list", "patch", "delete"),
        "what pods wait for; larger volumes; a label of Argo CD's; those of lost machines, and "
        "those that never had a volume and ask for what is wanted no longer",
    ),
    Grant("", "events", ("create", "list"), "transitions; why a pod cannot be made or started"),
    Grant(
        "monitoring.coreos.com", "servicemonitors", _OWNED,
        "spec.monitoring.serviceMonitor", optional=True,
    ),
    Grant("coordination.k8s.io", "leases", ("get",), "whether another operator is at work"),
    Grant(
        "coordination.k8s.io", "leases", ("get", "create", "update"),
        "one operator at a time", scope="own",
    ),
    Grant("", "persistentvolumes", ("get",), "which machine holds a volume", scope="everywhere"),
    Grant("", "nodes", ("list",), "whether that machine is gone", scope="everywhere"),
    *(
        Grant(
            version.partition("/")[0], plural, ("create", "patch"),
            "the definition of DSSCluster is not deleted by mistake",
            scope="everywhere", names=(KEPT,),
        )
        for version, _, plural in POLICY_KINDS
    ),
)  # fmt: skip


def rules(scope: str) -> list[Object]:
    """The rules of the Role (or ClusterRole) for one scope."""
    return [
        {"apiGroups": [grant.group], "resources": [grant.resource], "verbs": list(grant.verbs)}
        | ({"resourceNames": list(grant.names)} if grant.names else {})
        for grant in GRANTS
        if grant.scope == scope
    ]
