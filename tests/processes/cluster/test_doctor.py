"""`dss doctor` against real processes: healthy clusters, degraded clusters and real split votes."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from dss.cli.common.http import CliError
from dss.cli.main import main
from dss.local.port_owners import holder_of
from helpers.processes.dss_up import Cluster, dss, environment, request
from helpers.processes.free_ports import free_base_port
from helpers.processes.nodes import NodeProcesses
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

WINDOW_S = 10
"""Ten times the maximum election timeout of `dss up` is 9 s."""
SMALL = (3, 1, 1)
SPLIT_VOTE = {"ALLOW_TEST_MODE": "1", "TEST_MODE": "split-vote"}
NO_BACKOFF = {"ALLOW_TEST_MODE": "1", "TEST_MODE": "split-vote-no-backoff"}


def doctor(endpoints: str, *options: str, timeout: float = 150) -> Any:
    window = ("--window", str(WINDOW_S))
    return dss("doctor", "--endpoints", endpoints, *window, *options, timeout=timeout)


def lock_endpoints(cluster: Cluster) -> str:
    return ",".join(cluster.urls("lock"))


def split_votes_began(endpoints: str) -> bool:
    """Return True if all three lock nodes have voted for themselves in both groups."""
    for url in endpoints.split(","):
        reply = request("GET", f"{url}/v1/raft/status", timeout=5)
        if reply.status != 200 or len(reply.body["groups"]) < 2:
            return False
        name = reply.body["node_id"]
        if any(g["voted_for"] != name or g["term"] < 2 for g in reply.body["groups"]):
            return False
    return True


def events(stdout: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stdout.splitlines()]


# --- without split votes ---------------------------------------------------------------------


def test_healthy_cluster__reported_immediately(cluster: Cluster) -> None:
    done = doctor(cluster.endpoints())
    assert done.returncode == 0, done.stdout + done.stderr
    *groups, verdict = done.stdout.splitlines()
    assert [line.split(":")[:2] for line in groups] == [
        ["metadata", " Healthy"], ["locks", " Healthy"],
    ]  # fmt: skip
    assert verdict == "healthy: all lock nodes respond, and each of their Raft groups has a leader"
    assert not done.stderr


@pytest.mark.smoke
def test_queue_and_cache_node_paused__both_are_named(cluster):
    paused = [cluster.pid(name) for name in ("queue-2", "cache-1")]
    for pid in paused:
        os.kill(pid, signal.SIGSTOP)
    try:
        named = "No response from queue-2, cache-1"
        wait_until("both are named", lambda: named in doctor(cluster.endpoints()).stdout, 30)
    finally:
        for pid in paused:
            os.kill(pid, signal.SIGCONT)


def test_other_nodes_cannot_be_probed__the_verdict_is_not_healthy(cluster, capsys):
    with mock.patch("dss.cli.cluster.doctor.probe_cluster", side_effect=CliError("timed out")):
        assert main(["doctor", "--endpoints", cluster.endpoints()]) == 1
    assert "degraded: cannot check the other nodes: timed out" in capsys.readouterr().out


def test_endpoint_of_another_role__finds_the_lock_nodes_by_the_cluster_list(
    cluster: Cluster,
) -> None:
    done = doctor(cluster.url("cache-2"), "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    *diagnoses, verdict = events(done.stdout)
    assert [(e["event"], e["group_id"], e["state"]) for e in diagnoses] == [
        ("diagnosis", 0, "Healthy"), ("diagnosis", 1, "Healthy"),
    ]  # fmt: skip
    assert (verdict["event"], verdict["verdict"], verdict["exit_code"]) == ("verdict", "healthy", 0)


def test_no_node_reachable__exit_code_69_and_one_line() -> None:
    done = doctor(f"http://127.0.0.1:{free_base_port()}")
    assert done.returncode == 69
    assert "connection refused" in done.stderr
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize("window", ["0.5", "ten", "-1"])
def test_invalid_window__refused(window: str) -> None:
    done = dss("doctor", "--window", window)
    assert done.returncode == 2
    assert "--window" in done.stderr


def test_members_that_hang__degraded_then_uncertain_then_healthy(own_cluster: Cluster) -> None:
    own_cluster.counts = dict(zip(own_cluster.counts, SMALL, strict=True))
    own_cluster.start()
    endpoints = lock_endpoints(own_cluster)
    pids = {name: own_cluster.pid(name) for name in own_cluster.names("lock")}
    leader = own_cluster.lock_leader()
    others = [name for name in pids if name != leader]
    try:
        os.kill(pids[others[0]], signal.SIGSTOP)
        wait_until(
            "the doctor reports a missing node", lambda: doctor(endpoints).returncode == 1, 40
        )
        done = doctor(endpoints)
        assert done.returncode == 1, done.stdout
        assert done.stdout.splitlines()[-1].startswith("degraded: locks are available, but")
        assert f"{others[0]}: not responding at {own_cluster.url(others[0])}" in done.stdout
        os.kill(pids[others[1]], signal.SIGSTOP)
        wait_until("the leader loses its quorum", lambda: not _leads(own_cluster, leader), 20)
        done = doctor(endpoints, "--fix")
        assert done.returncode == 75, done.stdout
        assert "locks: Uncertain: " in done.stdout
        assert "Start those nodes first" in done.stdout.splitlines()[-1]
        assert "making" not in done.stdout, "the doctor acted on an uncertain diagnosis"
    finally:
        for name in others:
            os.kill(pids[name], signal.SIGCONT)
    wait_until("healthy again", lambda: doctor(endpoints).returncode == 0, 40)
    assert pids == {name: own_cluster.pid(name) for name in pids}


def _leads(cluster: Cluster, name: str) -> bool:
    return any(g["role"] == "leader" for g in cluster.raft_groups(name) if g["group_id"] == 1)


# --- real split votes ------------------------------------------------------------------------


@pytest.fixture
def splitting(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Yield a `dss up` cluster whose lock nodes split every vote."""
    made = Cluster(tmp_path / "data", SMALL, env=request.param)
    try:
        made.start(wait=False)
        wait_until("split votes", lambda: split_votes_began(lock_endpoints(made)), 60)
        yield made
    finally:
        made.stop()


