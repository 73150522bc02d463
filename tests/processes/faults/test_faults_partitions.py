"""Lock nodes under network faults: full and one-way partitions, slow links and split clusters."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from fault_lock_scenario import lock_scenario, running_cluster

from dss.client import sync
from helpers.processes.dss_up import request
from helpers.processes.fault_cluster import FaultCluster
from helpers.processes.fault_proxy import DROP, HOLD, PASS

pytestmark = pytest.mark.faults


@pytest.fixture
def trio(tmp_path: Path) -> Iterator[FaultCluster]:
    yield from running_cluster(tmp_path, 3)


@pytest.fixture
def five(tmp_path: Path) -> Iterator[FaultCluster]:
    yield from running_cluster(tmp_path, 5)


def assert_no_quorum(cluster: FaultCluster, names: list[str]) -> None:
    """Assert that each of these minority nodes quickly answers reads and writes with 503."""
    for name in names:
        url = cluster.url(name)
        for method, path, body in (
            ("POST", "/v1/sessions", {"ttl_ms": 60_000}),
            ("GET", "/v1/locks/x", None),
        ):
            began = time.monotonic()
            reply = request(method, url + path, body, timeout=10)
            took_s = time.monotonic() - began
            assert (reply.status, reply.body["code"]) == (503, "no_quorum"), (name, reply)
            assert took_s < 3, f"{name} took {took_s:.1f} s to refuse {path}"


@pytest.mark.parametrize("mode", [DROP, HOLD])
def test_leader_partitioned__majority_continues_and_old_leader_refuses(
    trio: FaultCluster, mode: str
) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        with scenario.fault(f"leader cut off ({mode})", trio.others(leader)):
            trio.isolate([leader], mode)
            cut_at = time.monotonic()
        assert_no_quorum(trio, [leader])
        assert scenario.monitor.grants_since([leader], cut_at) == 0
        scenario.heal_and_wait(f"leader cut off ({mode})")


def test_leader_cannot_send__new_leader_is_elected(trio: FaultCluster) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        rest = trio.others(leader)
        with scenario.fault("one-way cut: the leader cannot send", rest):
            trio.proxy.change(trio.between([leader], rest), HOLD)
        scenario.heal_and_wait("one-way cut of the leader")


def test_leader_links_reset__new_leader_is_elected(trio: FaultCluster) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        pairs = trio.between([leader], trio.others(leader))
        with scenario.fault("leader's links reset and refused", trio.others(leader)):
            trio.proxy.reset(pairs, refuse=True)
        trio.proxy.reset(pairs, refuse=False)
        scenario.heal_and_wait("leader's links reset")


def test_follower_partitioned__majority_is_unaffected(trio: FaultCluster) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        follower = trio.others(leader)[0]
        with scenario.fault("follower cut off", trio.others(follower)):
            trio.isolate([follower])
        assert_no_quorum(trio, [follower])
        assert trio.leader_of(trio.others(follower)) == leader
        scenario.heal_and_wait("follower cut off")
        assert trio.lock_leader() == leader, "the returning follower deposed the leader"


def test_leader_partitioned__its_clients_keep_their_locks_through_another_node(
    trio: FaultCluster,
) -> None:
    leader = trio.lock_leader()
    with sync.connect(trio.url(leader)) as client, client.lock("kept", ttl=5) as held:
        trio.isolate([leader])
        until = time.monotonic() + 8
        while time.monotonic() < until:
            with client.lock("another", ttl=5):
                held.check()
            time.sleep(0.05)


@pytest.mark.parametrize("inbound", [True, False])
def test_follower_partitioned_one_way__majority_is_unaffected(
    trio: FaultCluster, inbound: bool
) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        follower = trio.others(leader)[0]
        rest = trio.others(follower)
        cut = trio.between(rest, [follower]) if inbound else trio.between([follower], rest)
        title = f"one-way cut: a follower {'receives nothing' if inbound else 'cannot send'}"
        with scenario.fault(title, rest):
            trio.proxy.change(cut, HOLD)
        assert trio.leader_of(rest) == leader
        scenario.heal_and_wait(title)


def test_link_between_two_of_three_cut__the_third_leads_and_all_serve(
    trio: FaultCluster,
) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        other, bridge = trio.others(leader)
        with scenario.fault("leader and one follower cut from each other", trio.names("lock")):
            trio.proxy.change([(leader, other), (other, leader)], DROP)
        assert trio.lock_leader() == bridge
        terms = [
            seen["term"] for n in trio.names("lock") if (seen := trio.lock_group(n)) is not None
        ]
        time.sleep(2)
        after = [
            seen["term"] for n in trio.names("lock") if (seen := trio.lock_group(n)) is not None
        ]
        assert max(after) <= max(terms) + 1, "elections do not stop"
        assert trio.lock_leader() == bridge, "leadership moved again"
        scenario.heal_and_wait("two cut from each other")


def test_slow_links__all_nodes_serve_and_the_leader_is_stable(trio: FaultCluster) -> None:
    with lock_scenario(trio) as scenario:
        names = trio.names("lock")
        pairs = trio.between(names, names)
        with scenario.fault("every link 40 ms slower each way", names):
            trio.proxy.change(pairs, PASS, 40)
        leader = trio.lock_leader()
        time.sleep(2)
        assert trio.lock_leader() == leader
        scenario.heal_and_wait()


def test_five_split_into_two_and_three__the_two_acknowledge_nothing(five: FaultCluster) -> None:
    with lock_scenario(five) as scenario:
        leader = five.lock_leader()
        minority = [leader, five.others(leader)[0]]
        majority = five.others(*minority)
        with scenario.fault("leader and one more cut off", majority):
            five.isolate(minority)
            cut_at = time.monotonic()
        assert_no_quorum(five, minority)
        assert scenario.monitor.grants_since(minority, cut_at) == 0
        scenario.heal_and_wait("two of five cut off")


def test_five_split_three_ways__nothing_is_acknowledged_until_a_majority_reconnects(
    five: FaultCluster,
) -> None:
    with lock_scenario(five) as scenario:
        one, two, rest = (five.names("lock")[at] for at in (slice(0, 2), slice(2, 4), slice(4, 5)))
        five.isolate(one)
        five.isolate(two)
        cut_at = time.monotonic()
        time.sleep(2.5)
        assert_no_quorum(five, five.names("lock"))
        assert scenario.monitor.grants_since(five.names("lock"), cut_at) == 0
        with scenario.fault("three parts, two of which meet again", [*two, *rest], 0.5):
            five.proxy.change(five.between(two, rest) + five.between(rest, two), PASS)
        scenario.heal_and_wait("three parts")
