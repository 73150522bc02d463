"""The `dss status` and `dss partitions` commands."""

import argparse
import contextlib
import json
import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from dss.base.errors import EXIT_FAILED
from dss.base.ids import FIRST_PARTITION_GROUP, LOCK_GROUP
from dss.base.levels import BASE_LEVEL, SERVED_LEVEL_MIN
from dss.cli.cluster.availability import assess
from dss.cli.cluster.cache_homes import check_cache_homes
from dss.cli.cluster.node_probes import cut_off_from, is_linked, probe_cluster, reported_problems
from dss.cli.cluster.notices import overload_notices, queue_notices
from dss.cli.cluster.tls_summary import tls_lines, tls_problems
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, HttpClient
from dss.cli.common.live import LiveOutput
from dss.cli.common.output import BAD, GOOD, Output, Styled
from dss.local.partition_summary import summarize_partitions

_NO_LEADER: Final = "no leader among the reachable lock nodes: lock requests fail with 503"


def status(args: argparse.Namespace) -> int:
    """Print the cluster's problems and every node's state. Exit with 1 if there is a problem."""
    if args.watch:
        return _watch(args)
    summary = _collect_status(http_client(args))
    _print(Output(args.json), summary)
    return EXIT_FAILED if summary["problems"] else 0


def _watch(args: argparse.Namespace) -> int:
    """Print the status repeatedly until Ctrl-C. On a terminal, redraw it in place."""
    live = None if args.json or not sys.stdout.isatty() else LiveOutput()
    with live or contextlib.nullcontext():
        while True:
            try:
                summary = _collect_status(http_client(args))
            except CliError as error:  # keep watching, and show the outage as a problem
                summary = {"problems": [str(error)], "leader": None, "term": None, "nodes": []}
                summary["notices"] = []
            if args.json:
                print(json.dumps(summary, ensure_ascii=False), flush=True)
            elif live is not None:
                live.update(_lines(summary), _HEADER, _rows(summary))
            else:
                _print(Output(False), summary)
                print(flush=True)
            time.sleep(args.watch)


def _collect_status(client: HttpClient) -> dict[str, Any]:
    """Probe every node and return the status summary, which is also the --json document."""
    cluster, probes = probe_cluster(client)
    # A hung queue node delays both parts, so they run concurrently.
    with ThreadPoolExecutor(1) as pool:
        about_queues = pool.submit(queue_notices, client, probes)
        summary = _summarize(client, cluster, probes)
        return summary | {"notices": overload_notices(probes) + about_queues.result()}


