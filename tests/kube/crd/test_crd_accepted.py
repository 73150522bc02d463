"""The API server accepts defaults, samples and all rendered objects, with restricted pods."""

import json
import uuid
from typing import Any

import pytest
import yaml
from crd_kubectl import ROOT, cluster, kubectl, kubectl_ok

from dss.deploy.crd import cluster_of_resource, default_spec
from dss.deploy.kube import ClusterRef, render_objects, render_secrets

pytestmark = pytest.mark.kube

OFF = {"enabled": False}
SPECS: dict[str, dict[str, Any]] = {
    "default": {},
    "everything": {
        "lock": {"replicas": 5, "resources": {
            "requests": {"cpu": 1, "memory": "0.5Gi"},
            "limits": {"cpu": "2000m", "memory": "1024Mi"}}, "storage": {"size": "2048Mi"}},
        "cache": {"capacityMiB": 512, "resources": {"requests": {"cpu": "0.1", "memory": "2M"}}},
        "queue": {"replicas": 9, "replicationFactor": 5, "partitions": 256},
        "ingress": {
            "enabled": True, "host": "dss.local", "className": "contour",
            "annotations": {"example.com/a": "b"}, "tls": {"secretName": "cert"},
        },
        "pod": {
            "imagePullPolicy": "Always", "imagePullSecrets": [{"name": "registry"}],
            "nodeSelector": {"disk": "fast"}, "priorityClassName": "system-cluster-critical",
            "tolerations": [{"operator": "Exists"}, {"key": "a", "value": "b", "effect":
                "NoExecute", "tolerationSeconds": 5}],
            "affinity": {
                "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {
                    "nodeSelectorTerms": [{"matchExpressions": [
                        {"key": "disk", "operator": "In", "values": ["fast"]},
                        {"key": "old", "operator": "DoesNotExist"}]}]}},
                "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
                    {"weight": 10, "podAffinityTerm": {
                        "topologyKey": "kubernetes.io/hostname", "matchLabelKeys": ["a"],
                        "labelSelector": {"matchLabels": {"app": "noisy"}}}}]},
            },
            "storageClassName": "standard", "labels": {"team": "a"},
            "annotations": {"example.com/x": "y"},
        },
        "reclaim": "Delete",
    },
    "least": {
        "lock": {"replicas": 1}, "queue": {"replicas": 1, "replicationFactor": 1},
        "cache": {"replicas": 1}, "redis": {"enabled": False, "externalUrl": "redis://r:6379/1"},
        "monitoring": {"prometheus": OFF, "grafana": OFF},
        "auth": {"enabled": False, "allowedHosts": ["dss.example.com", "a", "*"]},
    },
    "redis with a private CA": {"redis": {
        "enabled": False, "externalUrl": "rediss://r.example", "caSecretName": "ca"}},
    "TLS with the operator's CA": {"tls": {"enabled": True, "mode": "Allow", "caOverlap": "10m"}},
    "TLS with own Secrets": {"tls": {"secretName": "all", "secretNames": {"lock": "lock"}}},
    "redis with TLS": {"redis": {"enabled": False, "externalUrl": "rediss://r.example:6380"}},
    "sentinels": {"redis": {
        "enabled": False, "externalUrl": "redis+sentinel://a.example:26379,b.example/main/1"}},
    "foreign redis": {"redis": {"enabled": False, "secretRef": {"name": "mine", "key": "uri"}}},
    "nginx": {"ingress": {
        "enabled": True, "host": "dss.local", "controller": "nginx", "plaintext": True}},
    "longest name": {},
    **{
        f"{name} sample": [*yaml.safe_load_all(path.read_text())][-1]["spec"]
        for name in ("overrides", "placement", "platform")
        for path in [ROOT / f"manifests/samples/{name}.yaml"]
    },
}  # fmt: skip
STORED_DEFAULTS = {name: value for name, value in default_spec().items() if name != "image"}


def name_of(case: str) -> str:
    return "x" * 40 if case == "longest name" else "demo"


