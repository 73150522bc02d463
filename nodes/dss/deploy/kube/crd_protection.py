"""Admission policies that keep an uninstallation from deleting any cluster or volume.

They block deletion of the CRDs, which would delete every cluster, and of the namespace in the
manifests, which would delete every PVC in it.

The manifests include one such policy, but it blocks only the first `kubectl delete -k manifests`,
because that command also deletes the policy. The operator therefore creates a second policy, which
is in no manifest and survives uninstallation.
"""

from typing import Final

from dss.deploy import backup_crd
from dss.deploy.crd import GROUP, PLURAL
from dss.deploy.kube.names import Object
from dss.deploy.kube.policies import OPERATOR_LABELS

CRD: Final = f"{PLURAL}.{GROUP}"
PLURALS: Final = (PLURAL, backup_crd.PLURAL, "dssqueues", "dssusers")
"""All of DSS's CRDs. Backups, queues and the users' Secrets must outlive the operator too."""
MANIFEST_POLICY: Final = f"keep-{CRD}.once"
"""The name of the CRD-protecting admission policy that ships in the manifests."""
OPERATOR_POLICY: Final = f"keep-{CRD}"
"""The name of the CRD-protecting admission policy that the operator creates at startup."""
_API: Final = "admissionregistration.k8s.io/v1"
POLICY_KINDS: Final = (
    (_API, "ValidatingAdmissionPolicy", "validatingadmissionpolicies"),
    (_API, "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
)
"""The (apiVersion, kind, plural) of the policy and of its binding."""
UNPROTECT_COMMAND: Final = (
    f"kubectl delete {','.join(plural for *_, plural in POLICY_KINDS)} "
    f"-l app.kubernetes.io/name={OPERATOR_LABELS['app.kubernetes.io/name']}"
)
"""The command that removes both CRD-protecting admission policies and their bindings."""


def protection_objects(name: str) -> list[Object]:
    """Return an admission policy that protects the CRDs and the namespace, and its binding."""
    crds = {
        "apiGroups": ["apiextensions.k8s.io"], "apiVersions": ["*"], "operations": ["DELETE"],
        "resources": ["customresourcedefinitions"],
        "resourceNames": [f"{plural}.{GROUP}" for plural in PLURALS],
    }  # fmt: skip
    namespaces = {
        "apiGroups": [""], "apiVersions": ["*"], "operations": ["DELETE"],
        "resources": ["namespaces"],
    }  # fmt: skip
    # The namespace is found by its label, because a kustomization can rename it. A deletion that
    # has already begun must be able to finish.
    label = "app.kubernetes.io/name"
    is_protected = (
        "request.kind.kind != 'Namespace' || (!has(oldObject.metadata.deletionTimestamp) && "
        f"has(oldObject.metadata.labels) && '{label}' in oldObject.metadata.labels && "
        f"oldObject.metadata.labels['{label}'] == '{OPERATOR_LABELS[label]}')"
    )
    consequences = {
        "CustomResourceDefinition": "deleting this CRD would delete every DSSCluster, DSSBackup, "
        "DSSQueue or DSSUser in all namespaces",
        "Namespace": "deleting this namespace would delete every DSSCluster and volume in it",
    }
    validations = [
        {
            "expression": f"request.kind.kind != '{kind}'",
            "reason": "Forbidden",
            "message": f"{consequence}. To delete it anyway, first run: {UNPROTECT_COMMAND}",
        }
        for kind, consequence in consequences.items()
    ]
    policy = {
        "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [crds, namespaces]},
        "matchConditions": [{"name": "protected", "expression": is_protected}],
        "validations": validations,
    }
    binding = {"policyName": name, "validationActions": ["Deny"]}
    metadata = {"name": name, "labels": OPERATOR_LABELS | {"app.kubernetes.io/part-of": "dss"}}
    return [
        {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}
        for (version, kind, _), spec in zip(POLICY_KINDS, (policy, binding), strict=True)
    ]
