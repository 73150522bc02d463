"""When fdatasync runs inline, and when in a thread."""

import pytest

from dss.server.consensus.sync_policy import SYNC_WINDOW, THREADED_WINDOWS, SyncPolicy

MS = 1_000_000


def after(*syncs: tuple[int, int], cpu_ns=MS, idle_ns=0) -> SyncPolicy:
    """Return a policy that has recorded the given (count, duration in ns) syncs.

    Before each sync, the event loop computes for `cpu_ns` and waits for `idle_ns`.
    """
    wall = cpu = 0
    policy = SyncPolicy(lambda: wall, lambda: cpu)
    for count, ns in syncs:
        for _ in range(count):
            wall += cpu_ns + idle_ns + ns
            cpu += cpu_ns
            policy.record(ns)
    return policy


@pytest.mark.parametrize(
    ("disk", "syncs", "threaded"),
    [
        ("quick", [(128, MS // 5)], False),
        ("slow", [(128, 2 * MS)], True),
        ("slow as a rule", [(63, MS // 5), (65, 2 * MS)], True),
        (
            "CPU contention: a fifth take a few ms",
            [(102, MS // 5), (26, 5 * MS)],
            False,
        ),
        ("one long stall", [(127, MS // 5), (1, 400 * MS)], False),
        ("stalls again and again", [(100, MS // 5), (28, 20 * MS)], True),
    ],
)
def test_sync_durations__decide_between_inline_and_thread(
    disk: str, syncs: list[tuple[int, int]], threaded: bool
):
    assert sum(count for count, _ in syncs) == SYNC_WINDOW
    assert after(*syncs).threaded is threaded, disk


def test_loop_with_idle_time__only_long_syncs_move_to_a_thread():
    assert not after((SYNC_WINDOW, 2 * MS), idle_ns=2 * MS).threaded
    assert after((SYNC_WINDOW, 2 * MS), cpu_ns=10 * MS, idle_ns=2 * MS).threaded
    assert after((SYNC_WINDOW, 3 * MS), idle_ns=100 * MS).threaded


def test_very_slow_disk__leaves_the_event_loop_at_once_and_does_not_return():
    policy = after((3, 200 * MS))
    for _ in range(2 * SYNC_WINDOW * THREADED_WINDOWS):
        assert policy.threaded
        policy.record(200 * MS)


def test_slow_disk__is_measured_inline_again_later():
    policy = after((SYNC_WINDOW, 2 * MS))
    for _ in range(SYNC_WINDOW * THREADED_WINDOWS):
        assert policy.threaded
        policy.record(0)
    assert not policy.threaded
    for _ in range(SYNC_WINDOW):
        policy.record(MS // 10)
    assert not policy.threaded