@pytest.mark.parametrize("case", SPECS)
def test_resource__accepted_with_the_models_defaults(namespace: str, case: str) -> None:
    document = cluster(namespace, SPECS[case], name_of(case))
    text = kubectl_ok("create", "--dry-run=server", "-o", "json", "-f", "-", document=document)
    stored = json.loads(text)
    assert cluster_of_resource(stored) == cluster_of_resource(document)
    if case == "default":
        assert stored["spec"] == STORED_DEFAULTS | {"paused": True}


def test_resource_without_a_spec__gets_every_default(namespace: str) -> None:
    document = cluster(namespace, {})
    del document["spec"]
    text = kubectl_ok("create", "--dry-run=server", "-o", "json", "-f", "-", document=document)
    assert json.loads(text)["spec"] == STORED_DEFAULTS


@pytest.mark.parametrize(
    "sample", ["minimal", "smallest", "full", "overrides", "placement", "platform"]
)
def test_samples__accepted(namespace: str, sample: str) -> None:
    text = (ROOT / f"manifests/samples/{sample}.yaml").read_text()
    for document in yaml.safe_load_all(text):
        kubectl_ok("-n", namespace, "create", "--dry-run=server", "-f", "-", document=document)


@pytest.mark.parametrize("case", SPECS)
def test_rendered_objects__accepted_by_the_api_server_without_a_warning(
    namespace: str, case: str
) -> None:
    name = name_of(case)
    ref = ClusterRef(
        name=name, namespace=namespace, uid=str(uuid.uuid4()), operator_namespace="dss-system",
        test_mode="split-vote" if case == "least" else "", restarted_at="2026-01-01T00:00:00Z",
    )  # fmt: skip
    expected = cluster_of_resource({"metadata": {"name": name}, "spec": SPECS[case]})
    objects = render_secrets(expected, ref, {}, lambda: "s" * 32) + render_objects(expected, ref)
    result = kubectl(
        "apply", "--server-side", "--dry-run=server", "--validate=strict", "-o", "json", "-f", "-",
        document={"apiVersion": "v1", "kind": "List", "items": objects},
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    # A StatefulSet that violates the restricted standard is accepted, but with a warning.
    assert result.stderr == ""
    stored = json.loads(result.stdout)["items"]
    assert len(stored) == len(objects)
    for sent, got in zip(objects, stored, strict=True):
        assert changed_fields(sent, got) == []


def changed_fields(sent: Any, got: Any, path: str = "") -> list[str]:
    """List the fields that the API server stored with another value than was sent.

    The operator would see such a field as drift in every reconcile.
    """
    if isinstance(sent, dict) and isinstance(got, dict):
        return [
            each
            for key, value in sent.items()
            for each in changed_fields(value, got.get(key), f"{path}.{key}")
        ]
    if isinstance(sent, list) and isinstance(got, list) and len(sent) == len(got):
        pairs = enumerate(zip(sent, got, strict=True))
        return [each for i, (a, b) in pairs for each in changed_fields(a, b, f"{path}[{i}]")]
    empty = sent in ({}, [], "", None) and got in ({}, [], "", None)
    return [] if sent == got or empty else [f"{path}: sent {sent!r}, kept {got!r}"]


def test_install__every_manifest_accepted(crd: None) -> None:
    result = kubectl("kustomize", str(ROOT / "manifests"))
    assert result.returncode == 0, result.stderr
    kinds = [each["kind"] for each in yaml.safe_load_all(result.stdout)]
    assert kinds.count("CustomResourceDefinition") == len(list(ROOT.glob("manifests/*crd.yaml")))
    assert sorted(set(kinds)) == [
        "ClusterRole", "ClusterRoleBinding", "CustomResourceDefinition", "Deployment",
        "Namespace", "Role", "RoleBinding", "Service", "ServiceAccount",
        "ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding",
    ]  # fmt: skip


def test_operator__pod_meets_the_restricted_standard(namespace: str) -> None:
    text = (ROOT / "manifests/namespaced/operator.yaml").read_text()
    items = list(yaml.safe_load_all(text))
    for item in items:
        item["metadata"]["namespace"] = namespace
        for subject in item.get("subjects", []):
            subject["namespace"] = namespace
    result = kubectl(
        "apply", "--server-side", "--dry-run=server", "-f", "-",
        document={"apiVersion": "v1", "kind": "List", "items": items},
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    assert result.stderr == ""
