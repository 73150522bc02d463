"""TEST_MODE with real processes: three lock nodes split every vote until one skips an election."""

import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from dss.deploy.model import cluster_of
from dss.deploy.render_local import render_local
from helpers.processes.dss_up import dss, request
from helpers.processes.nodes import NodeProcesses
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

PERIOD_MS = 600
ROUNDS = 6
LOCK_GROUP = 1
TIMING = {
    "HEARTBEAT_MS": "50",
    "ELECTION_MIN_MS": "300",
    "ELECTION_MAX_MS": str(PERIOD_MS),
}


class LockNodes(NodeProcesses):
    """Three `dss node` processes with a TEST_MODE."""

    def __init__(self, data: Path, mode: str) -> None:
        super().__init__(data, (3, 0, 0), {"ALLOW_TEST_MODE": "1", "TEST_MODE": mode, **TIMING})
        self.start(wait=False)

    def groups(self) -> dict[str, dict[str, Any]]:
        """Return the status of the lock group from each member that responds."""
        found = {}
        for name in self.nodes:
            reply = request("GET", f"{self.url(name)}/v1/raft/status", timeout=5)
            for group in reply.body["groups"] if reply.status == 200 else ():
                if group["group_id"] == LOCK_GROUP:
                    found[name] = group | {"boot_id": reply.body["boot_id"]}
        return found

    def leader(self) -> str | None:
        """Return the leader if all three members agree on it, or else None."""
        leaders = [group["leader"] for group in self.groups().values()]
        return leaders[0] if len(leaders) == 3 and len(set(leaders)) == 1 else None

    def assert_splits_for(self, rounds: int) -> None:
        """Assert that `rounds` terms pass without a leader, while all vote for themselves."""
        first = self.until(lambda: _campaigning(self.groups()), "elections", 40)
        candidates = set()

        def risen() -> bool:
            groups = self.groups()
            assert all(g["role"] != "leader" for g in groups.values()), f"a leader\n{self.report()}"
            candidates.update(n for n, g in groups.items() if g["voted_for"] == n)
            return max(group["term"] for group in groups.values()) >= first + rounds

        wait_until("terms rise", risen, 10 * rounds * PERIOD_MS / 1000)
        assert candidates == set(self.nodes)

    def backoff(self, name: str) -> dict[str, Any]:
        boot_id = self.groups()[name]["boot_id"]
        body = {"group_id": LOCK_GROUP, "boot_id": boot_id}
        reply = request("POST", f"{self.url(name)}/v1/raft/backoff", body)
        assert reply.status == 200, reply
        assert reply.body["wait_ms"] == 2 * PERIOD_MS
        result: dict[str, Any] = reply.body
        return result


def _campaigning(groups: dict[str, dict[str, Any]]) -> int | None:
    """Return the highest term if all three members have campaigned, or else None."""
    terms = [group["term"] for group in groups.values()]
    return max(terms) if len(terms) == 3 and min(terms) > 0 else None


@pytest.fixture
def lock_nodes(tmp_path: Path) -> Iterator[Callable[[str], LockNodes]]:
    made: list[LockNodes] = []

    def make(mode: str) -> LockNodes:
        made.append(LockNodes(tmp_path, mode))
        return made[-1]

    yield make
    for nodes in made:
        nodes.stop(signal.SIGKILL)


@pytest.mark.smoke
def test_split_vote__no_leader_until_one_candidate_backs_off(
    lock_nodes: Callable[[str], LockNodes],
) -> None:
    nodes = lock_nodes("split-vote")
    nodes.assert_splits_for(ROUNDS)
    term = nodes.backoff("lock-2")["term"]
    leader = nodes.until(nodes.leader, "a leader", 10)
    assert leader != "lock-2", "the node that backs off must vote for another"
    time.sleep(3 * PERIOD_MS / 1000)
    groups = nodes.groups()
    assert {group["leader"] for group in groups.values()} == {leader}, "the leader must be stable"
    assert {group["term"] for group in groups.values()} <= set(range(term, term + 5))
    events = {
        name: request("GET", f"{nodes.url(name)}/v1/raft/events?group_id={LOCK_GROUP}").body[
            "items"
        ]
        for name in nodes.nodes
    }
    candidacies = [
        {each["term"] for each in found if each.get("role") == "candidate"}
        for found in events.values()
    ]
    assert set.intersection(*candidacies), "the events must show a term with three candidates"
    assert "backoff" in [each["kind"] for each in events["lock-2"]]


def test_split_vote_no_backoff__only_a_restart_of_one_ends_it(
    lock_nodes: Callable[[str], LockNodes],
) -> None:
    nodes = lock_nodes("split-vote-no-backoff")
    nodes.assert_splits_for(ROUNDS)
    nodes.backoff("lock-2")
    nodes.assert_splits_for(ROUNDS)
    nodes.restart("lock-3")
    leader = nodes.until(nodes.leader, "a leader", 15)
    assert leader != "lock-3", "the restarted node must miss a round and vote for another"


def test_test_mode_without_permission__refused_with_one_line_and_exit_code_78(
    tmp_path: Path,
) -> None:
    [node] = [n for n in render_local(cluster_of(1, 1, 1), tmp_path) if n.role == "lock"]
    ended = dss("node", env=node.env | {"TEST_MODE": "split-vote"})
    assert ended.returncode == 78
    assert "ALLOW_TEST_MODE=1" in ended.stderr
    assert len(ended.stderr.splitlines()) == 1
