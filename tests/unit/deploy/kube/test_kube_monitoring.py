"""The ServiceMonitors make Prometheus scrape each node once, with the right labels."""

import re
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from dss.deploy.crd import cluster_of_resource
from dss.deploy.kube import ClusterRef, render_objects
from dss.deploy.kube.monitoring import nodes_endpoint, operator_endpoint
from dss.deploy.kube.names import headless_name, peer_host
from dss.deploy.model import HTTP_PORT, ROLES, DSSCluster
from dss.deploy.monitoring.alerts import ALERTS, shared_alerts
from dss.deploy.monitoring.render_prometheus import dns_jobs

Object = dict[str, Any]
NAMES = ("demo", "a", "lock", "demo-lock", "my-queue-nodes")
"""Cluster names. The last four resemble the names of Services and pods, to test the regexes."""


def cluster_and_objects(name: str) -> tuple[DSSCluster, ClusterRef, list[Object]]:
    spec = {"monitoring": {"serviceMonitor": True}}
    cluster = cluster_of_resource({"metadata": {"name": name}, "spec": spec})
    ref = ClusterRef(name=name, namespace="team", uid="u-1")
    return cluster, ref, render_objects(cluster, ref)


def discovered(objects: list[Object], wanted: Object, port: str) -> Iterator[dict[str, str]]:
    """Return the targets of the selected Services, labelled as by Kubernetes service discovery."""
    for service in (each for each in objects if each["kind"] == "Service"):
        name = service["metadata"]["name"]
        if not wanted.items() <= service["metadata"]["labels"].items():
            continue
        if port not in [each["name"] for each in service["spec"]["ports"]]:
            continue
        for workload in (each for each in objects if each["kind"] == "StatefulSet"):
            labels = workload["spec"]["template"]["metadata"]["labels"]
            if not service["spec"]["selector"].items() <= labels.items():
                continue
            for ordinal in range(1, workload["spec"]["replicas"] + 1):
                pod = f"{workload['metadata']['name']}-{ordinal}"
                yield {
                    "__meta_kubernetes_service_name": name,
                    "__meta_kubernetes_pod_name": pod,
                    "job": name,
                    "namespace": "team",
                    "pod": pod,
                }


def relabelled(target: dict[str, str], rules: Sequence[Object]) -> dict[str, str] | None:
    """Apply the subset of Prometheus relabeling that DSS uses. Return None if dropped."""
    found = dict(target)
    for rule in rules:
        names = rule.get("sourceLabels", rule.get("source_labels", []))
        text = ";".join(found.get(name, "") for name in names)
        match = re.fullmatch(rule.get("regex", "(.*)"), text)
        if rule.get("action", "replace") == "keep":
            if match is None:
                return None
        elif match is not None:
            name = rule.get("targetLabel") or rule["target_label"]
            found[name] = match.expand(re.sub(r"\$(\d)", r"\\\1", rule.get("replacement", "$1")))
    return {name: value for name, value in found.items() if not name.startswith("__")}


@pytest.mark.parametrize("name", NAMES)
def test_service_monitor__scrapes_each_node_once_with_the_bundled_prometheus_labels(
    name: str,
) -> None:
    cluster, ref, objects = cluster_and_objects(name)
    (monitor,) = [each for each in objects if each["kind"] == "ServiceMonitor"]
    (endpoint,) = monitor["spec"]["endpoints"]
    targets = discovered(objects, monitor["spec"]["selector"]["matchLabels"], endpoint["port"])
    found = [
        labels
        for target in targets
        if (labels := relabelled(target, endpoint["relabelings"])) is not None
    ]

    jobs = dns_jobs({role: headless_name(ref, role) for role in ROLES})
    expected = []
    for member in cluster.members():
        (job,) = [each for each in jobs if each["job_name"] == f"dss-{member.role}"]
        address = f"{peer_host(ref, member.role, member.ordinal)}:{HTTP_PORT}"
        labels = relabelled({"__address__": address}, job["relabel_configs"])
        assert labels == {"node": member.id}
        expected.append((job["job_name"], member.id, name))
    assert sorted((each["job"], each["node"], each["cluster"]) for each in found) == sorted(
        expected
    )


def test_chart_service_monitor__labels_nodes_like_the_per_cluster_one() -> None:
    *_, objects = cluster_and_objects("demo")
    (monitor,) = [each for each in objects if each["kind"] == "ServiceMonitor"]
    token = {"authorization": {"credentials": {"name": "demo-tokens", "key": "metrics"}}}
    assert monitor["spec"]["endpoints"] == [nodes_endpoint() | token]


def test_operator_series__keep_their_cluster_label_and_have_no_node_label() -> None:
    endpoint = operator_endpoint()
    assert endpoint["honorLabels"] is True
    labels = relabelled({"job": "dss-operator-metrics"}, endpoint["relabelings"])
    assert labels == {"job": "operator"}, 'up{job=~"dss-.*"} are the nodes'


def test_shared_alerts__distinguish_clusters() -> None:
    assert [alert.name for alert in shared_alerts()] == [alert.name for alert in ALERTS]
    for alert in shared_alerts():
        assert "QUORUM" not in alert.expr + alert.summary
        assert alert.summary.startswith("{{ $labels.namespace }}/{{ $labels.cluster }}: ")
        for aggregation in re.findall(
            r"\b(?:sum|max|min|count|avg|group)\b\s*(?=by|\()(\S+ \(\w+, \w+)?", alert.expr
        ):
            assert aggregation == "by (namespace, cluster", alert.expr
