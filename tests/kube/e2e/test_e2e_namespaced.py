"""The namespaced installation manages one namespace and has no permissions outside it."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from e2e_dss import UNSCHEDULABLE, Cluster, manifest, small_spec
from e2e_faults import full
from e2e_kubectl import Kubectl, assert_holds, log
from e2e_operator import SYSTEM, USER, Operator

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube


@pytest.fixture(scope="module")
def namespaced(
    kubectl: Kubectl, operator: Operator, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Operator]:
    operator.uninstall()
    kubectl.namespace(SYSTEM)  # the namespaced installation does not create its namespace
    found = Operator(kubectl, tmp_path_factory.mktemp("kustomize"), "manifests/namespaced")
    found.install()
    yield found
    found.uninstall()


@full
def test_namespaced__serves_its_own_namespace_and_has_no_permissions_elsewhere(
    namespaced: Operator, kubectl: Kubectl
) -> None:
    inside, outside = Cluster(kubectl, "inside", SYSTEM), "dss-e2e-outside"
    kubectl.namespace(outside)
    try:
        kubectl.apply(manifest("outside", outside, small_spec(**UNSCHEDULABLE)))
        inside.apply(small_spec())
        log(f"namespaced: from apply to Ready: {inside.wait():.1f} s")
        for verb, resource in (("list", "statefulsets.apps"), ("patch", "services")):
            can_i = ("auth", "can-i", verb, resource, f"--as={USER}")
            assert kubectl.run(*can_i, "-n", SYSTEM).stdout.strip() == "yes", resource
            assert kubectl.run(*can_i, "-n", outside).stdout.strip() == "no", resource
        assert_holds(
            "nothing is made outside",
            lambda: not kubectl.items("-n", outside, "statefulset"), 3,
        )  # fmt: skip
    finally:
        inside.close()
        inside.delete()
        kubectl("-n", outside, "delete", "dss", "outside", "--ignore-not-found")
        kubectl.delete_namespace(outside)
    wait_until("its pods are gone", lambda: not inside.pods())


@full
def test_reclaim_delete__deletes_the_queue_and_never_blocks_the_namespace(
    namespaced: Operator, kubectl: Kubectl
) -> None:
    cluster, names = Cluster(kubectl, "inside", SYSTEM), {"deleted", "retained", "left"}
    cluster.apply(small_spec())
    spec = {"cluster": "inside", "reclaim": "Delete"}
    kubectl.apply(
        *(manifest(name, SYSTEM, {}) | {"kind": "DSSQueue", "spec": spec} for name in names)
    )
    cluster.wait()
    kubectl("-n", SYSTEM, "wait", "--for=condition=Ready", "dssqueues", "--all", "--timeout=50s")
    kubectl.patch(SYSTEM, "dssqueue", "retained", {"spec": {"reclaim": "Retain"}})
    kubectl("-n", SYSTEM, "delete", "dssqueues", "retained", "deleted")

    def queues() -> dict[str, bool]:
        items = cluster.api("GET", "/v1/queues", role="queue").json["items"]
        return {each["name"]: "managed_by" in each for each in items}

    with closing(cluster):
        wait_until("one queue is deleted", lambda: queues() == {"retained": False, "left": True})
    kubectl.delete_namespace(SYSTEM)
