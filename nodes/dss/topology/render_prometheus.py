"""Render the Prometheus scrape configuration and alert rules, and Grafana's provisioning.

The operator writes these files into ConfigMaps. Any change to their text, including an alert's
summary or description, restarts Prometheus or Grafana in every cluster at the next operator
upgrade.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any, Final

import msgspec
import yaml

from dss.topology.model import HTTP_PORT, ROLES, DSSCluster, ensure_valid
from dss.topology.render_compose import HEADER

SCRAPE_INTERVAL: Final = "5s"
RUNBOOK: Final = "docs/alerts.md"


def render_prometheus(
    cluster: DSSCluster, *, jobs: list[dict[str, Any]] | None = None, name: str = ""
) -> str:
    """Return the text of prometheus.yml.

    Args:
        jobs: the scrape jobs. The default is one job per role for the Compose stack.
        name: the value of the `cluster` label. The default is the cluster's name.
    """
    ensure_valid(cluster)
    config: dict[str, Any] = {
        "global": {
            "scrape_interval": SCRAPE_INTERVAL,
            "scrape_timeout": "4s",
            "evaluation_interval": SCRAPE_INTERVAL,
            "external_labels": {"cluster": name or cluster.name},
        },
        "rule_files": ["/etc/prometheus/rules.yml"],
        "scrape_configs": jobs or [_job(cluster, role) for role in ROLES],
    }
    return HEADER + _dump(config)


def _job(cluster: DSSCluster, role: str) -> dict[str, Any]:
    targets = [f"{m.id}:{HTTP_PORT}" for m in cluster.members() if m.role == role]
    return {
        "job_name": f"dss-{role}",
        "static_configs": [{"targets": targets}],
        "relabel_configs": [
            {"source_labels": ["__address__"], "regex": "([^:]+):.*", "target_label": "node"}
        ],
    }


def dns_jobs(services: dict[str, str]) -> list[dict[str, Any]]:
    """Return scrape jobs that discover each role's nodes through DNS SRV records.

    Unlike A records, SRV records contain pod names, so the `node` label can be a node id.

    Args:
        services: the DNS name to look up for each role.
    """
    return [
        {
            "job_name": f"dss-{role}",
            "dns_sd_configs": [{"names": [name], "type": "SRV", "refresh_interval": "10s"}],
            "relabel_configs": [
                {
                    "source_labels": ["__address__"],
                    "regex": rf"(?:[^.]+-)?({role}-\d+)\..*",
                    "target_label": "node",
                }
            ],
        }
        for role, name in services.items()
    ]


def operator_job(address: str, namespace: str, cluster: str) -> dict[str, Any]:
    """Return a job that scrapes the operator and keeps only the series of one cluster."""
    names = "election_stuck|cluster_ready|remediation_decisions_total"
    return {
        "job_name": "operator",
        "static_configs": [{"targets": [address]}],
        "metric_relabel_configs": [
            {
                "source_labels": ["__name__", "namespace", "cluster"],
                "regex": f"dss_operator_({names});{namespace};{cluster}",
                "action": "keep",
            }
        ],
    }


class Alert(msgspec.Struct, frozen=True, kw_only=True):
    """An alert rule, with its runbook text: what the alert means and what to do."""

    name: str
    expr: str
    hold: str
    severity: str
    summary: str
    meaning: str
    action: str
    operator: bool = False
    """True if the alert uses the operator's metrics, which the Compose stack does not have."""
    shared: str = ""
    """The expression for a Prometheus that monitors many clusters.

    Needed only if adding `namespace` and `cluster` to the `by` clauses of `expr` is not enough.
    """
    only_shared: bool = False


_DECISIONS: Final = 'dss_operator_remediation_decisions_total{action="alert"}'
_GAVE_UP: Final = f"sum by (namespace, cluster) ({_DECISIONS})"
_GAVE_UP_BEFORE: Final = f"sum by (namespace, cluster) ({_DECISIONS} offset 10m)"
_LOCKS: Final = "max by (namespace, cluster) (dss_operator_lock_nodes)"
_LOCKS_UP: Final = 'sum by (namespace, cluster) (up{job="dss-lock"})'