def kill_until_stuck(cluster: Cluster) -> None:
    """Kill all lock nodes in the same term, until they restart together and split the vote."""
    for attempt in range(10):
        terms = wait_until("one leader of each group", lambda: settled_terms(cluster), 60)
        time.sleep(0.3 * attempt % 1)  # vary the time since the last election
        pids = [cluster.pid(name) for name in cluster.names("lock")]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        groups = wait_until("lock nodes started again", lambda: lock_groups(cluster) or None, 60)
        while not any(group["leader"] for group in groups):
            if groups and all(g["term"] >= terms[g["group_id"]] + 3 for g in groups):
                return
            time.sleep(0.2)
            groups = lock_groups(cluster)
    raise AssertionError(f"no split vote in ten starts\n{cluster.report()}")


def settled_terms(cluster: Cluster) -> dict[int, int] | None:
    """Return each group's term if all members agree on the terms and the leaders, or else None."""
    seen = {(g["group_id"], g["term"], g["leader"]) for g in lock_groups(cluster)}
    settled = len(seen) == 2 and all(leader for _, _, leader in seen)
    return {group_id: term for group_id, term, _ in seen} if settled else None


def lock_groups(cluster: Cluster) -> list[dict[str, Any]]:
    """Return each member's status of groups 0 and 1, or [] unless all three report both."""
    found = [g for name in cluster.names("lock") for g in cluster.raft_groups(name)]
    return found if len(found) == 6 else []  # two groups of three members


