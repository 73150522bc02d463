"""The ring buffer of request rates, errors and latencies."""

from dss.server.common.internal_limits import TRAFFIC_SAMPLES_MAX
from dss.server.observe.metrics import SECONDS_BUCKETS, Histogram, Registry
from dss.server.observe.traffic import Traffic, TrafficSample


def route(traffic, status=200, timed=True):
    histogram = Histogram(SECONDS_BUCKETS)
    traffic.include(histogram, status, timed=timed)
    return histogram


def test_sample__adds_http_and_streams_and_covers_only_its_own_step():
    traffic = Traffic(Registry())
    for status in (200, 404, 409, 429, 503):
        route(traffic, status).observe(0.002)
    traffic.streams.requests.inc(10)
    traffic.streams.error_counter(504).inc()
    traffic.sample(5_000)
    traffic.sample(10_000)
    busy, idle = traffic.since(0)
    assert (busy.at_ms, busy.requests, busy.errors) == (5_000, 15, 3)
    assert idle == TrafficSample(10_000, 0, 0, None, None)
    assert traffic.since(5_000) == [idle]


def test_latency__merges_both_transports_and_ignores_requests_that_wait():
    traffic = Traffic(Registry())
    fast, slow, polls = traffic.streams.latency, route(traffic), route(traffic, timed=False)
    for histogram, count, seconds in ((fast, 90, 0.00007), (slow, 10, 0.02), (polls, 500, 20)):
        for _ in range(count):
            histogram.observe(seconds)
    traffic.sample(5_000)
    slow.observe(100)
    traffic.sample(10_000)
    mixed, beyond_the_last_bucket = traffic.since(0)
    assert 0.05 < mixed.p50_ms <= 0.1
    assert 10 < mixed.p99_ms <= 25
    assert beyond_the_last_bucket.p99_ms == 30_000


def test_samples__are_bounded_and_stay_in_order_when_the_clock_is_set_back():
    traffic = Traffic(Registry())
    for step in range(1, 1_001):
        traffic.sample(step * 5_000)
    assert len(traffic.since(0)) == TRAFFIC_SAMPLES_MAX
    traffic.sample(990 * 5_000)
    assert [each.at_ms // 5_000 for each in traffic.since(987 * 5_000)] == [988, 989, 990]
