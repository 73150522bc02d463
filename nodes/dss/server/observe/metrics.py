"""Metrics that are plain integers on the hot path, and are rendered for Prometheus on scrape.

A service looks up each labelled metric once (`registry.counter("dss_x_total", "…", role="leader")`)
and then only increments an int, with no lock or label lookup. All access happens on the event
loop's thread. Names and output follow Prometheus' naming practices and exposition format.
"""

import asyncio
import gc
import platform
import re
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, islice
from typing import Any, Final, Literal, cast

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from dss.base.tasks import PeriodicTimer

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

SECONDS_BUCKETS: Final = (
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
)  # fmt: skip
"""Histogram buckets for request and fsync durations, from 0.5 ms to the longest wait (30 s)."""

LAG_SAMPLE_INTERVAL_S: Final = 1.0
"""How often event loop lag is sampled. One wake-up per second adds no measurable idle CPU."""

SAMPLES_PER_PART: Final = 500
"""How many samples a scrape formats in one event-loop iteration."""

QUEUE_LABEL: Final = "queue"
ALL_QUEUES: Final = ("",)
"""The prefixes of the queue names that a scrape may see, if it may see all."""

_NODE_LABEL: Final = re.compile(rb'[{,]node="[^,}]')

Value = int | float
Samples = Mapping[tuple[str, ...], Value]
Values = Value | None | Samples | Iterator[Samples]
"""The result of a metric callback: one value, a mapping from label values to values, or None if
there is nothing to report. A costly callback yields several mappings with distinct keys, and the
event loop runs between them.
"""


class Counter:
    """A monotonically increasing number. `counter.value += n` is equivalent to `inc(n)`."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value: Value = 0

    def inc(self, n: Value = 1) -> None:
        self.value += n


class Histogram:
    """Counts observations in fixed buckets. `bounds` are inclusive upper bounds, ascending."""

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        assert list(bounds) == sorted(bounds), "bucket bounds must ascend"
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value

    @property
    def count(self) -> int:
        return sum(self.counts)


class _Family:
    """One named metric, with a value per label combination. A callback may supply the values."""

    def __init__(
        self,
        kind: Literal["counter", "gauge", "histogram"],
        name: str,
        help_: str,
        labels: tuple[str, ...],
        callback: Callable[[], Values] | None = None,
    ) -> None:
        self.kind = kind
        self.name = name
        self.help = help_
        self.labels = labels
        self.callback = callback
        self.children: dict[tuple[str, ...], Counter | Histogram] = {}

    def collect(self, queue_label: Callable[[str], str | None]) -> Iterator[Metric]:
        """Yield the metric in one or more parts of at most SAMPLES_PER_PART samples.

        Args:
            queue_label: returns the label to show for a queue, or None to omit its samples.
        """
        if self.kind == "histogram":
            assert QUEUE_LABEL not in self.labels, "a histogram would reveal the names of queues"
            yield self._collect_histogram()
            return
        kind = CounterMetricFamily if self.kind == "counter" else GaugeMetricFamily
        yield kind(self.name, self.help, labels=self.labels)
        for values in self._values():
            samples = iter(values.items())
            while some := list(islice(samples, SAMPLES_PER_PART)):
                family = kind(self.name, self.help, labels=self.labels)
                for key, value in some:
                    labels = [
                        queue_label(part) if label == QUEUE_LABEL else str(part)
                        for label, part in zip(self.labels, key, strict=False)
                    ]
                    if None not in labels:
                        family.add_metric(cast("list[str]", labels), float(value))
                yield family

    def _values(self) -> Iterable[Samples]:
        if self.callback is None:
            children = self.children.items()
            return [{key: child.value for key, child in children if isinstance(child, Counter)}]
        values = self.callback()
        if values is None or isinstance(values, Iterator):
            return values or ()
        return [values if isinstance(values, Mapping) else {(): values}]

    def _collect_histogram(self) -> Metric:
        family = HistogramMetricFamily(self.name, self.help, labels=self.labels)
        for key, child in self.children.items():
            assert isinstance(child, Histogram)
            bounds = [*(repr(float(bound)) for bound in child.bounds), "+Inf"]
            buckets = list(zip(bounds, accumulate(child.counts), strict=True))
            family.add_metric(list(key), buckets, child.sum)
        return family


class Registry:
    """All metrics of one node process.

    Attributes:
        queue_alias: returns the label that replaces a queue's name for a caller who may not know
            it, or None to omit the queue.
    """

    def __init__(self) -> None:
        self.queue_alias: Callable[[str], str | None] = lambda name: None
        self._families: dict[str, _Family] = {}
        self._prometheus = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=self._prometheus)

    def counter(self, name: str, help: str, **labels: str) -> Counter:
        """Return the counter with these labels, creating it if needed.

        Keep a reference to the result, to avoid this lookup on every increment.

        Args:
            name: of the form `dss_<subsystem>_<quantity>_total`.
        """
        family = self._family("counter", name, help, tuple(labels))
        child = family.children.setdefault(tuple(labels.values()), Counter())
        assert isinstance(child, Counter)
        return child

    def histogram(
        self, name: str, help: str, buckets: Sequence[float] = SECONDS_BUCKETS, **labels: str
    ) -> Histogram:
        """Return the histogram with these labels, creating it if needed.

        Keep a reference to the result, to avoid this lookup on every observation.
        """
        family = self._family("histogram", name, help, tuple(labels))
        child = family.children.setdefault(tuple(labels.values()), Histogram(buckets))
        assert isinstance(child, Histogram)
        return child

    def gauge(
        self,
        name: str,
        help: str,
        callback: Callable[[], Values],
        labels: tuple[str, ...] = (),
    ) -> None:
        """Register a gauge whose value is read from `callback` on each scrape.

        Args:
            callback: returns a number or, if there are `labels`, a mapping from tuples of label
                values to numbers.
        """
        self._family("gauge", name, help, labels, callback)

    def counter_callback(
        self,
        name: str,
        help: str,
        callback: Callable[[], Values],
        labels: tuple[str, ...] = (),
    ) -> None:
        """Register a counter whose value is read from `callback` on each scrape."""
        self._family("counter", name, help, labels, callback)

    def add(self, collect: Callable[[], Iterable[Metric]]) -> None:
        """Register a function that builds prometheus_client metric families on each scrape."""
        self._prometheus.register(_CallbackCollector(collect))

    def render(self) -> bytes:
        """Return all metrics in Prometheus' text format 0.0.4 (CONTENT_TYPE)."""
        return b"".join(self._render_parts(ALL_QUEUES))

    async def scrape(self, queues: tuple[str, ...] = ALL_QUEUES) -> bytes:
        """Return the same as `render`, but yield to the event loop between parts.

        Args:
            queues: the prefixes of the queue names to show. Other queues get an alias.
        """
        parts = []
        for part in self._render_parts(queues):
            parts.append(part)
            await asyncio.sleep(0)
        return b"".join(parts)

    def _render_parts(self, queues: tuple[str, ...]) -> Iterator[bytes]:
        def queue_label(name: str) -> str | None:
            return name if name.startswith(queues) else self.queue_alias(name)

        for family in list(self._families.values()):
            for number, metric in enumerate(family.collect(queue_label)):
                text = _format(metric)
                # Only the first part keeps its HELP and TYPE lines.
                yield text.split(b"\n", 2)[2] if number else text
        yield generate_latest(self._prometheus)

    def _family(
        self,
        kind: Literal["counter", "gauge", "histogram"],
        name: str,
        help_: str,
        labels: tuple[str, ...],
        callback: Callable[[], Values] | None = None,
    ) -> _Family:
        family = self._families.get(name)
        if family is None:
            family = self._families[name] = _Family(kind, name, help_, labels, callback)
        elif callback is not None or family.callback is not None:
            raise ValueError(f"metric {name} is registered twice")
        elif (family.kind, family.labels) != (kind, labels):
            raise ValueError(f"metric {name} was registered as {family.kind}{family.labels}")
        return family


