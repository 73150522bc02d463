"""Generated clusters: leadership ends on a healthy node, after a bounded number of transfers."""

import pickle
import random

import pytest

from dss.server.common.node_problems import DISK_SLOW, NETWORK_SLOW, PROCESS_SLOW
from dss.server.consensus.delay_meter import ROUND_TRIPS, DelayMeter
from dss.server.consensus.handover_policy import THRESHOLDS_MS, HandoverPolicy, Situation
from dss.server.transport.heartbeats import DiskSample, Vitals
from helpers.marks import slow_after

SEEDS = slow_after(2, range(40))


class Cluster:
    """One group whose nodes see each other's previous check. The balancer prefers node `a`."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.names = "abcde"[: self.rng.choice([3, 5])]
        self.policies = {name: HandoverPolicy() for name in self.names}
        self.leader, self.now_ms, self.transfers_ms = "a", 0, []
        self.faults, self.cut = {}, set()
        self.load_cause = None
        self.severity = self.rng.uniform(2, 8)

    def delay_ms(self, name, cause):
        is_slow = self.faults.get(name) == cause or (name, cause) == (self.leader, self.load_cause)
        has_outlier = self.rng.random() < 0.005
        factor = self.severity if is_slow or has_outlier else 0.05
        return int(THRESHOLDS_MS[cause] * factor * self.rng.uniform(0.7, 1.4))

    def peers(self, name):
        return tuple(peer for peer in self.names if peer != name)

    def situations(self):
        far_ms = {name: self.delay_ms(name, NETWORK_SLOW) for name in self.names}
        disks = {name: DiskSample(self.delay_ms(name, DISK_SLOW), 0) for name in self.names}
        vitals = {
            name: Vitals(
                gives_way=bool(policy.cause),
                stall_ms=self.delay_ms(name, PROCESS_SLOW),
                round_trips_ms={
                    peer: far_ms[name] + far_ms[peer]
                    for peer in self.peers(name)
                    if {name, peer} != self.cut
                },
                probation=policy.probation,
            )
            for name, policy in self.policies.items()
        }
        return {
            name: Situation(
                node_id=name,
                groups=[self.peers(name)],
                sync_ms=disks[name].sync_ms,
                own=vitals[name],
                disks=disks,
                vitals=vitals,
            )
            for name in self.names
        }

    def wait(self, seconds, step_ms=200):
        for _ in range(1_000 * seconds // step_ms):
            self.now_ms += step_ms
            seen, leader = self.situations(), self.leader
            for name, policy in self.policies.items():
                policy.update(self.now_ms, seen[name])
            if successors := self.policies[leader].successors(seen[leader], self.peers(leader)):
                self.leader = self.rng.choice(successors)
            elif self.now_ms % 5_000 == 0 and self.policies["a"].can_lead(seen["a"]):
                self.leader = "a"
            if self.leader != leader:
                self.transfers_ms.append(self.now_ms)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_minority_is_slow__a_healthy_node_leads_until_the_faults_end(seed):
    cluster = Cluster(seed)
    rng, names = cluster.rng, cluster.names
    for name in ["a", *rng.sample(names[1:], len(names) // 2 - 1)]:
        cluster.faults[name] = rng.choice(list(THRESHOLDS_MS))
        cluster.wait(rng.randrange(5))
    cluster.wait(60)
    assert cluster.leader not in cluster.faults
    assert len(cluster.transfers_ms) <= len(cluster.faults)
    assert {n: each.cause for n, each in cluster.policies.items() if each.cause} == cluster.faults
    cluster.faults = {}
    cluster.wait(40)
    assert cluster.leader == "a"


@pytest.mark.parametrize("seed", SEEDS)
def test_a_majority_is_slow__nothing_changes(seed):
    cluster = Cluster(seed)
    count = cluster.rng.randint(len(cluster.names) // 2 + 1, len(cluster.names))
    cluster.faults = dict.fromkeys(cluster.names[:count], cluster.rng.choice(list(THRESHOLDS_MS)))
    cluster.wait(60)
    assert not cluster.transfers_ms


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_delays_follow_the_leadership__transfers_become_rare_but_a_real_fault_is_avoided(seed):
    cluster = Cluster(seed)
    cluster.load_cause = (PROCESS_SLOW, NETWORK_SLOW)[seed % 2]
    cluster.wait(7_200, step_ms=1_000)
    per_round = len(cluster.names) + 1
    assert len(cluster.transfers_ms) <= 6 * per_round
    assert sum(at_ms > 3_600_000 for at_ms in cluster.transfers_ms) <= per_round
    cluster.faults, cluster.load_cause = {cluster.leader: cluster.load_cause}, None
    cluster.severity *= 20
    cluster.wait(10)
    assert cluster.leader not in cluster.faults


def test_slow_node_is_the_only_bridge__it_may_lead():
    cluster = Cluster(1)
    assert cluster.names == "abc"
    cluster.faults = {"a": PROCESS_SLOW}
    cluster.wait(10)
    cluster.cut = {"b", "c"}
    cluster.wait(30)
    assert (cluster.leader, len(cluster.transfers_ms)) == ("a", 2)


STALLS = {
    "one long pause": ([0] * 40 + [3_000], 0, False),
    "a pause every two seconds": ([400, *[0] * 7] * 6, 0, True),
    "a CPU limit": ([10, 80, 40, 70] * 12, 20, True),
    "a busy machine": ([5, 30, 10, 20] * 12, 0, False),
    "its own work": ([300] * 30, 450, False),
    "recovered": ([400] * 20 + [0] * 40, 0, False),
}


@pytest.mark.parametrize("case", STALLS)
def test_stalls__count_only_if_they_recur(case):
    lates_ms, cpu_ms, expected = STALLS[case]
    meter, now_ms = DelayMeter(), 0
    for late_ms in lates_ms:
        now_ms += 200 + late_ms
        meter.record_timer(now_ms, late_ms, cpu_ms)
    assert (meter.stall_ms() >= THRESHOLDS_MS[PROCESS_SLOW]) == expected


def test_round_trip__is_the_shortest_of_enough_samples():
    meter = DelayMeter()
    for took_ms in [3, *[500] * (ROUND_TRIPS - 1)]:
        assert meter.round_trips_ms("b") == {"b": None}
        meter.record_round_trip("b", took_ms)
    assert meter.round_trips_ms("b") == {"b": 3}
    meter.record_round_trip("b", 90)
    assert meter.round_trips_ms("b", less_ms=10) == {"b": 80}


@pytest.mark.parametrize("seed", SEEDS)
def test_clear_policy__is_not_changed_by_delays_below_the_thresholds(seed):
    """The monitor skips such updates."""
    rng, policy = random.Random(seed), HandoverPolicy()
    peers = {
        "disks": dict.fromkeys("bc", DiskSample(0, 0)),
        "vitals": dict.fromkeys("bc", Vitals()),
    }
    skipped = 0
    for now_ms in range(0, 400_000, 1_000):
        is_slow = now_ms % 100_000 < 15_000 and rng.random() < 0.8
        own = Vitals(stall_ms=THRESHOLDS_MS[PROCESS_SLOW] - 1 + is_slow)
        is_skipped, before = policy.is_clear and not is_slow, pickle.dumps(policy)
        policy.update(
            now_ms, Situation(node_id="a", groups=[("b", "c")], sync_ms=0, own=own, **peers)
        )
        assert not is_skipped or pickle.dumps(policy) == before
        skipped += is_skipped
    assert skipped