ALERTS: Final = (
    Alert(
        name="DssNodeDown",
        expr='up{job=~"dss-.*"} == 0',
        hold="30s",
        severity="warning",
        summary="{{ $labels.node }} does not answer",
        meaning="Prometheus cannot scrape the node: it is stopped, unreachable or overloaded.",
        action="Check the node's log. No data is lost while a quorum of its role is up. A lock or "
        "queue node catches up automatically when it restarts with its data.",
    ),
    Alert(
        name="DssLockQuorumLost",
        expr='(sum(up{job="dss-lock"}) or vector(0)) < QUORUM',
        # An unscheduled pod has no address and is not a scrape target, so take the expected number
        # of lock nodes from the operator.
        shared=f"({_LOCKS_UP} or {_LOCKS} * 0) <= "
        f'({_LOCKS} or count by (namespace, cluster) (up{{job="dss-lock"}})) / 2',
        hold="10s",
        severity="critical",
        summary="fewer than QUORUM lock nodes answer",
        meaning="Without a quorum no lock is granted and no metadata changes: writes get 503.",
        action="Start the missing lock nodes with their data. If a node's disk is lost, start the "
        "node with an empty one; once a quorum is back, run `dss members replace lock-2`.",
    ),
    Alert(
        name="DssNoLeader",
        expr="sum by (job, group) (dss_raft_is_leader) == 0",
        hold="15s",
        severity="critical",
        summary="Raft group {{ $labels.group }} has no leader",
        meaning="No member of the group won an election for 15 s: its requests get 503. Group "
        "0 is metadata, 1 is locks, 16 and up are queue partitions.",
        action="Check that a quorum of the group's nodes is up and that they can reach each other "
        "on the peer port. `GET /v1/raft/status` shows connections and terms.",
    ),
    Alert(
        name="DssElectionsOften",
        expr="max by (job, group) (changes(dss_raft_term[5m])) > 5",
        hold="1m",
        severity="warning",
        summary="the term of Raft group {{ $labels.group }} changes again and again",
        meaning="Leaders do not last: nodes restart, the network is slow, or fsync and the "
        "event loop are slower than the election timeout.",
        action="Check fsync latency and event loop lag. If they are high and cannot be reduced, "
        "raise ELECTION_MIN_MS and ELECTION_MAX_MS on all nodes.",
    ),
    Alert(
        name="DssFsyncSlow",
        expr="histogram_quantile(0.99, "
        "sum by (node, le) (rate(dss_raft_fsync_seconds_bucket[5m]))) > 0.1",
        hold="5m",
        severity="warning",
        summary="fsync on {{ $labels.node }} takes over 100 ms",
        meaning="Every acknowledged write waits for an fsync on a quorum: the disk is too slow "
        "or shared with something heavy.",
        action="Move DATA_DIR to a dedicated disk, or find the other process that writes to the "
        "disk.",
    ),
    Alert(
        name="DssLoopLag",
        expr="histogram_quantile(0.99, "
        "sum by (node, le) (rate(dss_event_loop_lag_seconds_bucket[5m]))) > 0.25",
        hold="5m",
        severity="warning",
        summary="the event loop of {{ $labels.node }} is late by over 250 ms",
        meaning="The process gets too little CPU or something blocks its loop; heartbeats "
        "suffer next.",
        action="Check the machine's CPU usage and the node's garbage collection pauses.",
    ),
    Alert(
        name="DssServerErrors",
        expr="sum by (node) "
        '(rate(dss_http_request_duration_seconds_count{status=~"50[04]"}[5m])) > 0.1',
        hold="2m",
        severity="warning",
        summary="{{ $labels.node }} answers with 500 or 504",
        meaning="500 is a defect or damaged data; 504 is a write whose outcome is unknown.",
        action="Find the failed request's error in the node's log.",
    ),
    Alert(
        name="DssDeadLetters",
        expr='sum by (queue) (dss_queue_messages{state="dead"}) > 0',
        hold="1m",
        severity="warning",
        summary="queue {{ $labels.queue }} has dead letters",
        meaning="Messages were delivered as often as the queue allows and never acknowledged.",
        action="Inspect the messages with `dss queue peek --dead NAME`, and check the consumer's "
        "log. After fixing the cause, requeue them with `dss queue redrive NAME`.",
    ),
    Alert(
        name="DssQueueNodeFilling",
        expr="dss_queue_used_bytes >= 0.6 * dss_queue_capacity_bytes",
        hold="1m",
        severity="warning",
        summary="{{ $labels.node }} has used 60% of its {{ $labels.resource }} for messages",
        meaning="A backlog is growing, or the node's disk is filling up. At about 90% the node "
        "refuses sends to the largest queue with 429 `queue_full`.",
        action="Find the queue with `dss queue list`. Start more consumers, purge it, or give the "
        "queue nodes more memory or disk.",
    ),
    Alert(
        name="DssQueueSendsRefused",
        expr="sum by (resource) (increase(dss_queue_refused_total[5m])) > 0",
        hold="0s",
        severity="critical",
        summary="sends are refused because a queue node lacks {{ $labels.resource }}",
        meaning="Producers get 429 `queue_full`. No message is lost, and consumers still work.",
        action="The error and the node's log name the node and its largest queue. Drain or purge "
        "that queue, or give the queue nodes more memory or disk.",
    ),
    Alert(
        name="DssPartitionsShort",
        expr="sum(dss_queue_partitions_short) > 0",
        shared="sum by (namespace, cluster) (dss_queue_partitions_short) > 0",
        # Long enough not to fire during a rolling restart.
        hold="15m",
        severity="warning",
        summary="queue partitions have had a copy less than they should for long",
        meaning="A queue node is away, lost its disk, or is being filled. The partitions serve "
        "while a majority of their copies is there, and have less in reserve.",
        action="`dss status` shows which node is missing replicas. Start that node with its data. "
        "If its disk is lost, start it with an empty one and run `dss members replace queue-2`. "
        "While partitions are moving to a node, the count falls without intervention.",
    ),
    Alert(
        name="DssDiskReplaced",
        expr="increase(dss_raft_mismatched_incarnations_total[5m]) > 0",
        hold="0s",
        severity="critical",
        summary="{{ $labels.node }} refuses a member that came back with another disk",
        meaning="A node runs under a known id with an empty or foreign DATA_DIR. It must not "
        "vote, so the group runs with one member less.",
        action="Restore the node's previous DATA_DIR. If that is lost, replace the member with "
        "`dss members replace lock-2`.",
    ),
    Alert(
        name="DssElectionStuck",
        expr="max(dss_operator_election_stuck) > 0",
        shared="dss_operator_election_stuck > 0",
        hold="1m",
        severity="critical",
        summary="an election of the lock nodes is stuck",
        meaning="Candidates stand against each other and nobody wins; the operator is at work, or "
        "may not act (`spec.remediation.mode`).",
        action="Run `kubectl describe dss`. The ElectionStuck condition and the Events show what "
        "the operator detected and did.",
        operator=True,
    ),
    Alert(
        name="DssRemediationGaveUp",
        # increase() would miss a counter whose first sample is already 1.
        expr='sum(dss_operator_remediation_decisions_total{action="alert"}) - '
        '(sum(dss_operator_remediation_decisions_total{action="alert"} offset 10m) or vector(0)) '
        "> 0",
        shared=f"{_GAVE_UP} - ({_GAVE_UP_BEFORE} or {_GAVE_UP} * 0) > 0",
        hold="0s",
        severity="critical",
        summary="the operator cannot end a stuck election",
        meaning="Every rung of the ladder was tried, or the hourly cap is reached: nothing more "
        "is done about it.",
        action="Check the lock nodes' logs, and the clocks, disks and CPU of their machines. "
        "Restart one candidate at a time, but never the one with the most up-to-date log.",
        operator=True,
    ),
    Alert(
        name="DssClusterNotReady",
        expr="dss_operator_cluster_ready == 0",
        hold="2m",
        severity="critical",
        summary="the cluster is not ready",
        meaning="The lock, queue or cache service has too few ready nodes, or a new cluster has "
        "not started.",
        action="Run `kubectl describe dss`. The Ready condition shows what is missing.",
        operator=True,
        only_shared=True,
    ),
    Alert(
        name="DssBackupOld",
        expr="dss_operator_backup_due_timestamp_seconds < time()",
        hold="5m",
        severity="warning",
        summary="the DSSBackup {{ $labels.backup }} has no recent backup",
        meaning="The schedule has had no successful backup for longer than `spec.maxAgeHours`.",
        action="Run `kubectl describe dssbackup`. The Ready condition and `lastFailure` show the "
        "cause. Raise `maxAgeHours` if the schedule's interval is longer than that.",
        operator=True,
        only_shared=True,
    ),
)
"""All alerts. `alerts()` replaces the placeholder QUORUM with the lock nodes' quorum size."""


