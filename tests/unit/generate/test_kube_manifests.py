"""The manifests are complete, least-privilege, restricted and free of test modes."""

from pathlib import Path
from typing import Any

import yaml

from dss.deploy.crd import cluster_of_resource, default_spec
from dss.deploy.kube import MANAGED_KINDS, OPTIONAL_KINDS, ClusterRef, render_objects
from dss.deploy.kube.crd_protection import OPERATOR_POLICY, protection_objects
from dss.deploy.kube.rbac import GRANTS, rules
from dss.deploy.model import validate
from tools.generate.render_manifests import manifest_files

FILES = manifest_files()


def documents(path: str) -> list[dict[str, Any]]:
    return [each for each in yaml.safe_load_all(FILES[path]) if each]


def by_kind(path: str) -> dict[str, dict[str, Any]]:
    found = {each["kind"]: each for each in documents(path)}
    assert len(found) == len(documents(path))
    return found


def test_kustomizations__list_only_existing_files() -> None:
    for path in ("manifests/kustomization.yaml", "manifests/namespaced/kustomization.yaml"):
        (kustomization,) = documents(path)
        for name in kustomization["resources"]:
            assert str(Path(path).parent / name) in FILES


def test_operator__restricted_bounded_and_probed() -> None:
    pod = by_kind("manifests/operator.yaml")["Deployment"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert container["securityContext"]["readOnlyRootFilesystem"] is True
    assert container["resources"]["limits"]["memory"] == "512Mi"
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert container[probe]["httpGet"] == {"path": "/healthz", "port": "health"}
    env = {each["name"]: each for each in container["env"]}
    assert env["WATCH_NAMESPACE"]["value"] == ""
    assert env["POD_ID"]["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
    assert [each["mountPath"] for each in container["volumeMounts"]] == ["/tmp"]


def test_test_mode__is_in_no_manifest() -> None:
    for path, text in FILES.items():
        if not path.endswith("crd.yaml"):
            assert "TEST_MODE" not in text, path
            assert "test-mode" not in text, path


def test_namespaced__watches_its_own_namespace_with_only_a_role() -> None:
    found = by_kind("manifests/namespaced/operator.yaml")
    assert set(found) == {"ServiceAccount", "Role", "RoleBinding", "Deployment", "Service"}
    env = found["Deployment"]["spec"]["template"]["spec"]["containers"][0]["env"]
    (watch,) = [each for each in env if each["name"] == "WATCH_NAMESPACE"]
    assert watch["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.namespace"
    assert found["Role"]["rules"] == rules("watched") + rules("own")


def test_namespace__enforces_the_restricted_standard() -> None:
    labels = by_kind("manifests/namespace.yaml")["Namespace"]["metadata"]["labels"]
    assert labels["pod-security.kubernetes.io/enforce"] == "restricted"


def test_rbac__no_wildcards_no_listing_of_secrets_no_creation_of_pvcs() -> None:
    for grant in GRANTS:
        assert "*" not in (grant.group, grant.resource, *grant.verbs)
        assert grant.reason
        assert grant.resource != "namespaces"
    (secrets,) = [grant for grant in GRANTS if grant.resource == "secrets"]
    assert set(secrets.verbs) == {"get", "create", "patch", "delete"}
    (claims,) = [grant for grant in GRANTS if grant.resource == "persistentvolumeclaims"]
    assert set(claims.verbs) == {"list", "patch", "delete"}
    assert len({(grant.group, grant.resource, grant.scope) for grant in GRANTS}) == len(GRANTS)


def test_crds_and_namespace__are_protected_by_a_policy_listed_after_them() -> None:
    """kubectl deletes in the listed order, so the policy still exists when the CRD is deleted."""
    (kustomization,) = documents("manifests/kustomization.yaml")
    assert kustomization["resources"][0] == "crd.yaml"
    assert kustomization["resources"][-1] == "keep.yaml"
    found = by_kind("manifests/keep.yaml")
    policy = found["ValidatingAdmissionPolicy"]["spec"]
    rule, namespaces = policy["matchConstraints"]["resourceRules"]
    assert (namespaces["resources"], namespaces["operations"]) == (["namespaces"], ["DELETE"])
    (namespace,) = documents("manifests/namespace.yaml")
    label = namespace["metadata"]["labels"]["app.kubernetes.io/name"]
    assert f"== '{label}'" in policy["matchConditions"][0]["expression"]
    files = [f"manifests/{kind}crd.yaml" for kind in ("", "backup-", "queue-", "user-")]
    defined = [yaml.safe_load(FILES[file])["metadata"]["name"] for file in files]
    assert rule["resourceNames"] == defined
    assert rule["operations"] == ["DELETE"]
    binding = found["ValidatingAdmissionPolicyBinding"]["spec"]
    assert binding["policyName"] == found["ValidatingAdmissionPolicy"]["metadata"]["name"]
    operators = {each["metadata"]["name"] for each in protection_objects(OPERATOR_POLICY)}
    assert not any(name in operators for name in _names()), "it outlives every uninstallation"


def _names() -> list[str]:
    """Return the names of all objects that `kubectl apply -k manifests` creates."""
    (kustomization,) = documents("manifests/kustomization.yaml")
    files = [f"manifests/{name}" for name in kustomization["resources"]]
    return [each["metadata"]["name"] for file in files for each in documents(file)]


def test_cluster_scoped_rbac__is_read_only_or_limited_to_two_named_objects() -> None:
    named = [rule for rule in rules("everywhere") if "resourceNames" in rule]
    assert [rule["resourceNames"] for rule in named] == [[OPERATOR_POLICY], [OPERATOR_POLICY]]
    others = [(*r["resources"], *r["verbs"]) for r in rules("everywhere") if r not in named]
    assert others == [("persistentvolumes", "get", "list"), ("nodes", "list")]


def test_rbac__every_managed_kind_can_be_listed_and_applied() -> None:
    granted = {(grant.group, grant.resource): set(grant.verbs) for grant in GRANTS}
    for version, _, plural in MANAGED_KINDS + OPTIONAL_KINDS:
        group = version.rpartition("/")[0]
        assert granted[group, plural] >= {"list", "create", "patch"}


def test_cluster_role__binds_the_operators_account() -> None:
    found = {each["kind"]: each for each in documents("manifests/rbac.yaml")}
    assert found["ClusterRole"]["rules"] == rules("watched") + rules("everywhere")
    assert found["Role"]["rules"] == rules("own")
    assert found["ClusterRoleBinding"]["subjects"] == [
        {"kind": "ServiceAccount", "name": "dss-operator", "namespace": "dss-system"}
    ]


def test_samples__are_valid_and_the_full_one_has_every_field() -> None:
    for name in ("minimal", "backlog", "full"):
        (sample,) = documents(f"manifests/samples/{name}.yaml")
        assert validate(cluster_of_resource(sample)) == []
    (full,) = documents("manifests/samples/full.yaml")

    def keys(value: Any) -> Any:
        return {k: keys(v) for k, v in value.items()} if isinstance(value, dict) else None

    assert keys(full["spec"]) == keys(default_spec())


def test_smallest_sample__has_four_pods() -> None:
    (sample,) = documents("manifests/samples/smallest.yaml")
    ref = ClusterRef(name="demo", namespace="ns", uid="uid")
    objects = render_objects(cluster_of_resource(sample), ref)
    assert [obj["spec"]["replicas"] for obj in objects if obj["kind"] == "StatefulSet"] == [1] * 4
    assert sample["spec"]["redis"] == {"replicas": 1}, "a new cluster would get a pair"