def _summarize(
    client: HttpClient, cluster: dict[str, Any], probes: dict[str, Any]
) -> dict[str, Any]:
    """Return the cluster's problems, and the state of each node."""
    views = [
        _merge(node | {"up": is_linked(node, probes)}, probes.get(node["id"]))
        for node in cluster["nodes"]
    ]
    problems = []
    for node, view in zip(cluster["nodes"], views, strict=True):
        texts = [view["problem"], *reported_problems(node, probes)]
        if (view["supports_level"] or SERVED_LEVEL_MIN) < SERVED_LEVEL_MIN:
            texts.append(
                f"supports only feature level {view['supports_level']}, so nodes of this release "
                "refuse it. Upgrade it, or unset its FEATURE_LEVEL_MAX"
            )
        elif lost := cut_off_from(node["id"], probes):
            texts.append(f"cut off from {', '.join(lost)}. Check the network to its peer port")
        problems += [f"{node['id']}: {text}" for text in dict.fromkeys(texts) if text]
    partition_rows = _collect_partitions(
        client, [v for v in views if v["role"] == "queue" and probes.get(v["id"])]
    )
    missing = Counter(node for row in partition_rows for node in row.get("missing", ()))
    for view in views:
        if partition_rows and view["role"] == "queue":
            view["missing_copies"] = missing[view["id"]]
    problems += [
        f"{count} of {len(partition_rows)} partitions are missing their replica on {node}"
        for node, count in sorted(missing.items())
    ]
    caches = [view for view in views if view["role"] == "cache"]
    problems += check_cache_homes(client, caches, probes)
    problems += tls_problems(_tls_reports(views))
    # Such a node cannot be probed, and its links stay up, so it would only be shown as "linked".
    problems += [f"{url}: its certificate has expired. Renew it" for url in sorted(client.expired)]
    problems += [
        f"{url} belongs to installation {other}, not {cluster['installation_id']}. Check the "
        "endpoints, and that node's data directory"
        for url, other in sorted(client.foreign.items())
    ]
    locks = [view for view in views if view["role"] == "lock"]
    leader = _leader(locks, probes)
    # Through a port-forward to a queue or cache node, no lock node can be probed. If that node is
    # connected to a majority of them, the leader is unknown rather than missing.
    linked = sum(view["state"] == "linked" for view in locks)
    unknown = 2 * linked > len(locks) and not any(probes.get(view["id"]) for view in locks)
    if leader is None and not unknown:
        problems.insert(0, _NO_LEADER)
    faults, lines = assess(
        cluster, views, probes, partition_rows, has_locks=bool(leader or unknown)
    )
    return {
        "cluster_id": cluster.get("cluster_id"),
        "installation_id": cluster.get("installation_id") or None,
        "leader": leader and leader["id"],
        "term": leader and leader["term"],
        "problems": problems + lines,
        "nodes": views,
        **faults,
    }


def _leader(locks: Sequence[dict[str, Any]], probes: dict[str, Any]) -> dict[str, Any] | None:
    """Return the leader of the Raft group that stores the locks, or None if no leader is known.

    If the leader cannot be probed from this machine, use the leader that its followers report.
    """
    if leaders := [view for view in locks if view["state"] == "leader"]:
        return max(leaders, key=lambda view: view["term"])  # One may not know that it is deposed.
    linked = {view["id"] for view in locks if view["state"] == "linked"}
    followed = [
        {"id": group["leader"], "term": group["term"]}
        for view in locks
        for group in (probes.get(view["id"]) or {}).get("groups", ())
        if group["group_id"] == LOCK_GROUP and group.get("leader") in linked
    ]
    return max(followed, key=lambda each: each["term"], default=None)


