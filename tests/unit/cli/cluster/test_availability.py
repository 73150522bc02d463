"""What `dss status` derives from the reports of nodes that all respond."""

import json

import pytest

from helpers.fakes.http_node import dss

QUEUES = ["queue-1", "queue-2", "queue-3"]
FULL = {"problems": {"disk_full": "its disk is full"}}
NO_STORE = {"problems": {"store_unreachable": "its backing store does not respond"}}
FIELDS = ("failed_nodes", "failed_links", "unavailable", "unavailable_partitions", "lease_waits")
STUCK = {"unavailable": ["queues"], "unavailable_partitions": [0]}


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ({}, {}),
        ({"voters": ["lock-1", "lock-4"]}, {"failed_nodes": ["lock-4"]}),
        ({"queue-1": {"links_down": ["queue-2"]}, "queue-2": {"uptime_ms": 10}}, {}),
        ({"cache-2": {"links_silent": ["cache-1"]}}, {"failed_links": [["cache-1", "cache-2"]]}),
        ({"queue-2": FULL}, {"failed_nodes": ["queue-2"]}),
        ({"queue-2": FULL, "queue-3": FULL}, {"failed_nodes": QUEUES[1:], **STUCK}),
        (
            {"queue-1": {"links_down": QUEUES[1:]}},
            {"failed_links": [QUEUES[:2], QUEUES[::2]], **STUCK},
        ),
        ({"cache-1": NO_STORE}, {"failed_links": [["cache-1", "store"]], "unavailable": ["cache"]}),
        (
            {"cache-1": {"unreached_homes": {"cache-3": {"owner": "", "wait_ms": 900}}}},
            {
                "lease_waits": [{"node": "cache-1", "home": "cache-3", "wait_ms": 900}],
                "unavailable": ["cache"],
            },
        ),
    ],
)
def test_reports__give_these_faults_and_exit_code(serve, capsys, reports, expected):
    listed = []
    groups = [{"group_id": 1, "role": "leader", "term": 1, "voters": reports.get("voters", [])}]
    partition = {"partition": 0, "leader": "queue-1", "voters": QUEUES, "missing": []}
    for name in ("lock-1", *QUEUES, "cache-1", "cache-2"):
        role = name.partition("-")[0]
        node = serve(
            {
                "GET /v1/cluster": (200, {"node_id": name, "role": role, "nodes": listed}),
                "GET /v1/node": (200, {"uptime_ms": 60_000, **reports.get(name, {})}),
                "GET /readyz": (200, {}),
                "GET /v1/raft/status": (200, {"groups": groups, "feature_level": 8}),
                "GET /v1/partitions": (200, {"items": [partition]}),
                "GET /v1/cache:stats": (200, {"node": name}),
            }
        )
        listed.append({"id": name, "role": role, "url": node.url, "up": True})
    assert dss(node, "status", "--json") == bool(expected)
    summary = json.loads(capsys.readouterr().out)
    assert {field: summary[field] for field in FIELDS if summary[field]} == expected
