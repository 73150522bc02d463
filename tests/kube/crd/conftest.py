"""Fixtures that install the current CRDs and create a namespace for the tests in this folder."""

from collections.abc import Iterator

import pytest
from crd_kubectl import ROOT, kubectl, kubectl_ok
from crd_kubectl import namespace as new_namespace


@pytest.fixture(scope="session")
def crd() -> None:
    result = kubectl("version", "-o", "json")
    assert result.returncode == 0, f"cannot reach Kubernetes; set KUBECONFIG: {result.stderr}"
    for name in ("crd.yaml", "backup-crd.yaml"):
        kubectl_ok(
            "apply", "--server-side", "--force-conflicts", "-f", str(ROOT / "manifests" / name)
        )
    kubectl_ok("wait", "--for=condition=Established", "crd/dssclusters.dss.io", "--timeout=30s")


@pytest.fixture(scope="session")
def namespace(crd: None) -> Iterator[str]:
    with new_namespace() as name:
        yield name
