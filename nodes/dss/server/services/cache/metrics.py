"""The `dss_cache_*` metrics. The cache keeps plain integer counters, which are read on scrape."""

from functools import partial
from typing import get_args

from dss.server.common.store_status import PairState
from dss.server.observe.metrics import Registry
from dss.server.services.cache.service import CacheService
from dss.server.services.cache.store_monitor import StoreMonitor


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


def register_store(registry: Registry, monitor: StoreMonitor) -> None:
    """Register the backing store's metrics in `registry`."""

    def read(field: str) -> int:
        return int(getattr(monitor.status(), field))

    def pair_states() -> dict[tuple[str, ...], float]:
        pair = monitor.status().pair
        return {(state,): int(state == pair.state) for state in get_args(PairState) if pair}

    def servers_up() -> dict[tuple[str, ...], float]:
        pair = monitor.status().pair
        servers = pair.servers if pair else []
        return {(server.name,): int(server.role != "unreachable") for server in servers}

    for field, help_text in (
        ("reachable", "1 if the backing store serves this node's requests."),
        ("used_bytes", "Size of the backing store; 0 if unknown."),
        ("limit_bytes", "Size limit of the backing store; 0 if none or unknown."),
        ("evicts", "1 if the backing store can evict values at its limit."),
    ):
        registry.gauge(f"dss_cache_store_{field}", help_text, partial(read, field))
    registry.counter_callback(
        "dss_cache_store_writes_refused_total",
        "Writes that the backing store refused because it was full.",
        partial(read, "writes_refused"),
    )
    registry.gauge(
        "dss_cache_store_pair_state", "1 for the state of the Redis pair.", pair_states, ("state",)
    )
    registry.gauge(
        "dss_cache_store_server_up",
        "1 if this server of the Redis pair responds to the node.",
        servers_up,
        ("server",),
    )
