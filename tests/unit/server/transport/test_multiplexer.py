"""Two multiplexers on a simulated bottleneck: delays, throughput, order and limits."""

import heapq
import itertools
import random
from functools import partial

import pytest

from dss.server.core.raft.messages import AppendRequest, Entry, Heartbeat
from dss.server.transport.multiplexer import Multiplexer
from dss.server.transport.wire import Cast, Fragment, encode_frame, stream_of


def append(group, size, index=1):
    return AppendRequest(group, 1, index - 1, 1, 0, (Entry(index, 1, 1, 0, bytes(size)),))


class Path:
    """A connection whose ends read only every `poll_s`."""

    def __init__(self, bytes_per_s, round_trip_s, poll_s=1e-4, election_ms=300):
        self.rate, self.delay_s, self.poll_s = bytes_per_s, round_trip_s / 2, poll_s
        self.now_s, self.free_s, self.events, self.order = 0, [0, 0], [], itertools.count()
        self.ends = [
            Multiplexer(partial(self.write, to), lambda: self.now_s, election_ms) for to in (1, 0)
        ]
        self.send, self.arrivals = self.ends[0].send, []

    def write(self, to, frame):
        packet = max(1_500, self.rate // 200)
        for left in range(len(frame), 0, -packet):
            self.free_s[to] = max(self.free_s[to], self.now_s) + min(left, packet) / self.rate
            due_s = ((self.free_s[to] + self.delay_s) // self.poll_s + 1) * self.poll_s
            body = frame[4:] if left <= packet else b""
            heapq.heappush(self.events, (due_s, next(self.order), to, min(left, packet), body))

    def advance(self, seconds):
        end_s = self.now_s + seconds
        while self.events and self.events[0][0] <= end_s:
            self.now_s, _, to, size, body = heapq.heappop(self.events)
            if body:
                self.arrivals += [(self.now_s, one) for one in self.ends[to].on_frame(body)]
            self.ends[to].on_read(size, is_mid_frame=not body)
        self.now_s = end_s

    def heartbeat_delay_s(self, seconds):
        """Send heartbeats for some time, and return their longest wait in the network's queue."""
        for _ in range(20 * seconds):
            self.send([Heartbeat(1, 1, 0, round(1_000 * self.now_s))])
            self.advance(0.05)
        waits_s = [at - m.context / 1_000 for at, m in self.arrivals if type(m) is Heartbeat]
        return max(waits_s) - self.delay_s


@pytest.mark.parametrize("rate", [125_000, 1_250_000, 5_000_000])
@pytest.mark.parametrize(("round_trip_s", "share"), [(0, 0.9), (0.07, 0.85), (0.2, 0.35)])
def test_saturated_link__is_used_and_delays_heartbeats_little(rate, round_trip_s, share):
    path = Path(rate, round_trip_s)
    path.send([append(group, rate) for group in range(5)])
    assert path.heartbeat_delay_s(5) < 0.17
    assert path.ends[1].received_bytes > share * 5 * rate


def test_link_becomes_slow_while_idle__its_large_window_is_forgotten():
    path = Path(10**9, 0)
    path.send([append(1, 4_000_000)])
    path.heartbeat_delay_s(1)
    path.rate = 1_000_000
    path.send([append(1, 1_000_000)])
    assert path.heartbeat_delay_s(2) < 0.17


@pytest.mark.parametrize("timing", [(0, 0.1), (0.15, 1e-4), (0.3, 1e-4, 1_000)])
def test_fast_link_to_a_busy_or_distant_peer__keeps_up_with_a_steady_load(timing):
    path = Path(10**9, *timing)
    for _ in range(500):
        path.send([append(1, 20_000)])
        path.advance(0.01)
    assert len(path.arrivals) > 450


def test_bursts_on_a_fast_link__prolong_no_timeout():
    path = Path(10**8, 0.001)
    for _ in range(3):
        path.send([append(1, 100_000)])
        path.heartbeat_delay_s(1)
    assert all(end.stalled_s(1) > 3 for end in path.ends)


def test_small_entry__does_not_wait_for_another_group():
    path = Path(1_000_000, 0.07)
    path.send([append(1, 2_000_000), append(2, 100)])
    path.advance(0.3)
    assert [message.group for _, message in path.arrivals] == [2]
    assert all(end.stalled_s(1) < 0.1 < end.stalled_s(3) for end in path.ends)


@pytest.mark.parametrize("seed", range(5))
def test_random_traffic__each_stream_arrives_whole_and_in_order(seed):
    rng, path, sent = random.Random(seed), Path(1_000_000, 0.02), []
    for index in range(100):
        size = int(10 ** rng.uniform(0, 5.3))
        kinds = [append(1, size, index), append(2, size, index), Cast("m", rng.randbytes(size))]
        sent += (batch := rng.sample(kinds, rng.randint(1, 3)))
        path.send(batch)
        path.advance(rng.choice([0, 0.01, 0.1]))
    path.advance(20)
    assert sorted((m for _, m in path.arrivals), key=stream_of) == sorted(sent, key=stream_of)
    assert path.ends[0].queued_bytes == 0


def test_entries_exceed_the_send_buffer__are_dropped_before_the_link_breaks(monkeypatch):
    monkeypatch.setattr("dss.server.common.internal_limits.PEER_OUTBOX_BYTES_MAX", 640_000)
    path = Path(1_000_000, 0)
    path.send([append(group, 40_000, index) for group in range(30) for index in (1, 2, 3)])
    assert path.ends[0].queued_bytes < 560_000
    path.advance(1)
    path.send([retry := append(3, 40_000, 2), later := append(3, 40_000, 3)])
    path.advance(1)
    assert [message for _, message in path.arrivals[-2:]] == [retry, later]


def test_peer_never_completes_its_messages__is_refused(monkeypatch):
    monkeypatch.setattr("dss.server.common.internal_limits.PEER_OUTBOX_BYTES_MAX", 1_000)
    with pytest.raises(ValueError, match="incomplete"):
        Path(1, 0).ends[1].on_frame(encode_frame(Fragment(1, b"\xff" * 2_001))[4:])
