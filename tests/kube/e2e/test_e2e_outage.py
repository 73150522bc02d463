"""While the API server and etcd are down, clusters keep serving. The operator then recovers."""

import time

import pytest
from e2e_dss import NAMESPACE, Cluster, Ledger, Traffic
from e2e_faults import Faults, require_env
from e2e_kubectl import Kubectl, log
from e2e_operator import Operator

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

OUTAGE_S = 60.0


def test_api_server_and_etcd_stopped_for_a_minute__clients_are_still_served(
    demo: Cluster, operator: Operator, kubectl: Kubectl, faults: Faults
) -> None:
    require_env(
        "E2E_INGRESS", "clients are watched during the outage, and port-forwards end with it"
    )
    ledger = Ledger(demo, "e2e-outage")
    ledger.write(locks=5, messages=20)
    pods = {name: pod["metadata"]["uid"] for name, pod in demo.pods().items()}
    restarts = operator_restarts(operator)
    with Traffic(ledger) as traffic:
        faults.stop("kube-apiserver")
        faults.stop("etcd")
        time.sleep(OUTAGE_S)
        during = traffic.summary
        faults.start("etcd")
        faults.start("kube-apiserver")
        wait_until(
            "the API server is ready",
            lambda: kubectl.run("get", "--raw", "/readyz").returncode == 0,
        )
        began = time.monotonic()
        log(f"API back; {during}")
    assert traffic.longest_gap_s["lock"] < OUTAGE_S / 2
    assert traffic.longest_gap_s["queue"] < OUTAGE_S / 2
    kubectl("-n", NAMESPACE, "delete", "pdb", "demo-lock")
    wait_until(
        "the operator is at work again",
        lambda: kubectl.find("-n", NAMESPACE, "pdb", "demo-lock"),
    )
    log(f"the operator repaired drift {time.monotonic() - began:.1f} s after the API was back")
    assert {name: pod["metadata"]["uid"] for name, pod in demo.pods().items()} == pods
    assert operator_restarts(operator) == restarts, "the operator crashed during the outage"
    demo.wait_settled()
    ledger.check()


def operator_restarts(operator: Operator) -> dict[str, int]:
    return {
        pod["metadata"]["name"]: status["restartCount"]
        for pod in operator.pods()
        for status in pod["status"].get("containerStatuses", [])
    }
