"""Render the Grafana dashboard: health, leadership, throughput and latency.

The operator writes the dashboard into a ConfigMap. Any change to it, including a title or
description, restarts Grafana in every cluster at the next operator upgrade.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

import msgspec

DATASOURCE: Final = {"type": "prometheus", "uid": "dss-prometheus"}
_WIDTH: Final = 24


class Panel(msgspec.Struct, frozen=True, kw_only=True):
    """One dashboard panel. Each item of `queries` is a (PromQL, legend) pair."""

    title: str
    description: str
    queries: tuple[tuple[str, str], ...]
    unit: str = "short"
    kind: str = "timeseries"
    width: int = 8
    height: int = 7
    options: dict[str, Any] = {}


def _quantile(quantile: str, metric: str, by: str = "node", where: str = "") -> str:
    rate = f"rate({metric}_bucket{where}[$__rate_interval])"
    return f"histogram_quantile({quantile}, sum by ({by}, le) ({rate}))"


_HTTP: Final = "dss_http_request_duration_seconds"
_COMMITS: Final = '{route=~".*/(release|ack)"}'
_UP_MAP: Final = {
    "mappings": [
        {
            "type": "value",
            "options": {
                "0": {"text": "down", "color": "red", "index": 0},
                "1": {"text": "up", "color": "green", "index": 1},
            },
        }
    ]
}
ROWS: Final[tuple[tuple[str, tuple[Panel, ...]], ...]] = (
    (
        "Cluster",
        (
            Panel(
                title="Nodes", kind="stat", width=10, height=5, options=_UP_MAP,
                description="Up means that Prometheus could scrape the node.",
                queries=(('up{job=~"dss-.*"}', "{{node}}"),),
            ),
            Panel(
                title="Leader of locks and metadata", kind="table", width=6, height=5,
                description="The node that leads each group now.",
                queries=(('dss_raft_is_leader{group=~"0|1"} == 1', "{{node}}"),),
            ),
            Panel(
                title="Groups without a leader", kind="stat", width=4, height=5,
                description="Should be 0. Includes queue partitions.",
                queries=(
                    ("count(sum by (job, group) (dss_raft_is_leader) == 0) or vector(0)", ""),
                ),
            ),
            Panel(
                title="Under-replicated partitions", kind="stat", width=4, height=5,
                description="Above 0 while a queue node is down or partitions move.",
                queries=(("sum(dss_queue_partitions_short) or vector(0)", ""),),
            ),
        ),
    ),
    (
        "Raft",
        (
            Panel(
                title="Term changes", description="Elections, per group, in 5 minutes.",
                queries=(
                    ("max by (group) (changes(dss_raft_term[5m])) > 0", "group {{group}}"),
                ),
            ),
            Panel(
                title="Groups led, by node", description="Should be evenly balanced.",
                queries=(("sum by (node) (dss_raft_is_leader)", "{{node}}"),),
            ),
            Panel(
                title="Elections by outcome", unit="ops",
                description="Split votes indicate a too narrow election timeout range.",
                queries=(
                    (
                        "sum by (outcome) (rate(dss_raft_elections_total[$__rate_interval]))",
                        "{{outcome}}",
                    ),
                ),
            ),
            Panel(
                title="Fsync time", unit="s", description="Each acknowledged write waits for one.",
                queries=(
                    (_quantile("0.5", "dss_raft_fsync_seconds"), "{{node}} p50"),
                    (_quantile("0.99", "dss_raft_fsync_seconds"), "{{node}} p99"),
                ),
            ),
            Panel(
                title="Commands applied", unit="ops",
                description="Many commands per fsync show that group commit works.",
                queries=(
                    (
                        "sum by (node) (rate(dss_raft_commands_applied_total[$__rate_interval]))",
                        "{{node}} commands",
                    ),
                    (
                        "sum by (node) (rate(dss_raft_wal_syncs_total[$__rate_interval]))",
                        "{{node}} fsyncs",
                    ),
                ),
            ),
            Panel(
                title="Apply lag",
                description="Log entries that are committed but not yet applied.",
                queries=(
                    (
                        "max by (group, node) (dss_raft_commit_index - dss_raft_applied_index) > 0",
                        "{{node}} group {{group}}",
                    ),
                ),
            ),
        ),
    ),
    (
        "Locks",
        (
            Panel(
                title="Locks granted", unit="ops",
                description="Grants and releases per second.",
                queries=(
                    ("max(rate(dss_lock_grants_total[$__rate_interval]))", "granted"),
                    ("max(rate(dss_lock_releases_total[$__rate_interval]))", "released"),
                    ("max(rate(dss_lock_timeouts_total[$__rate_interval]))", "timed out"),
                    (
                        "max(rate(dss_lock_session_expirations_total[$__rate_interval]))",
                        "sessions expired",
                    ),
                ),
            ),
            Panel(
                title="Held and waiting", description="Many waiters on few locks: contention.",
                queries=(
                    ("max(dss_lock_held)", "held"),
                    ("max(dss_lock_waiting)", "waiting"),
                    ("max(dss_lock_sessions)", "sessions"),
                ),
            ),
            Panel(
                title="Commit latency", unit="s",
                description="Latency of HTTP lock releases and queue acks, which wait only for "
                "the quorum.",
                queries=(
                    (_quantile("0.5", _HTTP, "route", _COMMITS), "{{route}} p50"),
                    (_quantile("0.99", _HTTP, "route", _COMMITS), "{{route}} p99"),
                ),
            ),
        ),
    ),
    (
        "Queues",
        (
            Panel(
                title="Queue depth",
                description="Messages by queue and state; leased ones are with a consumer.",
                queries=(
                    ("sum by (queue, state) (dss_queue_messages) > 0", "{{queue}} {{state}}"),
                ),
            ),
            Panel(
                title="Queue capacity used", unit="percentunit",
                description="Sends to the largest queue are refused at about 90%.",
                queries=(
                    ("dss_queue_used_bytes / dss_queue_capacity_bytes", "{{node}} {{resource}}"),
                ),
            ),
            Panel(
                title="Messages", unit="ops",
                description="Redelivered ones were neither acknowledged nor extended in time.",
                queries=tuple(
                    (f"sum(rate(dss_queue_{event}_total[$__rate_interval]))", event)
                    for event in ("sent", "received", "acked", "redelivered", "nacked")
                ),
            ),
            Panel(
                title="Partition leaders and long polls",
                description="Leaders should be evenly balanced across nodes.",
                queries=(
                    ("dss_queue_partitions_led", "{{node}} leads"),
                    ("dss_queue_waiting_receives", "{{node}} long polls"),
                ),
            ),
            Panel(
                title="Payload files", unit="bytes",
                description="The backlog on disk. It stays near 0 while consumers keep up.",
                queries=(('dss_raft_payload_file_bytes{job="dss-queue"}', "{{node}}"),),
            ),
            Panel(
                title="Payload damage",
                description="Should be 0. Counts files and deliveries since each node started.",
                queries=(
                    ("sum(dss_raft_payload_damaged_total)", "damaged files"),
                    ("sum(dss_raft_payload_repaired_total)", "repaired files"),
                    ("sum(dss_queue_unreadable_total)", "failed deliveries"),
                ),
            ),
        ),
    ),
    (
        "Cache",
        (
            Panel(
                title="Hit ratio", unit="percentunit",
                description="The share of reads served from a local copy.",
                queries=(
                    (
                        "sum by (node) (rate(dss_cache_hits_total[$__rate_interval])) / "
                        "(sum by (node) (rate(dss_cache_hits_total[$__rate_interval])) + "
                        "sum by (node) (rate(dss_cache_misses_total[$__rate_interval])))",
                        "{{node}}",
                    ),
                ),
            ),
            Panel(
                title="Reads, writes, invalidations", unit="ops",
                description="Many invalidations indicate keys that several nodes write.",
                queries=tuple(
                    (f"sum(rate(dss_cache_{event}_total[$__rate_interval]))", event)
                    for event in ("hits", "misses", "writes", "invalidations", "evictions")
                ),
            ),
            Panel(
                title="Cache capacity used", unit="percentunit",
                description="The share of CACHE_CAPACITY_MIB in use.",
                queries=(("dss_cache_bytes / dss_cache_capacity_bytes", "{{node}}"),),
            ),
        ),
    ),
    (
        "HTTP and process",
        (
            Panel(
                title="Requests", unit="reqps", description="By node, all routes.",
                queries=(
                    (
                        "sum by (node) (rate("
                        "dss_http_request_duration_seconds_count[$__rate_interval]))",
                        "{{node}}",
                    ),
                ),
            ),
            Panel(
                title="HTTP p99", unit="s",
                description="By route; long polls include their wait.",
                queries=(
                    (
                        _quantile("0.99", "dss_http_request_duration_seconds", "route"),
                        "{{route}}",
                    ),
                ),
            ),
            Panel(
                title="Errors", unit="reqps", description="5xx responses, by status.",
                queries=(
                    (
                        "sum by (status) (rate(dss_http_request_duration_seconds_count"
                        '{status=~"5.."}[$__rate_interval]))',
                        "{{status}}",
                    ),
                ),
            ),
            Panel(
                title="Loop lag p99", unit="s",
                description="How late the event loop runs its timers.",
                queries=((_quantile("0.99", "dss_event_loop_lag_seconds"), "{{node}}"),),
            ),
            Panel(
                title="CPU", unit="percentunit", description="As a share of one core.",
                queries=(
                    (
                        'rate(process_cpu_seconds_total{job=~"dss-.*"}[$__rate_interval])',
                        "{{node}}",
                    ),
                ),
            ),
            Panel(
                title="Memory", unit="bytes", description="Resident set size.",
                queries=(('process_resident_memory_bytes{job=~"dss-.*"}', "{{node}}"),),
            ),
        ),
    ),
)  # fmt: skip


def render_dashboard(*, shared: bool = False) -> str:
    """Return the dashboard as JSON.

    Args:
        shared: add selectors for the data source, namespace and cluster, for a Grafana that serves
            many clusters.
    """
    panels: list[dict[str, Any]] = []
    top = 0
    for title, row in ROWS:
        panels.append(
            {
                "id": len(panels) + 1,
                "type": "row",
                "title": title,
                "collapsed": False,
                "gridPos": {"x": 0, "y": top, "w": _WIDTH, "h": 1},
                "panels": [],
            }
        )
        top += 1
        left = height = 0
        for panel in row:
            if left + panel.width > _WIDTH:
                top, left, height = top + height, 0, 0
            panels.append(_panel(panel, len(panels) + 1, left, top))
            left, height = left + panel.width, max(height, panel.height)
        top += height
    dashboard: dict[str, Any] = {
        "uid": "dss-clusters" if shared else "dss-overview",
        "title": "DSS",
        "description": "Generated by `make generate` from nodes/dss/topology: do not edit.",
        "tags": ["dss"],
        "schemaVersion": 39,
        "version": 1,
        "editable": False,
        "refresh": "5s",
        "time": {"from": "now-30m", "to": "now"},
        "timezone": "browser",
        "templating": {"list": _TEMPLATE_VARIABLES if shared else []},
        "annotations": {"list": []},
        "panels": panels,
    }
    if shared:
        for panel_json in panels:
            _filter_by_selected_cluster(panel_json)
    return json.dumps(dashboard, indent=2, ensure_ascii=False) + "\n"


def _filter_by_selected_cluster(panel: dict[str, Any]) -> None:
    """Limit a panel's queries to the data source, namespace and cluster that the viewer selects."""

    def chosen(metric: re.Match[str]) -> str:
        labels = 'namespace="$namespace",cluster="$cluster"'
        return f"{metric[1]}{{{labels}{',' if metric[2] else ''}{metric[2] or ''}}}"

    for part in (panel, *panel.get("targets", ())):
        if "datasource" in part:
            part["datasource"] = _SELECTED_DATASOURCE
        if "expr" in part:
            part["expr"] = re.sub(_SERIES, chosen, part["expr"])


