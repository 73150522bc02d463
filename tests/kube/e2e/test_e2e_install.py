"""`kubectl apply -k manifests` installs the CRD, the RBAC rules and the operator's Deployment."""

from contextlib import nullcontext

import pytest
from e2e_dss import UNSCHEDULABLE, Cluster, small_spec
from e2e_faults import AuditLog
from e2e_kubectl import Kubectl, Object, condition, forwarded
from e2e_operator import METRICS_PORT, SYSTEM, TICK_S, USER, Operator

from dss.deploy.kube.crd_protection import CRD, PLURALS, UNPROTECT_COMMAND
from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = pytest.mark.kube

KEPT = "dss-e2e-kept"


@pytest.mark.smoke
def test_crd__established_with_its_names_and_columns(operator: Operator) -> None:
    crd = operator.kubectl.get("crd", CRD)
    assert condition(crd, "Established") == "True"
    assert condition(crd, "NonStructuralSchema") == ""
    names = crd["spec"]["names"]
    assert (names["kind"], names["shortNames"]) == ("DSSCluster", ["dss"])
    [version] = crd["spec"]["versions"]
    columns = [c["name"] for c in version["additionalPrinterColumns"] if not c.get("priority")]
    assert columns == ["Ready", "Leader", "Term", "Locks", "Queues", "Caches", "Age"]
    assert set(version["subresources"]) == {"status", "scale"}


@pytest.mark.smoke
def test_operator_pod__restricted_probed_and_limited(operator: Operator) -> None:
    namespace = operator.kubectl.get("namespace", SYSTEM)
    assert namespace["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"
    [container] = operator.deployment()["spec"]["template"]["spec"]["containers"]
    assert container["securityContext"]["readOnlyRootFilesystem"]
    assert container["livenessProbe"]
    assert container["readinessProbe"]
    assert container["resources"]["limits"]["memory"]
    environment = {entry["name"] for entry in container.get("env", [])}
    assert "ALLOW_TEST_MODE" not in environment, "never in a default manifest"
    [pod] = operator.pods()
    assert all(status["restartCount"] == 0 for status in pod["status"]["containerStatuses"])


def test_operator__metrics_are_served(operator: Operator) -> None:
    with forwarded(operator.kubectl, SYSTEM, f"pod/{operator.pod()}", METRICS_PORT) as url:
        response = http("GET", f"{url}/metrics")
    assert response.status == 200, response.body
    assert b"process_resident_memory_bytes" in response.body
    assert b"dss_operator_" in response.body


@pytest.mark.parametrize(
    ("verb", "resource"),
    [
        ("list", "secrets"), ("watch", "secrets"), ("update", "secrets"),
        ("update", "pods"), ("create", "pods/exec"), ("patch", "nodes"),
        ("create", "persistentvolumeclaims"), ("create", "clusterroles"), ("create", "roles"),
        ("delete", "dssclusters.dss.io"), ("create", "dssclusters.dss.io"),
        ("patch", "dssclusters.dss.io"), ("patch", "customresourcedefinitions"),
        ("create", "validatingadmissionpolicies"), ("patch", "validatingadmissionpolicies"),
    ],
)  # fmt: skip
def test_operator__lacks_permission(operator: Operator, verb: str, resource: str) -> None:
    # kubectl would read the part after "/" as an object name.
    resource, _, below = resource.partition("/")
    can_i = operator.kubectl.run(
        "auth", "can-i", verb, resource, f"--subresource={below}", f"--as={USER}", "-A"
    )
    assert can_i.stdout.strip() == "no", can_i.stdout + can_i.stderr


def test_installed_twice__nothing_changes(kubectl: Kubectl, operator: Operator) -> None:
    def state() -> dict[str, object]:
        # Objects without a generation get a new resourceVersion only when their content changes.
        found = kubectl.items("-k", operator.folder())
        return {f"{obj['kind']} {obj['metadata']['name']}": obj["metadata"].get("generation")
                or obj["metadata"]["resourceVersion"] for obj in found}  # fmt: skip

    before, pod = state(), operator.pod()
    kubectl("apply", "-k", operator.folder())
    assert state() == before
    assert operator.pod() == pod


def test_uninstalled_repeatedly__clusters_and_volumes_stay_until_the_protection_is_lifted(
    kubectl: Kubectl, operator: Operator, suite_audit: AuditLog | None
) -> None:
    kubectl.namespace(KEPT)
    cluster = Cluster(kubectl, "kept", KEPT)
    cluster.apply(small_spec(**UNSCHEDULABLE))
    wait_until(
        "the objects are created", lambda: kubectl.find("-n", KEPT, "statefulset", "kept-cache")
    )

    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    meta = {"name": "kept", "namespace": SYSTEM}
    kubectl.apply(
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": meta, "spec": claim}
    )

    def uids() -> list[str]:
        found: list[Object] = [cluster.resource(), *cluster.owned("statefulsets").values()]
        found.append(kubectl.get("-n", SYSTEM, "pvc", "kept"))
        return [obj["metadata"]["uid"] for obj in found]

    made = uids()
    # The roles are deleted before the pod, so these 403s do not indicate missing permissions.
    with suite_audit.excluded() if suite_audit else nullcontext():
        for _ in range(3):
            done = kubectl.run("delete", "-k", operator.folder(), timeout_s=300)
            assert "would delete every DSSCluster" in done.stderr
            wait_until("the operator is gone", lambda: not kubectl.items("-n", SYSTEM, "pods"))
            assert kubectl.get("namespace", SYSTEM)["status"]["phase"] == "Active"
            assert uids() == made
            assert all(kubectl.find("crd", f"{plural}.dss.io") for plural in PLURALS)
    kubectl("-n", SYSTEM, "delete", "pvc", "kept")
    namespaces = {found["metadata"]["namespace"] for found in kubectl.items("dss", "-A")}
    if all(name.startswith("dss-e2e") for name in namespaces):  # all clusters belong to the tests
        kubectl(*UNPROTECT_COMMAND.split()[1:])
        wait_until("the definition goes", lambda: not kubectl.run("delete", "crd", CRD).returncode)
        wait_until("its objects go", lambda: not cluster.owned("statefulsets"))
    kubectl.delete_namespace(KEPT, wait_s=0)
    operator.install()
    operator.set_env(TICK_S=f"{TICK_S:.0f}")
