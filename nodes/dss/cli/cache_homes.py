"""For `dss status`: who serves the keys of each cache node."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from dss.cli.http import CliError, Nodes


def look_at_homes(
    client: Nodes, caches: Sequence[dict[str, Any]], seen: Mapping[str, Any]
) -> list[str]:
    """A line for each node that does not serve its own keys.

    Args:
        caches: the cache nodes' views. Each gets `served_by`: a node, empty for nobody, or None
            where that cannot be seen from here.
        seen: what the nodes that answer have said of themselves.
    """
    answering = [view for view in caches if seen.get(view["id"])]
    sound = {view["id"] for view in answering if not view["problem"]}
    missed = {node for view in answering for node in seen[view["id"]]["misses"]}
    # For its stats a node walks all its copies: so it is not asked while all is well.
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
            continue  # it cannot be asked from here, or has no keys yet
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
