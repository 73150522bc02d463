"""A cluster's own Prometheus reports Pending members and a cache outage until they end."""

import os

import pytest
from e2e_dss import Cluster, small_spec
from e2e_faults import full
from e2e_kubectl import forwarded
from e2e_operator import DEPLOYMENT, NODE_IMAGE, SYSTEM

from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = [pytest.mark.kube, full]

NAMESPACE = "dss-e2e-alerts"
LOCK_DOWN, CACHE_OUTAGE = ("DssNodeDown", "lock-3"), ("DssStoreUnreachable", "")
REDIS_DOWN = ("DssStoreServerDown", "redis-1")


@pytest.fixture
def machines(kubectl):
    names = [node["metadata"]["name"] for node in kubectl.machines()]
    yield names
    kubectl("uncordon", *names)


@pytest.fixture
def cluster(kubectl, operator, machines):
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    found = Cluster(kubectl, "shop", NAMESPACE)
    monitoring = {"grafana": {"enabled": False}}
    # A pair would fail over, and the cache would keep working.
    counts = {"lock": {"replicas": 3}, "redis": {"replicas": 1}}
    found.apply(small_spec(image=NODE_IMAGE, monitoring=monitoring, **counts))
    found.wait_settled()
    yield found
    kubectl("uncordon", *machines)
    scale_operator(kubectl, 1)
    operator.wait()
    if not os.environ.get("E2E_KEEP"):
        kubectl.delete_namespace(NAMESPACE, wait_s=0)


def scale_operator(kubectl, replicas):
    kubectl("-n", SYSTEM, "scale", f"deployment/{DEPLOYMENT}", f"--replicas={replicas}")


def test_lock_node_and_redis_are_pending__alerts_last_until_they_return(kubectl, cluster, machines):
    with forwarded(kubectl, NAMESPACE, "service/shop-prometheus", 9090) as url:

        def series(query):
            found = http("GET", f"{url}/api/v1/query?query={query}").json["data"]["result"]
            return [each["metric"] for each in found]

        def alerts(*states):
            found = [each for each in series("ALERTS") if each["alertstate"] in states]
            return {(each["alertname"], each.get("node", "")) for each in found}

        def active():
            return alerts("pending", "firing")

        expected = {LOCK_DOWN, REDIS_DOWN, CACHE_OUTAGE}
        wait_until("five nodes are scraped", lambda: len(series("dss_build_info")) == 5, 120)
        wait_until("a healthy start", lambda: not expected & active(), 120)
        kubectl("cordon", *machines)
        kubectl("-n", NAMESPACE, "delete", "pod", "shop-lock-3", "shop-redis-1")
        wait_until("the alerts start", lambda: expected <= active(), 70)
        wait_until("the alerts fire", lambda: expected <= alerts("firing"), 240)
        assert "lock-3" not in {each.get("node") for each in series("up")}

        scale_operator(kubectl, 0)
        wait_until("the operator is gone", lambda: not series("dss_operator_member_ready"), 120)
        wait_until("only the operator knew Redis's name", lambda: REDIS_DOWN not in active(), 60)
        assert {LOCK_DOWN, CACHE_OUTAGE} <= alerts("firing")

        kubectl("uncordon", *machines)
        wait_until("the alerts resolve", lambda: not expected & active(), 300)