async def scrape_nodes(
    registries: Mapping[str, Registry], queues: tuple[str, ...] = ALL_QUEUES
) -> bytes:
    """Return the metrics of several nodes of one process, each with its node's id as `node`.

    The text format requires that all samples of a metric follow a single HELP and TYPE line.
    """
    families: dict[bytes, list[bytes]] = {}
    for node_id, registry in registries.items():
        label = f'node="{node_id}"'.encode()
        for part in registry._render_parts(queues):
            for line in part.split(b"\n")[:-1]:
                if line.startswith(b"#"):
                    lines = families.setdefault(line.split(b" ", 3)[2], [])
                    if len(lines) < 2:
                        lines.append(line)
                else:
                    lines.append(_with_label(line, label))
            await asyncio.sleep(0)
    return b"".join(b"\n".join(lines) + b"\n" for lines in families.values())


def _with_label(sample: bytes, label: bytes) -> bytes:
    name, brace, rest = sample.partition(b"{")
    if not brace:
        return sample.replace(b" ", b"{" + label + b"} ", 1)
    return sample if _NODE_LABEL.search(sample) else name + brace + label + b"," + rest


def _format(metric: Metric) -> bytes:
    return generate_latest(_CallbackCollector(lambda: [metric]))


class _CallbackCollector(Collector):
    def __init__(self, collect: Callable[[], Iterable[Metric]]) -> None:
        self._collect = collect

    def collect(self) -> Iterable[Metric]:
        return self._collect()


class ProcessMonitor:
    """Exports build information, event loop lag and garbage collection pauses.

    Registry already exports memory and CPU usage. Call `start` and `stop` on the event loop's
    thread.
    """

    def __init__(self, registry: Registry, *, version: str, node_id: str, role: str) -> None:
        labels = (version, node_id, role, platform.python_version())
        registry.gauge(
            "dss_build_info",
            "Always 1; the labels say what runs.",
            lambda: {labels: 1},
            ("version", "node", "role", "python"),
        )
        self._lag = registry.histogram(
            "dss_event_loop_lag_seconds", "How late the event loop ran a timer."
        )
        self._pause = registry.histogram(
            "dss_gc_pause_seconds", "Time that garbage collections stopped the process."
        )
        self._timer = PeriodicTimer(self._sample, self._next_sample_s)
        self._due_s = 0.0
        self._gc_started = 0.0

    def start(self) -> None:
        gc.callbacks.append(self._on_gc)
        self._timer.start()

    def stop(self) -> None:
        self._timer.stop()
        if self._on_gc in gc.callbacks:
            gc.callbacks.remove(self._on_gc)

    def _next_sample_s(self) -> float:
        self._due_s = time.perf_counter() + LAG_SAMPLE_INTERVAL_S
        return LAG_SAMPLE_INTERVAL_S

    def _sample(self) -> None:
        self._lag.observe(max(0.0, time.perf_counter() - self._due_s))

    def _on_gc(self, phase: str, info: dict[str, Any]) -> None:
        if phase == "start":
            self._gc_started = time.perf_counter()
        else:
            self._pause.observe(time.perf_counter() - self._gc_started)
