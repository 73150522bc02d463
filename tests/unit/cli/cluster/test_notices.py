"""What `dss status` mentions without failing: overload, dead letters and unserved queues."""

import json

import pytest

from helpers.fakes.http_node import dss

LIST = r"GET /v1/queues\?sort=(dead|age)&limit=\d+"
IDLE = {"name": "jobs", "ready": 0, "dead": 0, "consumers": 0, "oldest_ready_age_ms": 9_000}


@pytest.fixture
def status(serve, capsys):
    """Return a function that runs `dss status` on a healthy cluster with these replies."""

    def run_status(listing, report=None, *options):
        listed = []
        groups = [{"group_id": 1, "role": "leader", "term": 1}]
        for name in ("queue-1", "lock-1"):
            role = name.partition("-")[0]
            replies = {
                "GET /v1/cluster": (200, {"node_id": name, "role": role, "nodes": listed}),
                "GET /readyz": (200, {}),
                "GET /v1/raft/status": (200, {"groups": groups}),
            }
            if role == "queue":
                replies |= {LIST: listing, "GET /v1/node": (200, report or {})}
            node = serve(replies)
            listed.append({"id": name, "role": role, "url": node.url, "up": True})
        assert dss(node, "status", *options) == 0
        return capsys.readouterr().out

    return run_status


def notices(status, listing, report=None):
    summary = json.loads(status(listing, report, "--json"))
    assert summary["problems"] == []
    return [(notice["kind"], notice["name"]) for notice in summary["notices"]]


@pytest.mark.parametrize(
    ("fields", "kinds"),
    [
        ({}, []),
        ({"ready": 2}, ["no_worker"]),
        ({"ready": 2, "dead": 1}, ["dead_letters", "no_worker"]),
        ({"ready": 2, "consumers": 1}, []),
        ({"ready": 2, "consumers": None}, []),
        ({"ready": 2, "paused": True}, []),
        ({"ready": 2, "leaderless_partitions": 1}, []),
        ({"ready": 2, "name": "shop/dss.bindings"}, []),
        ({"ready": 2, "dead_from_others": 2}, ["dead_letters"]),
        ({"ready": 2, "dead_from_others": 2, "consumers": 1}, []),
    ],
)
def test_queue__gets_these_notices(status, fields, kinds):
    assert notices(status, (200, {"items": [IDLE | fields]})) == [(kind, "jobs") for kind in kinds]


@pytest.mark.parametrize(("ago_ms", "is_shown"), [(0, True), (9_000, True), (600_000, False)])
def test_overload__is_mentioned_for_a_while(status, ago_ms, is_shown):
    found = notices(status, (200, {"items": []}), {"overloaded_ago_ms": ago_ms})
    assert found == [("overload", "queue-1")] * is_shown


@pytest.mark.parametrize(("code", "is_shown"), [(403, False), (422, False), (503, True)])
def test_refused_list__is_mentioned_only_if_the_node_has_failed(status, code, is_shown):
    assert notices(status, (code, {})) == [("queues_unchecked", None)] * is_shown


def test_many_queues__give_few_lines_with_the_most_dead_letters_first(status):
    items = [IDLE | {"name": f"q {n}", "ready": 1, "dead": n} for n in range(200)]
    lines = [line for line in status((200, {"items": items})).splitlines() if "note: " in line]
    assert len(lines) == 12
    assert lines[0].endswith("199 dead letters. See why: dss queue peek 'q 199' --dead")
    assert "more queues have no worker" in lines[-1]
