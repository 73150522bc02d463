"""The `dss_cache_*` metrics. The cache keeps plain integer counters, which are read on scrape."""

from __future__ import annotations

from functools import partial

from dss.observe.metrics import Registry
from dss.services.cache.service import CacheService


def register(registry: Registry, service: CacheService) -> None:
    """Register the cache's metrics in `registry`."""
    memory = service.memory

    def count(name: str) -> int:
        return int(getattr(service.core.agent.counters, name))

    for name, help_text in (
        ("hits", "Reads served from a copy on this node."),
        ("misses", "Reads sent to the key's home."),
        ("writes", "Writes sent to the key's home."),
        ("invalidations", "Copies invalidated because another node wrote."),
        ("evictions", "Copies evicted to stay within the capacity."),
        ("lapsed", "Copies dropped because their lease from the home expired."),
        ("near_silent", "Waits for an unresponsive client's near-cache lease to expire."),
        ("unknown", "Copies that their home did not know of: a bug, please report it."),
    ):
        registry.counter_callback(f"dss_cache_{name}_total", help_text, partial(count, name))
    registry.counter_callback(
        "dss_cache_memory_regressed_total",
        "Slots (of 1,024) in which the backing store lost data; those values are now misses.",
        lambda: memory.losses_detected,
    )
    registry.gauge("dss_cache_lines", "Copies on this node.", lambda: service.core.agent.line_count)
    registry.gauge(
        "dss_cache_bytes", "Total size of all copies.", lambda: service.core.agent.held_bytes
    )
    registry.gauge(
        "dss_cache_capacity_bytes", "Size limit for all copies.", lambda: service.capacity_bytes
    )
    registry.gauge(
        "dss_cache_near_lines",
        "Copies on this node that clients also hold in a near cache.",
        lambda: len(service.core.near.lines),
    )
    registry.gauge(
        "dss_cache_directory_lines",
        "Keys in this home's directory.",
        lambda: service.core.directory.entry_count,
    )
    registry.gauge(
        "dss_cache_stands_in",
        "Unavailable nodes whose keys this node serves as their failover home.",
        lambda: len(service.core.handover.replaced_homes),
    )
