"""Only the cluster's Prometheus learns the names of queues from the nodes' metrics."""

import pytest
from e2e_dss import Cluster, small_spec
from e2e_kubectl import forwarded
from e2e_operator import NODE_IMAGE

from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-metrics"


@pytest.fixture
def cluster(kubectl, operator):
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    found = Cluster(kubectl, "shop", NAMESPACE)
    monitoring = {"grafana": {"enabled": False}}
    found.apply(small_spec(image=NODE_IMAGE, monitoring=monitoring, tls={"enabled": False}))
    found.wait_settled()
    yield found
    found.close()
    kubectl.delete_namespace(NAMESPACE, wait_s=0)


def test_queue_name__reaches_prometheus_but_no_caller_without_a_token(kubectl, cluster):
    token = cluster.secret("tokens")["metrics"]
    with (
        forwarded(kubectl, NAMESPACE, "service/shop-queue", 8000) as node,
        forwarded(kubectl, NAMESPACE, "service/shop-prometheus", 9090) as prometheus,
    ):

        def prometheus_names_the_queue():
            names = http("GET", f"{prometheus}/api/v1/label/queue/values").json["data"]
            return names == ["payroll"]

        made = http("PUT", f"{node}/v1/queues/payroll", {}, token=cluster.token("client"))
        assert made.status == 201
        wait_until("Prometheus names the queue", prometheus_names_the_queue, 120)
        anonymous = http("GET", f"{node}/metrics").body
        assert b'queue="hidden//' in anonymous
        assert b"payroll" not in anonymous
        assert b"payroll" in http("GET", f"{node}/metrics", token=token).body
        assert http("GET", f"{node}/v1/queues/payroll/messages", token=token).status == 401
