"""Deleting a DSSCluster removes its objects. `spec.reclaim` decides whether volumes are kept."""

import time
from collections.abc import Iterator

import pytest
from e2e_dss import LABEL, Cluster, Ledger, small_spec
from e2e_kubectl import Kubectl, log
from e2e_operator import Operator

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-gone"
KINDS = (
    "statefulset,service,configmap,secret,serviceaccount,poddisruptionbudget,ingress,"
    "networkpolicy,pod"
)


@pytest.fixture(scope="module")
def gone(kubectl: Kubectl, operator: Operator) -> Iterator[Cluster]:
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    cluster = Cluster(kubectl, "gone", NAMESPACE)
    yield cluster
    cluster.close()
    kubectl.delete_namespace(NAMESPACE, wait_s=0)


def left(cluster: Cluster) -> list[str]:
    """Return the cluster's objects that still exist, except for volumes."""
    found = cluster.kubectl("-n", NAMESPACE, "get", KINDS, "-l", f"{LABEL}=gone", "-o", "name")
    return found.split()


def volumes(cluster: Cluster) -> list[str]:
    found = cluster.kubectl("-n", NAMESPACE, "get", "pvc", "-o", "name")
    return found.split()


def test_deleted__objects_are_removed_and_volumes_are_kept_for_reuse(gone: Cluster) -> None:
    gone.apply(small_spec())
    gone.wait()
    ledger = Ledger(gone, "kept")
    ledger.write(locks=2, messages=10)
    kept = volumes(gone)
    assert len(kept) >= 3
    gone.close()
    gone.delete()
    wait_until("only Secrets are left", lambda: all(n.startswith("secret/") for n in left(gone)))
    assert volumes(gone) == kept, "spec.reclaim is Retain by default"
    again = Cluster(gone.kubectl, gone.name, gone.namespace)
    again.apply(small_spec(reclaim="Delete"))
    again.wait()
    ledger.cluster = again
    ledger.check()
    again.close()


def test_deleted_while_the_operator_is_down__does_not_hang_and_removes_volumes_too(
    gone: Cluster, operator: Operator
) -> None:
    assert gone.resource()["spec"]["reclaim"] == "Delete"
    assert not gone.resource()["metadata"].get("finalizers"), "a finalizer would make it hang"
    operator.scale(0)
    try:
        began = time.monotonic()
        gone.delete()
        wait_until("nothing is left", lambda: not left(gone) and not volumes(gone))
        log(f"deleted without an operator in {time.monotonic() - began:.1f} s")
    finally:
        operator.scale(1)
    time.sleep(5)
    assert left(gone) == []
