"""Derives from the nodes' reports which nodes and links have failed, and what is unavailable."""

import math
from collections.abc import Sequence
from typing import Any, Final

from dss.base.ids import LOCK_GROUP
from dss.cli.cluster.cache_homes import lease_waits, without_store
from dss.cli.cluster.node_probes import Probe, cut_off_from, failed_links
from dss.server.common.node_problems import DISK_FULL, DISK_STALLED

_STORE: Final = "store"
_PARTITIONS_SHOWN_MAX: Final = 12

_Rows = Sequence[dict[str, Any]]


def assess(
    cluster: dict[str, Any],
    views: _Rows,
    probes: dict[str, Probe],
    partitions: _Rows,
    *,
    has_locks: bool,
) -> tuple[dict[str, Any], list[str]]:
    """Return the fields about faults for `dss status --json`, and the lines that describe them.

    Args:
        views: the nodes' entries in `dss status`.
        partitions: each partition's entry in `GET /v1/partitions`, from its leader if possible.
        has_locks: False if the locks are known to have no leader.
    """
    linked = {view["id"] for view in views if view["state"] == "linked"}
    broken = {view["id"] for view in views if view["state"] == "down"} | {
        node["id"]
        for node in cluster["nodes"]
        if {DISK_FULL, DISK_STALLED} & set(probes.get(node["id"], node).get("problems", ()))
    }
    unlisted = _lost_voters(probes) - {view["id"] for view in views} - probes.keys()
    failed = broken | unlisted | {view["id"] for view in views if view["problem"]}
    links, waits = failed_links(probes, linked), lease_waits(probes)
    stuck = sorted(row["partition"] for row in partitions if not _works(row, linked, broken, links))
    queue_nodes = {view["id"] for view in views if view["role"] == "queue"}
    is_unavailable = {
        "locks": not has_locks,
        "queues": stuck or (queue_nodes and not partitions and queue_nodes <= failed),
        "cache": waits or any(view["served_by"] == "" for view in views),
    }
    fields = {
        "failed_nodes": sorted(failed),
        "failed_links": links + [[node, _STORE] for node in sorted(without_store(probes))],
        "unavailable": [service for service, applies in is_unavailable.items() if applies],
        "unavailable_partitions": stuck,
        "lease_waits": waits,
    }
    lines = _link_lines(links, views, probes) + [
        f"{wait['node']} takes over the keys of {wait['home']} in "
        f"{math.ceil(wait['wait_ms'] / 1_000)} s, when an absent node's lease has expired"
        for wait in waits
    ]
    lines += [
        f"{name}: it is a member of the locks, but has no known address. Start it, or remove it"
        for name in sorted(unlisted)
    ]
    if stuck:
        shown = ", ".join(map(str, stuck[:_PARTITIONS_SHOWN_MAX]))
        more = ", …" if len(stuck) > _PARTITIONS_SHOWN_MAX else ""
        lines.append(
            f"{len(stuck)} of {len(partitions)} partitions are unavailable, because they have no "
            f"leader with a majority of working replicas: {shown}{more}"
        )
    return fields, lines


def _lost_voters(probes: dict[str, Probe]) -> set[str]:
    """Return the voters to which the leader of the locks is not connected."""
    return {
        voter
        for probe in probes.values()
        for group in probe["groups"]
        if group["group_id"] == LOCK_GROUP and group["role"] == "leader"
        for voter in group.get("voters", ())
        if voter not in probe["connected"]
    }


def _works(row: dict[str, Any], linked: set[str], broken: set[str], links: list[list[str]]) -> bool:
    """Return False if a partition is known to lack a leader that reaches a working majority."""
    leader, voters = row.get("leader"), row.get("voters") or row.get("replicas", ())
    working = set(voters) - broken
    if "missing" in row:  # The leader of an idle partition may not notice that it is alone.
        working -= {node for link in links if leader in link for node in link} - {leader}
    elif not working & linked:  # Otherwise the leader may be a node that was not probed.
        return False
    return 2 * len(working) > len(voters)


def _link_lines(links: list[list[str]], views: _Rows, probes: dict[str, Probe]) -> list[str]:
    """Describe the failed links, except those that the line about an isolated node names."""
    caches = {view["id"] for view in views if view["role"] == "cache"}
    lines = []
    for one, other in links:
        if one not in cut_off_from(other, probes) and other not in cut_off_from(one, probes):
            effect = ": HTTP requests for the other node's keys get 503"
            lines.append(
                f"the link between {one} and {other} has failed"
                f"{effect if {one, other} <= caches else ''}. Check the network between their "
                "peer ports"
            )
    return lines
