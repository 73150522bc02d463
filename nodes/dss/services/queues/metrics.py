"""The `dss_queue_*` metrics, computed at scrape time from the service's own counters.

Message gauges cover only the partitions that a node leads, so their sum over all nodes is the
cluster total. Nothing here runs on the request path.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dss.core.queueing.views import HELD
from dss.observe.metrics import Registry
from dss.services.queues.capacity import Usage
from dss.services.queues.service import QueueService

STATES: Final = (*HELD, "dead")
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
        lambda: _messages(service),
        ("queue", "state"),
    )
    registry.gauge(
        "dss_queue_bytes",
        "Bodies, headers and keys in the partitions that this node leads: what max_bytes limits.",
        lambda: _bytes(service),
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


def _messages(service: QueueService) -> dict[tuple[str, ...], float]:
    found: dict[tuple[str, ...], float] = {}
    for partition in service.partitions.led:
        machine = service.partitions.machines[partition]
        for queue in machine.queues():
            stats = machine.stats(queue) or {}
            for state in STATES:
                key = (queue, state)
                found[key] = found.get(key, 0) + stats[state]
    return found


def _bytes(service: QueueService) -> dict[tuple[str, ...], float]:
    found: dict[tuple[str, ...], float] = {}
    for partition in service.partitions.led:
        machine = service.partitions.machines[partition]
        for queue in machine.queues():
            found[queue,] = found.get((queue,), 0) + machine.size(queue)
    return found


def _usages(service: QueueService) -> dict[str, Usage]:
    own = service.capacity.own()
    return {"memory": own.memory, "disk": own.disk}


def _counter(service: QueueService, name: str) -> Callable[[], dict[tuple[str, ...], float]]:
    return lambda: {
        (queue,): float(getattr(counts, name)) for queue, counts in service.counts.items()
    }
