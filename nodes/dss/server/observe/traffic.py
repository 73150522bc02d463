"""The recent rate, errors and latency of a node's client requests, for `GET /v1/node`.

Requests only update the Prometheus metrics. A timer reads those metrics once per step, and stores
their increase in a ring buffer.
"""

import time
from collections import deque
from collections.abc import Sequence
from typing import Final

import msgspec

from dss.base.tasks import PeriodicTimer
from dss.server.common.internal_limits import TRAFFIC_SAMPLES_MAX, TRAFFIC_STEP_MS
from dss.server.observe.metrics import SECONDS_BUCKETS, Counter, Histogram, Registry

LATENCY_BUCKETS: Final = (0.00005, 0.0001, 0.00025, *SECONDS_BUCKETS)
"""The buckets of HTTP requests, extended downwards because a cache hit on a stream is faster."""
ERROR_STATUS_MIN: Final = 429
"""The API's statuses from this one up (429 and 5xx) report a failure of the service."""
_TIMER_SLACK_MS: Final = 100
"""A timer that fires up to this much before the end of a step still counts for that step."""


class TrafficSample(msgspec.Struct, frozen=True, gc=False):
    """The client requests that this node served during one step."""

    at_ms: int
    """The Unix time at which the step ended, in ms: a multiple of `step_ms`."""
    requests: int
    """The number of requests over HTTP and streams. A batch counts as one request."""
    errors: int
    """The number of responses with status 429 or 5xx."""
    p50_ms: float | None
    """The median time from a request's arrival to its response, estimated from a histogram.
    Requests that can wait for a lock, a message or a cache load are not timed. Null if no request
    was timed.
    """
    p99_ms: float | None
    """The 99th percentile of the same times, or null if no request was timed."""


class StreamMetrics:
    """The `dss_stream_*` metrics, which all WebSocket streams of a node share."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self.requests = registry.counter(
            "dss_stream_requests_total", "Requests received over WebSocket streams (the SDK)."
        )
        self.errors: dict[int, Counter] = {}
        for status in (429, 500, 503, 504):  # A series must exist before its rate can be computed.
            self.error_counter(status)
        self.latency = registry.histogram(
            "dss_stream_request_duration_seconds",
            "The latency of the first request in each WebSocket message, unless that request can "
            "wait for a lock, a message or a cache load.",
            LATENCY_BUCKETS,
        )

    def error_counter(self, status: int) -> Counter:
        """Return the counter of the stream responses with this error status."""
        if status not in self.errors:
            self.errors[status] = self._registry.counter(
                "dss_stream_errors_total",
                "Responses with status 429 or 5xx on WebSocket streams.",
                status=str(status),
            )
        return self.errors[status]


class Traffic:
    """Samples a node's request metrics at each wall-clock multiple of TRAFFIC_STEP_MS.

    All nodes sample at the same times, so a reader can add up their samples.
    """

    def __init__(self, registry: Registry) -> None:
        self.streams = StreamMetrics(registry)
        self._http: list[tuple[Histogram, int, bool]] = []
        self._samples: deque[TrafficSample] = deque(maxlen=TRAFFIC_SAMPLES_MAX)
        self._previous = self._totals()
        self._timer = PeriodicTimer(self._on_timer, self._until_next_step_s)

    def include(self, histogram: Histogram, status: int, *, timed: bool) -> None:
        """Count the HTTP requests in `histogram`, which all ended with `status`, as client traffic.

        Args:
            timed: False if the requests can wait, so that their latency must be ignored.
        """
        assert LATENCY_BUCKETS[-len(histogram.bounds) :] == histogram.bounds
        self._http.append((histogram, status, timed))

    def since(self, since_ms: int) -> list[TrafficSample]:
        """Return the samples of the steps that ended after the Unix time `since_ms`."""
        return [sample for sample in self._samples if sample.at_ms > since_ms]

    def sample(self, at_ms: int) -> None:
        """Store the traffic since the previous call as the step that ends at `at_ms`."""
        totals = self._totals()
        requests, errors, *buckets = (
            now - before for now, before in zip(totals, self._previous, strict=True)
        )
        self._previous = totals
        while self._samples and self._samples[-1].at_ms >= at_ms:  # The clock was set back.
            self._samples.pop()
        p50_ms, p99_ms = _quantile_ms(buckets, 0.5), _quantile_ms(buckets, 0.99)
        self._samples.append(TrafficSample(at_ms, requests, errors, p50_ms, p99_ms))

    def _totals(self) -> list[int]:
        """Return the counts since the node started: requests, errors, and each latency bucket."""
        requests = int(self.streams.requests.value)
        errors = int(sum(counter.value for counter in self.streams.errors.values()))
        buckets = list(self.streams.latency.counts)
        for histogram, status, timed in self._http:
            requests += histogram.count
            if status >= ERROR_STATUS_MIN:
                errors += histogram.count
            if timed:
                first = len(buckets) - len(histogram.counts)
                for index, count in enumerate(histogram.counts, first):
                    buckets[index] += count
        return [requests, errors, *buckets]

    async def start(self) -> None:
        self._timer.start()

    async def stop(self) -> None:
        self._timer.stop()

    def readiness(self) -> str | None:
        return None

    def _until_next_step_s(self) -> float:
        return (_last_step_ms() + TRAFFIC_STEP_MS) / 1_000 - time.time()

    def _on_timer(self) -> None:
        self.sample(_last_step_ms())


def _last_step_ms() -> int:
    """Return the Unix time at which the most recent step ended."""
    return (int(time.time() * 1_000) + _TIMER_SLACK_MS) // TRAFFIC_STEP_MS * TRAFFIC_STEP_MS


def _quantile_ms(buckets: Sequence[int], quantile: float) -> float | None:
    """Interpolate a quantile within its bucket, as Prometheus' `histogram_quantile` does."""
    rank = quantile * sum(buckets)
    if not rank:
        return None
    lower_s = 0.0
    for upper_s, count in zip(LATENCY_BUCKETS, buckets, strict=False):
        if rank <= count:
            return round(1_000 * (lower_s + (upper_s - lower_s) * rank / count), 3)
        rank -= count
        lower_s = upper_s
    return 1_000 * lower_s
