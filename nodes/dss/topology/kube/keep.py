"""What refuses to delete the definition of DSSCluster: with it every cluster would go.

`kubectl delete -k manifests` deletes all that `kubectl apply -k manifests` has made, the policy
among the manifests included: that one holds once. So the operator makes another one, which no
manifest names, and which outlives every uninstallation.

What must not live here: who writes it (render_manifests.py, dss_operator.crd_protection).
"""

from __future__ import annotations

from typing import Final

from dss.topology import backup_crd
from dss.topology.crd import GROUP, PLURAL
from dss.topology.kube.names import Object
from dss.topology.kube.policies import OPERATOR_LABELS

CRD: Final = f"{PLURAL}.{GROUP}"
BACKUP_CRD: Final = f"{backup_crd.PLURAL}.{GROUP}"
"""Kept, too: the clusters that stay go on being backed up."""
KEPT_ONCE: Final = f"keep-{CRD}.once"
"""Of the manifests."""
KEPT: Final = f"keep-{CRD}"
"""Of the operator."""
_API: Final = "admissionregistration.k8s.io/v1"
POLICY_KINDS: Final = (
    (_API, "ValidatingAdmissionPolicy", "validatingadmissionpolicies"),
    (_API, "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
)
"""(apiVersion, kind, plural)."""
LIFT: Final = (
    f"kubectl delete {','.join(plural for *_, plural in POLICY_KINDS)} "
    f"-l app.kubernetes.io/name={OPERATOR_LABELS['app.kubernetes.io/name']}"
)
"""The command that takes both away."""


def keep_objects(name: str) -> list[Object]:
    """The policy and its binding."""
    rule = {
        "apiGroups": ["apiextensions.k8s.io"], "apiVersions": ["*"], "operations": ["DELETE"],
        "resources": ["customresourcedefinitions"], "resourceNames": [CRD, BACKUP_CRD],
    }  # fmt: skip
    message = (
        "kept: with this definition every DSSCluster or DSSBackup of every namespace would be "
        f"deleted, and all its pods. To delete them all the same, first: {LIFT}"
    )
    policy = {
        "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "false", "reason": "Forbidden", "message": message}],
    }
    binding = {"policyName": name, "validationActions": ["Deny"]}
    metadata = {"name": name, "labels": OPERATOR_LABELS | {"app.kubernetes.io/part-of": "dss"}}
    return [
        {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}
        for (version, kind, _), spec in zip(POLICY_KINDS, (policy, binding), strict=True)
    ]
