"""When a node's disk counts as slow or stalled."""

from unittest import mock

import pytest

from dss.server.common.internal_limits import DISK_CHECK_MS
from dss.server.consensus.disk_policy import (
    DISK_RECOVERY_MS,
    STALLED_CHECKS,
    Hysteresis,
    is_stalled,
)
from dss.server.consensus.handover import HandoverMonitor
from dss.server.consensus.handover_policy import SLOW_CHECKS, HandoverPolicy, Situation
from dss.server.transport.heartbeats import DiskSample, Vitals

THREE = [("b", "c")]


def disks(*sync_ms, age_ms=0):
    return {name: DiskSample(ms, age_ms) for name, ms in zip("bcde", sync_ms, strict=False)}


class DiskPolicy:
    """Both verdicts on a disk."""

    def __init__(self):
        self.stalled, self.handover = Hysteresis(STALLED_CHECKS), HandoverPolicy()


def verdict(policy, usual_ms, running_ms, groups, peers, checks=SLOW_CHECKS):
    situation = Situation(
        node_id="a", groups=groups, sync_ms=usual_ms, own=Vitals(), disks=peers, vitals={}
    )
    for _ in range(checks):
        policy.stalled.update(is_stalled(max(usual_ms, running_ms), groups, peers))
        policy.handover.update(0, situation)
    return "stalled" if policy.stalled.is_set else policy.handover.cause.removeprefix("disk_")


CASES = {
    "slow alone": (200, 0, THREE, disks(3, 3), "slow"),
    "hung alone": (3, 1_500, THREE, disks(3, 3), "stalled"),
    "seconds for each sync": (2_000, 0, THREE, disks(3, 3), "stalled"),
    "cloud volume beside local disks": (8, 0, THREE, disks(0, 0), ""),
    "all slow": (200, 0, THREE, disks(150, 220), ""),
    "all hung": (3, 9_000, THREE, disks(8_000, 8_500), ""),
    "peers have not synced since the stall": (3, 1_500, THREE, disks(3, 3, age_ms=1_500), ""),
    "two of three slow": (200, 0, THREE, disks(3, 200), ""),
    "a peer is down": (3, 9_000, THREE, disks(3), ""),
    "one of five is down": (3, 9_000, [tuple("bcde")], disks(3, 3, 3), "stalled"),
    "two of five are down": (3, 9_000, [tuple("bcde")], disks(3, 3), ""),
    "single node": (2_000, 60_000, [()], {}, ""),
    "one replica for each partition": (2_000, 60_000, [()], disks(3, 3), ""),
    "two voters": (2_000, 60_000, [("b",)], disks(3), ""),
}


@pytest.mark.parametrize("case", CASES)
def test_disk__is_judged_against_a_quorum_of_peers(case):
    *inputs, expected = CASES[case]
    assert verdict(DiskPolicy(), *inputs) == expected


@pytest.mark.parametrize(("lag_of_b", "targets"), [(0, ["b", "c"]), (5_000, ["c", "c"])])
def test_handover_fails__is_retried_after_a_backoff_with_a_current_follower(lag_of_b, targets):
    host = mock.MagicMock()
    host.settings.election_max_ms = 900
    host.engine.groups[0].raft.follower_lags.return_value = {"b": lag_of_b, "c": 1}
    monitor = HandoverMonitor(host, None, mock.Mock())
    for now_ms in range(0, 5_000, DISK_CHECK_MS):
        host.now_ms.return_value = now_ms
        monitor._hand_over(0, ["b", "c"])
    assert [call.args[1] for call in host.transfer.call_args_list] == targets


def test_short_findings__change_nothing():
    policy, peers = DiskPolicy(), disks(3, 3)
    for _ in range(10):
        assert not verdict(policy, 3, 5_000, THREE, peers, checks=1)
        assert not verdict(policy, 200, 0, THREE, peers, checks=SLOW_CHECKS - 1)


def test_slow_disk__recovers_only_after_an_unbroken_normal_period():
    policy, peers, checks = DiskPolicy(), disks(3, 3), DISK_RECOVERY_MS // DISK_CHECK_MS
    assert verdict(policy, 200, 0, THREE, peers) == "slow"
    for _ in range(3):
        assert verdict(policy, 3, 0, THREE, peers, checks=checks - 1) == "slow"
        verdict(policy, 200, 0, THREE, peers, checks=1)
    assert not verdict(policy, 3, 0, THREE, peers, checks=checks)
