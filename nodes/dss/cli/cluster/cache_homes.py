"""Reports cache failover for `dss status`: which node serves each cache node's keys."""

import contextlib
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from dss.cli.common.http import CliError, HttpClient
from dss.server.common.node_problems import STORE_UNREACHABLE


def check_cache_homes(
    client: HttpClient, caches: Sequence[dict[str, Any]], probes: Mapping[str, Any]
) -> list[str]:
    """Return a warning for each cache node whose keys have failed over or are not being served.

    Args:
        caches: the cache nodes' entries in `dss status`. This function sets each entry's
            `served_by` to the id of the node that now serves that cache node's keys. It is "" if no
            node serves them, and None if that is unknown.
        probes: the probe result of each node that responded, by node id.
    """
    responding = [view for view in caches if probes.get(view["id"])]
    storeless = without_store(probes)
    healthy = {view["id"] for view in responding if not view["problem"]} - storeless
    disconnected = {node for view in responding for node in probes[view["id"]]["disconnected"]}
    unreached = [pair for v in responding for pair in probes[v["id"]]["unreached_homes"].items()]
    disconnected |= {home for home, _ in unreached}
    owners = {home: route["owner"] for home, route in unreached if route["owner"]}
    # Stats are expensive, since a node scans all its entries. Skip them if all nodes are healthy.
    stats = _stats(client, responding) if len(healthy - disconnected) < len(caches) else {}
    failover_homes = {
        home: node
        for node, node_stats in stats.items()
        for home in node_stats.get("stands_in_for", ())
        if node not in storeless
    }
    homes = {home for node in healthy & stats.keys() for home in stats[node].get("homes", ())}
    all_known = all(view["id"] in stats or view["state"] == "down" for view in caches)
    lines = []
    for view in caches:
        name = view["id"]
        if name in failover_homes:
            view["served_by"] = failover_homes[name]
            lines.append(
                f"the keys of {name} are served by {failover_homes[name]} until it returns"
            )
        elif name in healthy:
            view["served_by"] = name
        elif name in owners and owners[name] not in probes:
            view["served_by"] = owners[name]
        elif view["state"] == "linked" or (homes and name not in homes):
            continue  # the node is unreachable from this machine, or owns no keys yet
        elif all_known:
            view["served_by"] = ""
            lines.append(f"the keys of {name} are served by no node: requests fail with 503")
        else:
            lines.append(f"the keys of {name} are served by no node that is reachable from here")
    return lines


def without_store(probes: Mapping[str, Any]) -> set[str]:
    """Return the cache nodes that cannot use the backing store."""
    return {name for name, one in probes.items() if STORE_UNREACHABLE in one.get("problems", ())}


def lease_waits(probes: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the takeovers that are waiting for the lease of an absent node to expire."""
    return [
        {"node": name, "home": home, "wait_ms": route["wait_ms"]}
        for name, probe in sorted(probes.items())
        for home, route in probe["unreached_homes"].items()
        if route["wait_ms"]
    ]


def _stats(client: HttpClient, caches: Sequence[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    def fetch(view: dict[str, Any]) -> Any:
        with contextlib.suppress(CliError):
            response = client.get_from(view["url"], "/v1/cache:stats")
            return None if response is None else response.json()
        return None

    with ThreadPoolExecutor(max_workers=8) as pool:
        return {
            node_stats["node"]: node_stats for node_stats in pool.map(fetch, caches) if node_stats
        }
