"""The `dss_queue_*` metrics, computed at scrape time from the service's own counters.

Message gauges cover only the partitions that a node leads, so their sum over all nodes is the
cluster total. Nothing here runs on the request path.
"""

from collections.abc import Callable, Iterator
from typing import Final

from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.views import STATES
from dss.server.observe.metrics import Registry
from dss.server.observe.resources import Usage
from dss.server.services.queues.admin.statistics import in_steps
from dss.server.services.queues.service import QueueService

Samples = dict[tuple[str, ...], float]
_Led = dict[QueueMachine, int]
"""The partitions that this node leads, each with the current time on its clock."""

COUNTED: Final = {
    "sent": "Messages accepted from producers, counted on the node that served the request.",
    "received": "Messages delivered, counted on the node that served the request.",
    "redelivered": "Messages redelivered, counted on the node that served the request.",
    "acked": "Messages acknowledged, counted on the node that served the request.",
    "nacked": "Messages nacked by consumers, counted on the node that served the request.",
    "rejected": "Messages rejected by consumers, counted on the node that served the request.",
    "released": "Messages released unprocessed, counted on the node that served the request.",
}


def register(registry: Registry, service: QueueService) -> None:
    """Add the gauges and counters of `service` to `registry`."""
    registry.gauge(
        "dss_queue_messages",
        "Messages in the partitions that this node leads; leased ones are in flight.",
        lambda: _by_queue(service, _messages),
        ("queue", "state"),
    )
    registry.gauge(
        "dss_queue_throttled",
        "Ready messages that a limit holds back, in the partitions that this node leads.",
        lambda: _by_queue(service, _throttled),
        ("queue",),
    )
    registry.gauge(
        "dss_queue_demand",
        "Leased messages plus those that further consumers could receive now, in the partitions "
        "that this node leads. Scale consumers by its sum.",
        lambda: _by_queue(service, _demand),
        ("queue",),
    )
    registry.gauge(
        "dss_queue_bytes",
        "Bodies, headers and keys in the partitions that this node leads: what max_bytes limits.",
        lambda: _by_queue(service, _bytes),
        ("queue",),
    )
    registry.gauge(
        "dss_queue_oldest_ready_age_seconds",
        "How long the oldest ready message in the partitions that this node leads has waited for a "
        "consumer, or 0 if none is ready.",
        lambda: _by_queue(service, _ready_age),
        ("queue",),
    )
    registry.gauge(
        "dss_queue_consumers",
        "Clients of this node that are receiving from the queue, or have done so recently.",
        lambda: _consumers(service),
        ("queue",),
    )
    registry.gauge(
        "dss_queue_outbox_lag_seconds",
        "The age of the oldest row in the outboxes that the queue's workers relay, as this node's "
        "workers report it. Use the maximum over all nodes.",
        lambda: {
            (name,): lag.lag_ms / 1_000 for name, lag in service.workers.outbox_lags().items()
        },
        ("queue",),
    )
    registry.gauge(
        "dss_queue_outbox_refused_rows",
        "Rows in those outboxes that cannot be sent. Use the maximum over all nodes.",
        lambda: {(name,): lag.refused for name, lag in service.workers.outbox_lags().items()},
        ("queue",),
    )
    registry.gauge(
        "dss_queue_used_bytes",
        "How much of this node's capacity for messages is in use.",
        lambda: {(name,): usage.used for name, usage in _usages(service).items()},
        ("resource",),
    )
    registry.gauge(
        "dss_queue_capacity_bytes",
        "This node's memory and disk capacity for messages. Sends are refused near the limit.",
        lambda: {(name,): usage.capacity for name, usage in _usages(service).items()},
        ("resource",),
    )
    registry.counter_callback(
        "dss_queue_refused_total",
        "Send attempts that this node refused as a leader because a replica lacked the resource.",
        lambda: {(name,): count for name, count in service.admission.refused.items()},
        ("resource",),
    )
    registry.gauge(
        "dss_queue_records",
        "Records of ended tasks in the partitions that this node leads.",
        lambda: _by_queue(service, _records),
        ("queue",),
    )
    registry.gauge(
        "dss_queue_records_used_bytes",
        "How much of this node's capacity for the records and results of ended tasks is in use.",
        lambda: {(name,): usage.used for name, usage in _record_usages(service).items()},
        ("resource",),
    )
    registry.gauge(
        "dss_queue_records_capacity_bytes",
        "This node's memory and disk capacity for them. At 90%, tasks with results are refused.",
        lambda: {(name,): usage.capacity for name, usage in _record_usages(service).items()},
        ("resource",),
    )
    registry.counter_callback(
        "dss_queue_results_full_total",
        "Send attempts that this node refused as a leader because their results would not fit.",
        lambda: service.record_budget.refused,
    )
    registry.gauge(
        "dss_queue_task_waiters",
        "Requests that wait on this node for the end of a task.",
        lambda: service.waiters.count,
    )
    registry.counter_callback(
        "dss_queue_unreadable_total",
        "Deliveries that failed because no replica supplied an intact payload.",
        lambda: service.payloads.unreadable,
    )
    for name, help_ in COUNTED.items():
        registry.counter_callback(
            f"dss_queue_{name}_total", help_, _counter(service, name), ("queue",)
        )
    registry.gauge(
        "dss_queue_paused",
        "1 while the queue is paused. Every queue node reports it.",
        lambda: {(name,): int(paused) for name, paused in service.paused_queues().items()},
        ("queue",),
    )
    registry.gauge(
        "dss_queue_partitions_led",
        "Partitions that this node leads.",
        lambda: len(service.partitions.led),
    )
    registry.gauge(
        "dss_queue_partitions_short",
        "Partitions that this node leads and that are under-replicated.",
        lambda: sum(bool(service.moves.missing(p)) for p in service.partitions.led),
    )
    registry.gauge(
        "dss_queue_waiting_receives",
        "Long polls in progress on this node.",
        lambda: service.polls.waiting,
    )


