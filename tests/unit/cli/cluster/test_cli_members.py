"""`dss members list` and `dss members replace` for lock nodes."""

import argparse
import json
import re
from typing import Any

import pytest

from dss.base.errors import EXIT_TRY_AGAIN
from dss.cli.cluster import members
from dss.cli.common.http import CliError, Problem

KNOWN = {"up": True, "lost_disk": False}
LOST = {"up": False, "lost_disk": True}
SILENT = {"up": False, "lost_disk": False}


class Response:
    def __init__(self, body: dict[str, Any]) -> None:
        self.body = body

    def json(self) -> dict[str, Any]:
        return self.body


class FakeClient:
    """A fake HttpClient that returns lock-2's entries in both groups, one view per request.

    The last view repeats forever. Without `queue_nodes`, it acts like an older release that lacks
    the queue node routes.
    """

    def __init__(
        self,
        *views: tuple[dict[str, bool], dict[str, bool]],
        queue_nodes: list[dict[str, Any]] | None = None,
    ) -> None:
        self.views = list(views)
        self.queue_nodes = queue_nodes
        self.methods: list[str] = []

    def list_nodes(self) -> list[dict[str, Any]]:
        return [{"id": "lock-2", "role": "lock"}]

    def request(self, role: str, method: str, path: str, body: Any = None, **_: Any) -> Response:
        if path == "/v1/queue-nodes":
            if self.queue_nodes is None:
                raise Problem(404, {"code": "unknown_route"}, "lock-1")
            return Response({"nodes": self.queue_nodes})
        self.methods.append(method)
        if method != "GET":
            self.views = [(KNOWN, KNOWN)]
        rows = self.views.pop(0) if len(self.views) > 1 else self.views[0]
        blank = {
            "node_id": "lock-2",
            "role": "voter",
            "leader": False,
            "lag": 0,
            "last_contact_ms": 1,
            "incarnation": "f" * 32,
        }
        groups = [{"group_id": group, "members": [blank | row]} for group, row in enumerate(rows)]
        return Response({"groups": groups})


def replace(monkeypatch: pytest.MonkeyPatch, fake: FakeClient, wait: float = 5.0) -> int:
    monkeypatch.setattr(members, "http_client", lambda args: fake)
    monkeypatch.setattr(members.time, "sleep", lambda seconds: None)
    return members.replace(argparse.Namespace(node_id="lock-2", wait=wait, json=True))


def test_replace_just_after_the_start__waits_until_the_node_is_reachable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fake = FakeClient((SILENT, SILENT), (LOST, SILENT), (LOST, LOST))
    assert replace(monkeypatch, fake) == 0
    assert fake.methods[:5] == ["GET", "GET", "GET", "DELETE", "POST"]
    assert "lock-2" in capsys.readouterr().out


def test_replace_an_unreachable_node__exit_75_and_nothing_is_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fake = FakeClient((LOST, SILENT))
    with pytest.raises(CliError, match="lock-2 is unreachable from the lock nodes") as refused:
        replace(monkeypatch, fake, wait=0.0)
    assert refused.value.exit_code == EXIT_TRY_AGAIN
    assert fake.methods == ["GET"]


def test_replace_a_healthy_node__nothing_to_replace(monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeClient((KNOWN, KNOWN))
    with pytest.raises(CliError, match="nothing to replace"):
        replace(monkeypatch, fake)
    assert fake.methods == ["GET"]


def test_interrupted_replace__is_completed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fake = FakeClient((KNOWN, LOST))
    assert replace(monkeypatch, fake) == 0
    assert "DELETE" in fake.methods
    assert "lock-2" in capsys.readouterr().out


QUEUE_NODES = [
    {"node_id": "queue-1", "partitions": 32, "incarnation": "a" * 32} | KNOWN,
    {"node_id": "queue-2", "partitions": 0, "incarnation": "b" * 32} | LOST,
]


def ls(monkeypatch: pytest.MonkeyPatch, fake: FakeClient, *, as_json: bool) -> int:
    monkeypatch.setattr(members, "http_client", lambda args: fake)
    return members.list_(argparse.Namespace(json=as_json))


def test_list__the_groups_then_the_queue_nodes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = FakeClient((KNOWN, LOST), queue_nodes=QUEUE_NODES)
    assert ls(monkeypatch, nodes, as_json=False) == 0
    assert "\n\n" not in capsys.readouterr().out, "a pipe gets the groups alone"
    monkeypatch.setattr("dss.cli.cluster.members._is_interactive", lambda: True)
    assert ls(monkeypatch, nodes, as_json=False) == 0
    groups, queue_nodes = capsys.readouterr().out.split("\n\n")
    assert "lock-2" in groups
    assert [re.split("  +", line) for line in queue_nodes.splitlines()[1:]] == [
        ["queue-1", "32", "up", "a" * 8],
        ["queue-2", "0", "disk lost: run dss members replace", "b" * 8],
    ]
    assert ls(monkeypatch, FakeClient((KNOWN, LOST), queue_nodes=QUEUE_NODES), as_json=True) == 0
    document = json.loads(capsys.readouterr().out)
    assert len(document["groups"]) == 2
    assert document["queue_nodes"] == QUEUE_NODES


def test_list_on_older_lock_nodes__only_the_groups(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert ls(monkeypatch, FakeClient((KNOWN, LOST)), as_json=True) == 0
    assert list(json.loads(capsys.readouterr().out)) == ["groups"]
    assert ls(monkeypatch, FakeClient((KNOWN, LOST)), as_json=False) == 0
    assert "lock-2" in capsys.readouterr().out
