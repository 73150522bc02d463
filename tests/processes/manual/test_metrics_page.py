"""docs/reference/metrics.md describes exactly the metrics that running nodes expose."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from helpers.processes.dss_up import Cluster, request
from tools.generate.render_metrics import node_metrics

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("node", "sections"),
    [
        ("lock-1", ("Every node", "Raft", "Lock nodes")),
        ("queue-1", ("Every node", "Raft", "Queue nodes")),
        ("cache-1", ("Every node", "Cache nodes", "Backing store")),
    ],
)
def test_metrics_page__has_the_names_types_and_labels_that_a_node_exposes(
    cluster: Cluster, node: str, sections: tuple[str, ...]
) -> None:
    documented = {each.name: each for section in sections for each in node_metrics()[section]}
    request("GET", f"{cluster.url(node)}/v1/cluster")  # the first request creates a histogram
    text = request("GET", f"{cluster.url(node)}/metrics").body.decode()
    exposed = {
        family.name + "_total" * (family.type == "counter"): family
        for family in text_string_to_metric_families(text)
        if family.name.startswith("dss_")
    }
    assert exposed.keys() == documented.keys()
    for name, family in exposed.items():
        assert family.type == documented[name].kind, name
        for sample in family.samples:
            assert sample.labels.keys() - {"le"} == set(documented[name].labels), name