_SERIES: Final = r"\b((?:dss|process)_\w+|up)\b(?:\{([^}]*)\})?"
"""Matches a metric name and its label selector in the dashboard's queries."""
_SELECTED_DATASOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}


def _template_variable(name: str, of: str) -> dict[str, Any]:
    return {
        "name": name,
        "type": "query",
        "datasource": _SELECTED_DATASOURCE,
        "query": {"query": f"label_values({of}, {name})", "refId": name},
        "refresh": 2,
        "sort": 1,
    }


_TEMPLATE_VARIABLES: Final = [
    {"name": "datasource", "type": "datasource", "query": "prometheus"},
    _template_variable("namespace", "dss_raft_is_leader"),
    _template_variable("cluster", 'dss_raft_is_leader{namespace="$namespace"}'),
]


def _panel(panel: Panel, number: int, left: int, top: int) -> dict[str, Any]:
    instant = panel.kind in ("stat", "table")
    return {
        "id": number,
        "type": panel.kind,
        "title": panel.title,
        "description": panel.description,
        "datasource": DATASOURCE,
        "gridPos": {"x": left, "y": top, "w": panel.width, "h": panel.height},
        "fieldConfig": {"defaults": {"unit": panel.unit} | panel.options, "overrides": []},
        "options": _OPTIONS[panel.kind],
        "targets": [
            {
                "refId": chr(ord("A") + at),
                "datasource": DATASOURCE,
                "expr": query,
                "legendFormat": legend or "__auto",
                "instant": instant,
                "range": not instant,
            }
            | ({"format": "table"} if panel.kind == "table" else {})
            for at, (query, legend) in enumerate(panel.queries)
        ],
    }


_OPTIONS: Final[dict[str, dict[str, Any]]] = {
    "timeseries": {
        "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True},
        "tooltip": {"mode": "multi", "sort": "desc"},
    },
    "stat": {
        "colorMode": "background",
        "graphMode": "none",
        "textMode": "auto",
        "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
    },
    "table": {"showHeader": True},
}
