"""A search beside nodes of the last release, which match only substrings of short texts."""

import json

import pytest

from dss.cli.main import main
from helpers.processes.nodes import NodeProcesses
from tools.cluster.http import request

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("replicas", [1, 3])
def test_search__is_exact_or_refused(released, tmp_path, capsys, replicas):
    nodes = NodeProcesses(tmp_path / "data", (1, 3, 0), {"REPLICATION_FACTOR": str(replicas)})
    nodes.env_of("queue-1")["PYTHONPATH"] = str(released)
    try:
        nodes.start()
        old, new, _ = nodes.urls("queue")

        def dss(url, *words):
            capsys.readouterr()
            code = main([*words, "--json", "--endpoints", url])
            out, err = capsys.readouterr()
            return sorted(item["body"] for item in json.loads(out)["items"]) if code == 0 else err

        queue = f"{new}/v1/queues/jobs"
        nodes.until(lambda: request("PATCH", queue, {"partitions": 8}).status < 300, "the queue")
        messages = [{"body": body, "key": str(key)} for key in range(30) for body in (42, 142)]
        sent = request("POST", f"{queue}/messages", {"messages": messages}).body["results"]
        assert all(result["ok"] for result in sent)

        search = ("queue", "peek", "jobs", "--max", "100", "--search", "42")
        assert "upgrade the nodes" in dss(old, *search)
        if replicas == 1:
            assert "runs an older release" in dss(new, *search)
            assert "runs an older release" in dss(new, *search, "--substring")
        else:  # The new node reads its own replicas.
            nodes.until(lambda: dss(new, *search) == [42] * 30, "the replicas have all messages")
            assert dss(new, *search, "--substring") == [42] * 30 + [142] * 30
    finally:
        nodes.stop()