@pytest.mark.parametrize("splitting", [SPLIT_VOTE], indirect=True)
def test_split_vote__detected_and_fixed_by_backoff_and_locks_survive(
    splitting: Cluster,
) -> None:
    endpoints = lock_endpoints(splitting)
    watching = subprocess.Popen(
        [sys.executable, "-m", "dss.cli.main", "doctor", "--watch", "--window", str(WINDOW_S),
         "--endpoints", endpoints], stdout=subprocess.PIPE, text=True, env=environment(),
    )  # fmt: skip
    found = doctor(endpoints)
    assert found.returncode == 1, found.stdout + splitting.report()
    assert "locks: ElectionStuck: split vote: lock-1, lock-2 and lock-3 campaigned" in found.stdout
    expected = f"Next: dss doctor --fix --endpoints {endpoints} makes lock-"
    assert expected in found.stdout.splitlines()[-1]

    fixed = doctor(endpoints, "--fix")
    assert fixed.returncode == 0, fixed.stdout + splitting.report()
    assert "locks: making lock-3 back off from the election" in fixed.stdout
    assert "backoff of lock-3: done" in fixed.stdout
    assert "restart" not in fixed.stdout
    assert "locks: recovered: " in fixed.stdout
    splitting.wait_ready()

    watching.send_signal(signal.SIGINT)
    seen = watching.communicate(timeout=120)[0]
    assert watching.returncode == 130
    assert "locks: --fix would now make lock-3 back off from the election" in seen or (
        "metadata: --fix would now make lock-3 back off from the election" in seen
    ), seen
    assert "making" not in seen

    env = {"DSS_ENDPOINTS": splitting.endpoints()}
    taken = dss("lock", "acquire", "kept", "--ttl", "3600", "--json", env=env)
    assert taken.returncode == 0, taken.stderr + splitting.report()
    kill_until_stuck(splitting)
    again = doctor(endpoints, "--fix")
    assert again.returncode == 0, again.stdout + splitting.report()
    assert "backoff of lock-" in again.stdout
    splitting.wait_ready()
    held = request("GET", f"{splitting.url('lock-2')}/v1/locks/kept")
    assert [h["token"] for h in held.body["holders"]] == [json.loads(taken.stdout)["token"]]


@pytest.mark.parametrize("splitting", [NO_BACKOFF], indirect=True)
def test_split_vote_that_survives_backoff__dss_up_restarts_one_process(
    splitting: Cluster,
) -> None:
    before = splitting.pids()
    fixed = doctor(lock_endpoints(splitting), "--fix", "--json")
    assert fixed.returncode == 0, fixed.stdout + splitting.report()
    emitted = events(fixed.stdout)
    actions = [(e["kind"], e["member"]) for e in emitted if e["event"] == "action"]
    [restarted] = [member for kind, member in actions if kind == "restart"]
    assert actions[0] == ("backoff", restarted)
    assert [kind for kind, _ in actions].count("recovered") >= 1
    assert {e["message"] for e in emitted if e["event"] == "outcome"} == {
        f"backoff of {restarted}: done", f"restart of {restarted}: done",
    }  # fmt: skip
    splitting.wait_ready()
    after = splitting.pids()
    assert {name for name in before if before[name] != after[name]} == {restarted}
    assert all(after.values())
    for peer in set(splitting.names("lock")) - {restarted}:
        items = request("GET", f"{splitting.url(peer)}/v1/raft/events").body["items"]
        restarts = [each for each in items if each["kind"] == "restart"]
        assert sorted((e["group_id"], e["member"], e["by"], e["caller"]) for e in restarts) == [
            (group, restarted, "dss doctor --fix", "127.0.0.1") for group in (0, 1)
        ]
        assert "split vote" in restarts[0]["reason"]


class UnsupervisedNodes(NodeProcesses):
    """Nodes that are found by their ports, because a restarted node starts its own successor."""

    def pids(self) -> dict[str, int]:
        return {name: holder_of(self.port(name)).pid for name in self.all_names()}

    def stop(self, number: signal.Signals = signal.SIGKILL) -> int:
        for pid in filter(None, self.pids().values()):
            os.kill(pid, number)
        return super().stop(number)


def test_split_vote_without_a_supervisor__the_restarted_node_comes_back(
    tmp_path: Path,
) -> None:
    nodes = UnsupervisedNodes(tmp_path, (3, 0, 0), NO_BACKOFF)
    try:
        nodes.start(wait=False)
        wait_until("split votes", lambda: split_votes_began(nodes.endpoints()), 60)
        fixed = doctor(nodes.endpoints(), "--fix")
        assert fixed.returncode == 0, fixed.stdout + nodes.report()
        assert "restart of lock-3: done" in fixed.stdout
        assert nodes.nodes["lock-3"].wait(1) == 0
        pids = nodes.pids()
        assert pids["lock-3"] not in (0, nodes.nodes["lock-3"].pid)
        assert pids["lock-1"] == nodes.nodes["lock-1"].pid
        assert pids["lock-2"] == nodes.nodes["lock-2"].pid
        assert nodes.logs["lock-3"]
    finally:
        nodes.stop()
