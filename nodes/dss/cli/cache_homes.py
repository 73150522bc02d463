"""Reports cache failover for `dss status`: which node serves each cache node's keys."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from dss.cli.http import CliError, Nodes


def look_at_homes(
    client: Nodes, caches: Sequence[dict[str, Any]], seen: Mapping[str, Any]
) -> list[str]:
    """Return a problem line for each cache node that is not serving its own keys.

    Args:
        caches: the status entries of the cache nodes. This function sets `served_by` in each: a
            node id, "" if no node serves the keys, or None if that is unknown.
        probes: the probe result of each node that responded, by node id.
    """
    answering = [view for view in caches if seen.get(view["id"])]
    sound = {view["id"] for view in answering if not view["problem"]}
    missed = {node for view in answering for node in seen[view["id"]]["misses"]}
    # Stats are expensive, since a node scans all its entries. Skip them if all nodes are healthy.
    stats = _stats(client, answering) if len(sound - missed) < len(caches) else {}
    stand_ins = {home: node for node, its in stats.items() for home in its.get("stands_in_for", ())}
    homes = {home for node in sound & stats.keys() for home in stats[node].get("homes", ())}
    all_asked = all(view["id"] in stats or view["state"] == "down" for view in caches)
    lines = []
    for view in caches:
        name = view["id"]
        if name in stand_ins:
            view["served_by"] = stand_ins[name]
            lines.append(f"the keys of {name} are served by {stand_ins[name]} until it is back")
        elif name in sound:
            view["served_by"] = name
        elif not view["problem"] or (homes and name not in homes):
            continue  # the node is unreachable from this machine, or owns no keys yet
        elif all_asked:
            view["served_by"] = ""
            lines.append(f"the keys of {name} are served by nobody: they are refused with 503")
        else:
            lines.append(f"the keys of {name} are served by no node that can be asked from here")
    return lines


def _stats(client: Nodes, caches: Sequence[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    def ask(view: dict[str, Any]) -> Any:
        with contextlib.suppress(CliError):
            answer = client.ask_one(view["url"], "/v1/cache:stats")
            return None if answer is None else answer.json()
        return None

    with ThreadPoolExecutor(max_workers=8) as pool:
        return {its["node"]: its for its in pool.map(ask, caches) if its}