def alerts(cluster: DSSCluster, *, operator: bool = False) -> tuple[Alert, ...]:
    """Return the alerts for one cluster. `operator` adds those that use operator metrics."""
    quorum = str(cluster.lock.replicas // 2 + 1)
    return tuple(
        msgspec.structs.replace(
            alert,
            expr=alert.expr.replace("QUORUM", quorum),
            summary=alert.summary.replace("QUORUM", quorum),
        )
        for alert in ALERTS
        if (operator or not alert.operator) and not alert.only_shared
    )


def shared_alerts() -> tuple[Alert, ...]:
    """Return the alerts for a Prometheus that monitors many clusters of any size."""
    return tuple(
        msgspec.structs.replace(
            alert,
            expr=alert.shared or alert.expr.replace(" by (", " by (namespace, cluster, "),
            summary="{{ $labels.namespace }}/{{ $labels.cluster }}: "
            + alert.summary.replace("QUORUM", "a quorum of the"),
        )
        for alert in ALERTS
    )


def render_rules(cluster: DSSCluster, *, operator: bool = False) -> str:
    """Return the text of rules.yml, the alert rules for one cluster."""
    return HEADER + _dump(rule_groups(alerts(cluster, operator=operator)))


def rule_groups(chosen: tuple[Alert, ...]) -> dict[str, Any]:
    """Return the alerts as rule groups, for a rules file or the spec of a PrometheusRule."""
    rules = [
        {
            "alert": alert.name,
            "expr": alert.expr,
            "for": alert.hold,
            "labels": {"severity": alert.severity},
            "annotations": {
                "summary": alert.summary,
                "description": alert.meaning,
                "runbook": f"{RUNBOOK}#{alert.name.lower()}",
            },
        }
        for alert in chosen
    ]
    return {"groups": [{"name": "dss", "rules": rules}]}


def render_alerts_page(cluster: DSSCluster) -> str:
    """Return the text of docs/alerts.md."""
    parts = [
        "<!-- Generated by `make generate` from nodes/dss/topology/render_prometheus.py: "
        "do not edit. -->\n# Alerts\n\nPrometheus shows them at http://127.0.0.1:9090/alerts.\n"
    ]
    only_shared = tuple(alert for alert in ALERTS if alert.only_shared)
    for alert in alerts(cluster, operator=True) + only_shared:
        where = " On Kubernetes alone." if alert.operator else ""
        if alert.only_shared:
            where = " Only among the Helm chart's rules."
        summary = alert.summary.replace("{{ $labels.", "<").replace(" }}", ">")
        parts.append(
            f"\n## {alert.name}\n\n*{alert.severity}, after {alert.hold}:* {summary}.{where}\n\n"
            f"**Meaning.** {alert.meaning}\n\n**Do.** {alert.action}\n\n"
            f"```\n{alert.expr}\n```\n"
        )
    return "".join(parts)


def render_datasource(url: str = "http://prometheus:9090") -> str:
    """Return the Grafana provisioning file for the Prometheus data source."""
    return HEADER + _dump(
        {
            "apiVersion": 1,
            "datasources": [
                {
                    "name": "Prometheus",
                    "uid": "dss-prometheus",
                    "type": "prometheus",
                    "access": "proxy",
                    "url": url,
                    "isDefault": True,
                    "editable": False,
                    "jsonData": {"timeInterval": SCRAPE_INTERVAL},
                }
            ],
        }
    )


def render_dashboard_provider() -> str:
    """Return the Grafana provisioning file that loads the dashboards from a directory."""
    return HEADER + _dump(
        {
            "apiVersion": 1,
            "providers": [
                {
                    "name": "dss",
                    "folder": "DSS",
                    "type": "file",
                    "disableDeletion": True,
                    "allowUiUpdates": False,
                    "options": {"path": "/etc/grafana/dashboards"},
                }
            ],
        }
    )


def _dump(document: dict[str, Any]) -> str:
    # Round-trip through JSON, because PyYAML emits aliases for objects that occur twice.
    return _json_to_yaml(json.dumps(document))


@lru_cache(maxsize=64)
def _json_to_yaml(document: str) -> str:
    """Convert JSON to YAML. Cached, because PyYAML is slow and most clusters share rules."""
    text: str = yaml.safe_dump(
        json.loads(document), sort_keys=False, width=4096, allow_unicode=True
    )
    return text
