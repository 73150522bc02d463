"""`dss_cache_*`: the cache service's figures, read on scrape from plain ints.

What must not live here: counting (core/mesi does).
"""

from __future__ import annotations

from functools import partial

from dss.observe.metrics import Registry
from dss.services.cache.service import CacheService


def register(registry: Registry, service: CacheService) -> None:
    """Add `dss_cache_*` to `registry`."""
    memory = service.memory

    def count(name: str) -> int:
        return int(getattr(service.core.agent.counters, name))

    for name, help_text in (
        ("hits", "Reads answered from a copy on this node."),
        ("misses", "Reads that asked the key's home."),
        ("writes", "Writes sent to the key's home."),
        ("invalidations", "Copies destroyed because another node wrote."),
        ("evictions", "Copies given up for room."),
        ("lapsed", "Copies lost because their home was silent for a lease."),
        ("near_silent", "Times that a write waited for the end of a silent client's near cache."),
        ("unknown", "Copies that their home did not know of: a defect, please report it."),
    ):
        registry.counter_callback(f"dss_cache_{name}_total", help_text, partial(count, name))
    registry.counter_callback(
        "dss_cache_memory_regressed_total",
        "Slots (of 1,024) that main memory had forgotten: what it lost there is not cached.",
        lambda: memory.losses_detected,
    )
    registry.gauge("dss_cache_lines", "Copies on this node.", lambda: service.core.agent.line_count)
    registry.gauge("dss_cache_bytes", "Bytes of all copies.", lambda: service.core.agent.held_bytes)
    registry.gauge("dss_cache_capacity_bytes", "Room for copies.", lambda: service.capacity_bytes)
    registry.gauge(
        "dss_cache_near_lines",
        "Copies on this node that clients have in a near cache, too.",
        lambda: len(service.core.near.lines),
    )
    registry.gauge(
        "dss_cache_directory_lines",
        "Keys this home keeps track of.",
        lambda: service.core.directory.entry_count,
    )
    registry.gauge(
        "dss_cache_stands_in",
        "Nodes that are away, whose keys this node serves.",
        lambda: len(service.core.handover.replaced_homes),
    )
