"""Fixtures for the end-to-end tests, which share one operator and one demo cluster."""

import os
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from e2e_dss import HOST, NAMESPACE, Cluster
from e2e_faults import AuditLog, Faults, require_env
from e2e_kubectl import ROOT, Kubectl, dump, log, log_banner
from e2e_operator import NODE_IMAGE, SYSTEM, TICK_S, Operator

ORDER = (
    "test_e2e_install", "test_e2e_prune", "test_e2e_deletion", "test_e2e_platforms",
    "test_e2e_own_certificates", "test_e2e_changes", "test_e2e_tls", "test_e2e_volumes",
    "test_e2e_redis_pair", "test_e2e_move", "test_e2e_spread", "test_e2e_alerts", "test_e2e_many",
    "test_e2e_kill_points", "test_e2e_resources", "test_e2e_tutorial",
    # The demo cluster runs from here on.
    "test_e2e_apply", "test_e2e_status", "test_e2e_ingress", "test_e2e_console",
    "test_e2e_backup", "test_e2e_backup_platforms", "test_e2e_rollout",
    "test_e2e_reconcile", "test_e2e_bad_input", "test_e2e_remediation", "test_e2e_nodes",
    "test_e2e_recovery", "test_e2e_outage", "test_e2e_rbac", "test_e2e_namespaced",
)  # fmt: skip
"""The order of the test modules.

Modules with clusters of their own come first, so that they do not compete with the demo cluster for
CPU, nor drain its pods along with theirs. The API server outage follows the node tests, because a
scheduler that has lost its watch may not know for a minute which nodes are cordoned. The RBAC tests
examine the API calls of all earlier tests. The namespaced test is last because it reinstalls the
operator.
"""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    def place(item: pytest.Item) -> int:
        name = item.path.stem
        return ORDER.index(name) if name in ORDER else -1

    items.sort(key=place)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Any:
    report = yield
    if report.failed and item.path.parent == Path(__file__).parent:
        kubectl = Kubectl()
        reason = str(call.excinfo.value)[:600] if call.excinfo else ""
        log_banner(f"FAILED: {item.name} ({report.when})", *reason.splitlines()[:4])
        found = kubectl.run(
            "get", "namespaces", "-l", "dss.io/test=e2e", "-o", "name", timeout_s=20
        )
        names = [line.removeprefix("namespace/") for line in found.stdout.split()]
        chosen = [name for name in names if name.startswith(NAMESPACE)][:3]
        report.sections.append(("the cluster", dump(kubectl, chosen, SYSTEM)))
    return report


@pytest.fixture(autouse=True)
def _progress(request: pytest.FixtureRequest) -> None:
    log(f"--- {request.node.name}")


@pytest.fixture(scope="session")
def kubectl() -> Kubectl:
    found = Kubectl()
    try:
        result = found.run("version", "-o", "json", timeout_s=20)
    except (FileNotFoundError, subprocess.TimeoutExpired) as error:
        pytest.fail(f"no Kubernetes: {error}. Set KUBECONFIG; see docs/internals/testing.md")
    assert result.returncode == 0, f"cannot reach Kubernetes; set KUBECONFIG: {result.stderr}"
    if load := os.environ.get("E2E_LOAD_CMD"):
        subprocess.run(shlex.split(load), check=True, cwd=ROOT, timeout=600)
    return found


@pytest.fixture(scope="session")
def suite_audit() -> AuditLog | None:
    """Return the audit log from the start of the suite, or None if E2E_AUDIT_LOG is not set."""
    file = os.environ.get("E2E_AUDIT_LOG")
    return AuditLog(Path(file)) if file else None


@pytest.fixture
def audit() -> AuditLog:
    """Return the audit log from the start of the current test."""
    return AuditLog(
        Path(require_env("E2E_AUDIT_LOG", "inspecting the operator's API calls"))
    ).settle()


@pytest.fixture(scope="session")
def faults() -> Faults:
    return Faults(require_env("E2E_FAULT_CMD", "fault injection into nodes and the control plane"))


@pytest.fixture(scope="session")
def operator(
    kubectl: Kubectl, suite_audit: AuditLog | None, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Operator]:
    """Install the operator cluster-wide with `kubectl apply -k manifests`."""
    found = Operator(kubectl, tmp_path_factory.mktemp("kustomize"))
    kubectl.run("-n", SYSTEM, "delete", "deployment", "dss-operator", "--ignore-not-found")
    kubectl.run("-n", SYSTEM, "delete", "lease", "--all")
    found.install()
    found.set_env(TICK_S=f"{TICK_S:.0f}")
    log("operator installed")
    yield found
    if not os.environ.get("E2E_KEEP"):
        found.uninstall()


@pytest.fixture(scope="session")
def demo(kubectl: Kubectl, operator: Operator) -> Iterator[Cluster]:
    """Yield a Ready cluster: 3 lock, 3 queue and 2 cache nodes, Redis, Prometheus, an ingress."""
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    cluster = Cluster(kubectl, "demo", NAMESPACE, HOST)
    cluster.apply(DEMO_SPEC)
    took = cluster.wait()
    log(f"from apply to Ready: {took:.1f} s")
    cluster.wait_settled()
    yield cluster
    cluster.close()
    if not os.environ.get("E2E_KEEP"):
        kubectl.delete_namespace(NAMESPACE, wait_s=0)


DEMO_SPEC = {
    "image": NODE_IMAGE,
    "ingress": {"enabled": True, "host": HOST, "plaintext": True},
    "remediation": {"windowSeconds": 20},
}
"""The demo cluster's spec. All other fields have the CRD's defaults."""


@pytest.fixture(scope="session")
def three_machines(kubectl: Kubectl) -> None:
    """Skip a scenario in which three members must leave no machine free."""
    if len(kubectl.items("nodes")) != 3:
        pytest.skip("not applicable: the scenario needs exactly three machines")
