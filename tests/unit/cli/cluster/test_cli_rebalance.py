"""`dss members` for queue nodes, against a fake node: the plan, progress and exit codes."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from dss.cli.cluster import rebalance
from helpers.fakes.http_node import Node, dss

OLD = ["queue-1", "queue-2", "queue-3"]
NEW = ["queue-4", "queue-2", "queue-3"]
PLAN = {"partitions": 2, "copies": 6, "new_copies": [{"partition": 1, "to": "queue-4"}]}


def row(partition: int, replicas: list[str], voters: list[str], *missing: str) -> dict[str, Any]:
    """Return a partition's entry as its leader reports it."""
    return {
        "partition": partition, "group": 16 + partition, "replicas": replicas,
        "preferred_leader": replicas[0], "leader": "queue-2", "voters": voters,
        "missing": list(missing), "bytes": 5_000_000 * (partition + 1),
    }  # fmt: skip


BEFORE = [row(0, OLD, OLD), row(1, OLD, OLD)]
UNDER_WAY = [row(0, OLD, OLD), row(1, NEW, [*OLD, "queue-4"])]
AFTER = [row(0, OLD, OLD), row(1, NEW, sorted(NEW))]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Node]]:
    """Start one fake node that plays the whole cluster. Each poll sees the next of `views`."""
    nodes: list[Node] = []

    def start(change: str, reply: tuple[int, Any], *views: list[dict[str, Any]]) -> Node:
        left = list(views)
        monkeypatch.setattr(
            rebalance.time, "sleep", lambda _: left.pop(0) if len(left) > 1 else None
        )
        node = Node(
            {
                "GET /v1/cluster": lambda _: (200, {"nodes": listed}),
                "GET /v1/partitions": lambda _: (200, {"items": left[0]}),
                change: reply,
            }
        )
        nodes.append(node)
        roles = {"lock-1": "lock"} | {f"queue-{n}": "queue" for n in range(1, 5)}
        listed = [{"id": name, "role": role, "url": node.url} for name, role in roles.items()]
        return node

    yield start
    for node in nodes:
        node.shutdown()
        node.server_close()


def writes(node: Node) -> list[tuple[str, Any]]:
    return [(line, body) for line, body in node.requests if not line.startswith("GET")]


def test_dry_run__prints_the_plan_and_does_not_wait(
    cluster: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = cluster("POST /v1/queue-nodes", (200, PLAN), BEFORE)
    assert dss(node, "members", "add", "queue-4", "--dry-run") == 0
    assert writes(node) == [("POST /v1/queue-nodes", {"node_id": "queue-4", "dry_run": True})]
    assert capsys.readouterr().out == (
        "1 of 6 replicas (16.7 %) will be copied to queue-4: 10.0 MB, about 600 ms\n"
    )
    assert dss(node, "members", "add", "queue-4", "--dry-run", "--json") == 0
    assert json.loads(capsys.readouterr().out) == PLAN


def test_add__waits_for_the_new_voter_even_if_leaders_have_the_old_table(
    cluster: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    polls = [BEFORE, BEFORE, UNDER_WAY, AFTER]
    node = cluster("POST /v1/queue-nodes", (200, PLAN), *polls)
    assert dss(node, "members", "add", "queue-4") == 0
    assert writes(node) == [("POST /v1/queue-nodes", {"node_id": "queue-4", "dry_run": False})]
    first, last = capsys.readouterr().out.splitlines()
    assert first.startswith("1 of 6 replicas")
    assert last.startswith("queue-4 now hosts its share of the partitions (")
    assert node.replies["GET /v1/partitions"](None) == (200, {"items": AFTER})  # type: ignore[operator]


def test_remove__reports_when_the_node_can_be_shut_down(
    cluster: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = cluster("POST /v1/queue-nodes/queue-1/remove", (200, PLAN), UNDER_WAY, AFTER)
    assert dss(node, "members", "remove", "queue-1") == 0
    assert writes(node) == [("POST /v1/queue-nodes/queue-1/remove", {"dry_run": False})]
    assert "queue-1 hosts no partitions and can be shut down" in capsys.readouterr().out


def test_replace__waits_until_its_new_disk_votes(
    cluster: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    """A node with a new disk keeps its name, so the list of voters alone looks complete."""
    plan = PLAN | {"new_copies": [{"partition": p, "to": "queue-1"} for p in (0, 1)]}
    lost = [row(0, OLD, OLD, "queue-1"), row(1, OLD, OLD, "queue-1")]
    half = [BEFORE[0], row(1, OLD, ["queue-2", "queue-3"], "queue-1")]
    node = cluster("POST /v1/queue-nodes/queue-1/replace", (200, plan), lost, half, BEFORE)
    assert dss(node, "members", "replace", "queue-1", "--wait", "0") == 75
    assert "0 of 2 partitions are in place" in capsys.readouterr().err
    assert dss(node, "members", "replace", "queue-1") == 0
    assert "queue-1 has recovered all its replicas" in capsys.readouterr().out
    assert node.replies["GET /v1/partitions"](None) == (200, {"items": BEFORE})  # type: ignore[operator]


def test_wait_times_out__exit_75_with_a_hint(
    cluster: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = cluster("POST /v1/queue-nodes", (200, PLAN), UNDER_WAY)
    assert dss(node, "members", "add", "queue-4", "--wait", "0") == 75
    output = capsys.readouterr()
    assert "1 of 2 partitions are in place" in output.err
    assert "continue in the background" in output.err
    assert f"ring --endpoints {node.url}" in output.err
    assert dss(node, "members", "add", "queue-4", "--wait", "0", "--json") == 75
    output = capsys.readouterr()
    assert (json.loads(output.err)["code"], output.out) == ("moving", "")


def test_empty_plan__is_reported(
    cluster: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = cluster("POST /v1/queue-nodes", (200, PLAN | {"new_copies": []}), AFTER)
    assert dss(node, "members", "add", "queue-4") == 0
    assert capsys.readouterr().out.startswith("no replicas need to move\n")


def test_rejected_change__prints_the_nodes_message(
    cluster: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    problem = {"code": "too_few", "detail": "add another one first"}
    node = cluster("POST /v1/queue-nodes/queue-1/remove", (409, problem), BEFORE)
    assert dss(node, "members", "remove", "queue-1") == 1
    assert "add another one first" in capsys.readouterr().err


def test_dry_run_for_a_lock_node__wrong_usage_and_nothing_is_done(
    cluster: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = cluster("DELETE /v1/raft/members/lock-1", (200, {}), BEFORE)
    assert dss(node, "members", "remove", "lock-1", "--dry-run") == 2
    assert "lock-1 is not a queue node" in capsys.readouterr().err
    assert writes(node) == []