def _by_queue(service: QueueService, read: Callable[[_Led, str], Samples]) -> Iterator[Samples]:
    """Yield the samples that `read` returns for each queue, a few queues at a time."""
    partitions = service.partitions
    for names in in_steps(service.queue_names(), len(partitions.led)) if partitions.led else ():
        led = {partitions.machines[each]: partitions.log_ms(each) for each in partitions.led}
        yield {key: value for name in names for key, value in read(led, name).items()}


def _messages(led: _Led, queue: str) -> Samples:
    parts = [counts for machine in led if (counts := machine.counts(queue))]
    return {(queue, state): sum([part[state] for part in parts]) for state in STATES}


def _throttled(led: _Led, queue: str) -> Samples:
    return {(queue,): sum([machine.throttled(queue) for machine in led])}


def _demand(led: _Led, queue: str) -> Samples:
    parts = [(machine, counts) for machine in led if (counts := machine.counts(queue))]
    return {(queue,): sum([machine.ready(queue) + counts["leased"] for machine, counts in parts])}


def _bytes(led: _Led, queue: str) -> Samples:
    return {(queue,): sum([machine.size(queue) for machine in led])}


def _records(led: _Led, queue: str) -> Samples:
    count = sum([machine.records_of(queue).records for machine in led if machine.was_used(queue)])
    return {(queue,): count} if count else {}


def _ready_age(led: _Led, queue: str) -> Samples:
    ages_ms = [
        log_ms - since_ms
        for machine, log_ms in led.items()
        if (since_ms := machine.ready_since_ms(queue)) is not None
    ]
    return {(queue,): max([0, *ages_ms]) / 1_000}


def _consumers(service: QueueService) -> Iterator[Samples]:
    for names in in_steps(service.queue_names(), 1):
        yield {(name,): len(service.consumers.local_ids(name)) for name in names}


def _usages(service: QueueService) -> dict[str, Usage]:
    own = service.capacity.own()
    return {"memory": own.memory, "disk": own.disk}


def _record_usages(service: QueueService) -> dict[str, Usage]:
    own = service.capacity.own()
    return {"memory": own.record_memory, "disk": own.record_disk}


def _counter(service: QueueService, name: str) -> Callable[[], Samples]:
    return lambda: {
        (queue,): float(getattr(counts, name)) for queue, counts in service.counts.items()
    }
