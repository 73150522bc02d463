"""How `dss backup` downloads a partition's payloads when nodes fail or respond wrongly."""

import pytest

from dss.base.errors import EXIT_TRY_AGAIN
from dss.cli.backup.group_states import StateFetcher
from dss.cli.common.http import CliError, HttpClient
from dss.server.storage.manifest import digest
from dss.server.storage.payloads import encode_file
from helpers.fakes.http_node import Node

GROUP = 16
STATUS = "GET /v1/raft/status"
PAYLOADS = f"GET /v1/raft/groups/{GROUP}/payloads.*"
STOPPING = 503, {"code": "unavailable", "detail": "the node is stopping"}


def part(after, through, group=GROUP):
    return 200, b"".join(encode_file(group, after, through, {through: b"x"}))


def status(role):
    return 200, {"groups": [{"group_id": GROUP, "role": role}]}


@pytest.fixture
def nodes():
    """Return a partition's leader and a follower."""
    found = [
        Node(
            {
                "GET /v1/cluster": (200, {"cluster_id": "c", "nodes": []}),
                STATUS: status(role),
                f"GET /v1/raft/groups/{GROUP}/state.*": (200, b"state"),
                PAYLOADS: part(0, 4),
            }
        )
        for role in ("leader", "follower")
    ]
    for node in found:
        node.response_headers = {
            "DSS-Cluster-Id": "c", "DSS-SHA256": digest(b"state"), "DSS-Index": "1",
            "DSS-Log-Ms": "1",
        }  # fmt: skip
    yield found
    for node in found:
        node.shutdown()
        node.server_close()


def fetcher_after_state(nodes, wait_s=60):
    fetcher = StateFetcher(HttpClient([node.url for node in nodes]), wait_s)
    assert fetcher.state(GROUP)[1] == b"state"
    return fetcher


def test_node_fails_midway__the_download_continues_from_the_new_leader(nodes):
    old, new = nodes
    fetcher = fetcher_after_state(nodes)
    assert fetcher.payloads(GROUP, 0, 9) == (4, {4: b"x"})
    old.replies |= {STATUS: STOPPING, PAYLOADS: STOPPING}
    new.replies |= {STATUS: status("leader"), PAYLOADS: part(4, 9)}
    assert fetcher.payloads(GROUP, 4, 9) == (9, {9: b"x"})
    assert new.requests[-1][0].endswith("&after=4&through=9")


def test_release__reaches_every_node_that_was_read_even_if_one_refuses(nodes):
    old, new = nodes
    fetcher = fetcher_after_state(nodes)
    query = old.requests[-1][0].partition("?")[2]
    old.replies |= {STATUS: STOPPING, PAYLOADS: STOPPING, "DELETE .*": (404, {})}
    new.replies |= {STATUS: status("leader"), "DELETE .*": (204, b"")}
    fetcher.payloads(GROUP, 0, 9)
    assert query in new.requests[-1][0]
    fetcher.release(GROUP)
    for node in nodes:
        assert node.requests[-1][0] == f"DELETE /v1/raft/groups/{GROUP}/hold?{query}"


def test_no_node_supplies_the_payloads__the_error_is_retryable_and_gives_the_reason(nodes):
    fetcher = fetcher_after_state(nodes, wait_s=0)
    nodes[0].replies[PAYLOADS] = STOPPING
    with pytest.raises(CliError, match=r"no backup was created.*the node is stopping") as failed:
        fetcher.payloads(GROUP, 0, 9)
    assert failed.value.exit_code == EXIT_TRY_AGAIN


@pytest.mark.parametrize(
    ("reply", "words"),
    [
        (part(1, 4), "another range"),
        (part(0, 0), "another range"),
        (part(0, 10), "another range"),
        (part(0, 4, GROUP + 1), "checksum mismatch"),
        ((200, b"<html>"), "page table is missing"),
    ],
    ids=["later start", "no progress", "later end", "other group", "other content"],
)
def test_wrong_response__is_an_error_that_names_the_node(nodes, reply, words):
    fetcher = fetcher_after_state(nodes)
    nodes[0].replies[PAYLOADS] = reply
    with pytest.raises(CliError, match=f"{words} from {nodes[0].url}"):
        fetcher.payloads(GROUP, 0, 9)


def test_node_of_another_cluster__its_payloads_are_refused(nodes):
    fetcher = fetcher_after_state(nodes)
    nodes[0].response_headers["DSS-Cluster-Id"] = "other"
    with pytest.raises(CliError, match="is not in cluster 'c'"):
        fetcher.payloads(GROUP, 0, 9)


def test_leader_changes_before_the_export__the_state_comes_from_the_new_one(nodes):
    old, new = nodes
    fetcher = StateFetcher(HttpClient([old.url, new.url]), 60)
    old.replies, new.replies[STATUS] = {".*": STOPPING}, status("leader")
    assert fetcher.state(GROUP)[1] == b"state"
    new.response_headers["DSS-Cluster-Id"] = "other"
    with pytest.raises(CliError, match="is not in cluster 'c'"):
        fetcher.state(GROUP)
