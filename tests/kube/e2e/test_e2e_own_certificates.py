"""A cluster runs on certificates from an intermediate CA whose root is in no bundle."""

import base64
import os

import pytest
from e2e_clients import POD, make_pod
from e2e_dss import Cluster, small_spec
from e2e_operator import NODE_IMAGE

from helpers.inputs.certificate_chains import SERVER_ONLY, ca, intermediate, leaf
from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-own-certificates"
ROLES = ("lock", "queue", "cache")
HOSTS = [
    *(f"own-{name}.{NAMESPACE}.svc" for name in (*ROLES, "redis", "redis-1", "redis-2")),
    *(f"*.own-{role}-nodes.{NAMESPACE}.svc" for role in ROLES),
]


@pytest.fixture
def cluster(kubectl, operator):
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    cluster = Cluster(kubectl, "own", NAMESPACE)
    yield cluster
    cluster.close()
    if not os.environ.get("E2E_KEEP"):
        kubectl.delete_namespace(NAMESPACE, wait_s=0)


def put_secret(kubectl, files):
    data = {name: base64.b64encode(value).decode() for name, value in files.items()}
    meta = {"name": "issued", "namespace": NAMESPACE}
    kubectl.apply({"apiVersion": "v1", "kind": "Secret", "metadata": meta, "data": data})


def test_bundle_with_only_an_intermediate__all_links_work_and_a_bad_renewal_is_refused(
    cluster, kubectl
):
    team = intermediate()
    put_secret(kubectl, leaf(team, HOSTS).files(team))
    tls = {"enabled": True, "secretName": "issued"}
    cluster.apply(small_spec(image=NODE_IMAGE, tls=tls, redis={"replicas": 2}))
    cluster.wait_settled()
    wait_until(
        "the standby replicates",
        lambda: cluster.status()["redis"].get("state") == "replicated",
        300,
    )
    make_pod(cluster)
    for command in (("queue", "create", "orders"), ("cache", "set", "greeting", "hello")):
        kubectl("-n", NAMESPACE, "exec", POD, "--", "dss", *command)

    installed = cluster.secret("lock-identity")
    put_secret(kubectl, leaf(ca("servers", team, SERVER_ONLY), HOSTS).files(team))
    wait_until(
        "the operator refuses the Secret",
        lambda: cluster.condition("Degraded", "reason") == "CertificatesUnusable",
        120,
    )
    assert "clientAuth" in cluster.condition("Degraded", "message")
    assert cluster.secret("lock-identity") == installed
    assert cluster.condition("Ready") == "True"
