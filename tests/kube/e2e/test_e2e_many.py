"""The load that many DSSClusters put on the API server and the operator."""

import os
import time
from collections.abc import Iterator

import pytest
from e2e_dss import UNSCHEDULABLE, manifest, small_spec
from e2e_faults import FULL
from e2e_kubectl import Kubectl, log
from e2e_operator import TICK_S, Metrics, Operator

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-many"
COUNT = int(os.environ.get("E2E_MANY", "50" if FULL else "15"))


@pytest.fixture
def namespace(kubectl: Kubectl) -> Iterator[str]:
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    yield NAMESPACE
    kubectl.delete_namespace(NAMESPACE)


def seen(kubectl: Kubectl) -> int:
    """Count the clusters for which the operator has written a status."""
    return sum((item.get("status") or {}).get("observedGeneration") == 1
               for item in kubectl.items("-n", NAMESPACE, "dss"))  # fmt: skip


def spent(before: Metrics, after: Metrics, name: str) -> float:
    return after.sum(name) - before.sum(name)


def test_many_clusters_at_once__all_are_created_and_cost_little_when_idle(
    kubectl: Kubectl, operator: Operator, namespace: str
) -> None:
    before = operator.metrics()
    spec = small_spec(**UNSCHEDULABLE)
    began = time.monotonic()
    kubectl.apply(*(manifest(f"c{n}", namespace, spec) for n in range(COUNT)))
    wait_until("all are reported on", lambda: seen(kubectl) == COUNT, 600, every_s=2)
    took = time.monotonic() - began

    def complete() -> bool:
        return len(kubectl.items("-n", namespace, "statefulset")) == 4 * COUNT

    wait_until("all StatefulSets are there", complete, 600, every_s=2)
    made = operator.metrics()
    calls = spent(before, made, "dss_operator_api_calls_total")
    log(f"{COUNT} clusters made in {took:.0f} s with {calls:.0f} API calls")
    time.sleep(TICK_S)  # let the reconciles that the creation triggered finish
    start = operator.metrics()
    began = time.monotonic()

    def all_reconciled() -> Metrics | None:
        """Return the metrics once there have been as many reconciles as there are clusters."""
        now = operator.metrics()
        return now if spent(start, now, "dss_operator_reconcile_seconds_count") >= COUNT else None

    end = wait_until("each cluster is reconciled", all_reconciled, every_s=5)
    assert end is not None
    took = time.monotonic() - began
    ticks = spent(start, end, "dss_operator_reconcile_seconds_count")
    seconds = spent(start, end, "dss_operator_reconcile_seconds_sum")
    calls = spent(start, end, "dss_operator_api_calls_total")
    memory = end.sum("process_resident_memory_bytes") / 2**20
    cpu = spent(start, end, "process_cpu_seconds_total") / took
    log(
        f"quiet: {ticks:.0f} reconciles in {took:.0f} s, {calls / ticks:.1f} API calls and "
        f"{1_000 * seconds / ticks:.0f} ms each; operator: {memory:.0f} MiB, {cpu:.0%} of a core"
    )
    verbs = {verb: count - start.by("dss_operator_api_calls_total", "verb").get(verb, 0)
             for verb, count in end.by("dss_operator_api_calls_total", "verb").items()}  # fmt: skip
    log(f"quiet calls by verb: { {verb: count for verb, count in verbs.items() if count} }")
    assert calls / ticks < 25
    assert memory < 256, "half of the limit in the manifest"
