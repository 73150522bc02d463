"""The Helm chart on a real cluster: adoption, upgrade, rollback, removal and watched namespaces.

These tests run first, because the others install the operator from its manifests.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from e2e_dss import UNSCHEDULABLE, Cluster, small_spec
from e2e_helm import Release
from e2e_kubectl import Kubectl, Object, assert_holds, log
from e2e_operator import OPERATOR_IMAGE, SYSTEM, Operator

from helpers.processes.helm import CHART, HelmFailed
from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

CRD = "dssclusters.dss.io"
KEPT = "dss-e2e-helm"
FIRST, SECOND, OTHER = f"{KEPT}-1", f"{KEPT}-2", f"{KEPT}-other"
IMAGE = dict(zip(("repository", "tag"), OPERATOR_IMAGE.rsplit(":", 1), strict=True))


@pytest.fixture
def release(kubectl: Kubectl) -> Iterator[Release]:
    found = Release(SYSTEM)
    yield found
    found.uninstall()
    for name in (KEPT, FIRST, SECOND, OTHER):
        kubectl.delete_namespace(name, wait_s=0)


def environment(operator: Operator) -> dict[str, str]:
    [container] = operator.deployment()["spec"]["template"]["spec"]["containers"]
    return {entry["name"]: entry.get("value", "") for entry in container["env"]}


def newer_chart(folder: Path) -> Path:
    """Return a copy of the chart with a higher version and another short name in the CRD."""
    shutil.copytree(CHART, folder / "dss-operator")
    for name, old, new in (
        ("Chart.yaml", "\nversion: ", "\nversion: 9"),
        (
            "templates/crd.yaml",
            "    shortNames:\n    - dss\n",
            "    shortNames:\n    - dss\n    - dssc\n",
        ),
    ):
        file = folder / "dss-operator" / name
        text = file.read_text()
        assert text.count(old) == 1
        file.write_text(text.replace(old, new))
    return folder / "dss-operator"


def test_kustomize_installation__adopted_upgraded_rolled_back_and_removed(
    kubectl: Kubectl, release: Release, tmp_path: Path
) -> None:
    operator = Operator(kubectl, tmp_path)
    operator.install()
    kubectl.namespace(KEPT)
    cluster = Cluster(kubectl, "kept", KEPT)
    cluster.apply(small_spec(**UNSCHEDULABLE))
    wait_until(
        "the objects are created", lambda: kubectl.find("-n", KEPT, "statefulset", "kept-cache")
    )

    def short_names() -> list[str]:
        found: list[str] = kubectl.get("crd", CRD)["spec"]["names"]["shortNames"]
        return found

    def uids() -> list[str]:
        objects: list[Object] = [cluster.resource(), *cluster.owned("statefulsets").values()]
        return [obj["metadata"]["uid"] for obj in objects]

    made, pod = uids(), operator.pod()
    with pytest.raises(HelmFailed, match="cannot be imported into the current release"):
        release.install({"image": IMAGE})
    release.install({"image": IMAGE}, "--take-ownership", "--server-side=false")
    assert operator.pod() == pod, "adoption must not restart the operator"
    log("taken over")

    release.upgrade({"image": IMAGE, "settings": {"LOG_LEVEL": "DEBUG"}}, newer_chart(tmp_path))
    assert environment(operator)["LOG_LEVEL"] == "DEBUG"
    assert short_names() == ["dss", "dssc"], "the CRD is upgraded, too"
    assert "the operator is active" in release.test()
    log("upgraded and tested")

    release.rollback()
    assert "LOG_LEVEL" not in environment(operator)
    assert short_names() == ["dss"]
    log("rolled back")

    release.uninstall()
    assert kubectl.find("-n", SYSTEM, "deployment", "dss-operator") is None
    assert uids() == made, "every cluster stays, and so does the CRD"


def test_watch_namespaces__only_their_clusters_are_reconciled(
    kubectl: Kubectl, release: Release
) -> None:
    kubectl.namespace(SYSTEM)
    for name in (FIRST, SECOND, OTHER):
        kubectl.namespace(name)
        Cluster(kubectl, "paper", name).apply(small_spec(**UNSCHEDULABLE))
    release.install({"image": IMAGE, "watchNamespaces": [FIRST, SECOND]})
    for name in (FIRST, SECOND):
        wait_until(
            f"made in {name}", lambda at=name: kubectl.find("-n", at, "statefulset", "paper-lock")
        )
    assert_holds(
        "nothing is created in other namespaces",
        lambda: not kubectl.items("-n", OTHER, "statefulsets"),
        3,
    )
    user = f"--as=system:serviceaccount:{SYSTEM}:dss-operator"
    can_i = kubectl.run("auth", "can-i", "list", "statefulsets.apps", user, "-n", OTHER)
    assert can_i.stdout.strip() == "no"