def _collect_partitions(
    client: HttpClient, responding: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Return one entry per partition, preferring the entry reported by the partition's leader."""

    def fetch(view: dict[str, Any]) -> list[dict[str, Any]]:
        with contextlib.suppress(CliError):
            response = client.get_from(view["url"], "/v1/partitions")
            return list(response.json()["items"]) if response is not None else []
        return []

    with ThreadPoolExecutor(max_workers=8) as pool:
        rows = [row for items in pool.map(fetch, responding) for row in items]
    # Every node lists all partitions, but only the leader's entry has `missing`. Sort those entries
    # last, so that they win.
    rows.sort(key=lambda row: "missing" in row)
    return list({row["partition"]: row for row in rows}.values())


_HEADER = ("node", "role", "url", "state", "level")


def _lines(summary: dict[str, Any]) -> list[str]:
    """Return the lines above the status table: problems, the lock nodes' leader, and notices."""
    lines = list(summary["problems"])
    if summary["leader"] is not None:
        lines.append(f"leader {summary['leader']}, term {summary['term']}")
    elif (
        _NO_LEADER in lines
        and "cache" not in summary["unavailable"]
        and any(view["served_by"] for view in summary["nodes"])
    ):
        lines.append("the cache is still available, unless a server of a Redis pair fails too")
    if installation := summary.get("installation_id"):
        lines.append(f"installation {installation}")
    if linked := sum(view["state"] == "linked" for view in summary["nodes"]):
        lines.append(
            f"{linked} of {len(summary['nodes'])} nodes are not reachable from here; "
            "'linked' means that a queried node is connected to them"
        )
    lines += tls_lines(_tls_reports(summary["nodes"]))
    # Notices go last, because scripts read the leader from a healthy cluster's first line.
    return lines + [f"note: {notice['message']}" for notice in summary["notices"]]


def _tls_reports(views: Sequence[dict[str, Any]]) -> dict[str, Any]:
    return {view["id"]: view["tls"] for view in views if view["state"] not in ("linked", "down")}


def _rows(summary: dict[str, Any]) -> list[tuple[str, ...]]:
    return [(v["id"], v["role"], v["url"], _state_cell(v), _level(v)) for v in summary["nodes"]]


def _state_cell(view: dict[str, Any]) -> Styled:
    if view["problem"]:
        return Styled(view["problem"], BAD)
    # A queue node has a feature level only if it is in at least one Raft group.
    hosts_partitions = view["role"] == "queue" and view["feature_level"] is not None
    is_good = hosts_partitions or view["state"] in ("leader", "ready")
    return Styled(view["state"], GOOD if is_good else "")


def _level(view: dict[str, Any]) -> str:
    """Format a node's feature level: the version of the Raft state machines' behaviour in use.

    `7 of 8` means that the node runs level 7, although its software already supports level 8.
    """
    level, supports = view["feature_level"], view["supports_level"]
    if level is None:
        return ""
    return str(level) if supports in (None, level) else f"{level} of {supports}"


def _print(output: Output, summary: dict[str, Any]) -> None:
    if not output.as_json:
        for line in _lines(summary):
            output.show(None, line)
    output.table(summary, _HEADER, _rows(summary), "no nodes listed")


def _merge(node: dict[str, Any], probe: dict[str, Any] | None) -> dict[str, Any]:
    """Build a node's `dss status` entry.

    `node` is its item in `GET /v1/cluster`. `probe` is the state that the node itself reported, or
    None if it did not respond.
    """
    view = {"id": node["id"], "role": node["role"], "url": node["url"], "term": None}
    view |= {"feature_level": None, "supports_level": None, "missing_copies": None}
    view |= {"served_by": None, "tls": probe.get("tls") if probe else None}
    if probe is None:
        up = bool(node.get("up"))
        reason = f" ({node['reason']})" if node.get("reason") else ""
        problem = "" if up else f"not responding{reason}"
        return {**view, "state": "linked" if up else "down", "problem": problem}
    view["url"] = probe["url"]
    groups = probe["groups"]
    view["supports_level"] = probe["supports"]
    active = [
        group for group in groups if group.get("voters") != []
    ]  # skip groups that it has left
    if active:
        view["feature_level"] = min(group.get("feature_level", BASE_LEVEL) for group in active)
    state = "ready"
    if node["role"] == "lock":
        locks = next((g for g in groups if g["group_id"] == LOCK_GROUP), None)
        if locks is not None:
            state, view["term"] = str(locks["role"]), locks["term"]
    elif node["role"] == "queue":
        partitions = [g for g in groups if g["group_id"] >= FIRST_PARTITION_GROUP]
        state = "not ready" if probe["problem"] else summarize_partitions(node["id"], partitions)
    return {**view, "state": state, "problem": probe["problem"]}


def partitions(args: argparse.Namespace) -> int:
    return print_document(args, "/v1/partitions", "no partitions assigned yet")


def print_document(args: argparse.Namespace, path: str, empty: str) -> int:
    """GET `path` from a queue node, and print the JSON response.

    Scalar fields are printed one per line, and a list of objects is printed as a table.
    """
    document = http_client(args).request("queue", "GET", path).json()
    output = Output(args.json)
    entries: list[dict[str, Any]] = []
    for name, value in document.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            entries = value
        elif not args.json and value is not None and not isinstance(value, (list, dict)):
            output.show(None, f"{name}: {value}")
    names = list(dict.fromkeys(key for entry in entries for key in entry))
    rows = [[entry.get(name) for name in names] for entry in entries]
    output.table(document, names, rows, empty)
    return 0
