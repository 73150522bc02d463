"""The content of the Grafana dashboards. render_grafana.py turns it into Grafana's JSON.

Each dashboard starts with the figures that an on-call engineer needs first. The queries are written
for a Prometheus that monitors one cluster, and the renderer adds the label matchers for many.

The operator writes the dashboards into a ConfigMap. Any change to them, including a title or
description, restarts Grafana in every cluster at the next operator upgrade.
"""

from functools import partial
from typing import Any, Final, Literal

import msgspec

Kind = Literal["timeseries", "stat", "table", "state-timeline"]


class Query(msgspec.Struct, frozen=True):
    """A PromQL query. In a table, each query is one column, which `legend` names."""

    expr: str
    legend: str = ""
    unit: str = ""
    """The unit of a table column."""
    states: dict[int, tuple[str, str]] = {}
    """The text and colour that replace each value of a table column."""


class Panel(msgspec.Struct, frozen=True, kw_only=True):
    """One panel. The panels of a row share its width equally."""

    kind: Kind
    title: str
    description: str
    queries: tuple[Query, ...]
    unit: str = "short"
    thresholds: tuple[tuple[float, str], ...] = ()
    """The values from which a stat has a colour. Below the first one, the stat is green."""
    states: dict[int, tuple[str, str]] = {}
    """The text and colour that replace each value."""
    labels: tuple[str, ...] = ()
    """The labels that a table shows as its first columns, or a stat in place of its value."""
    empty: str = ""
    """The text to show if there is no data."""
    all_clusters: bool = False
    """True if the panel ignores the selected namespace and cluster."""


class Dashboard(msgspec.Struct, frozen=True, kw_only=True):
    """One dashboard. Each section is a title and its rows of panels."""

    name: str
    title: str
    description: str
    sections: dict[str, tuple[tuple[Panel, ...], ...]]
    variables: dict[str, str] = {}
    """The labels that the viewer can filter by, each with the series that supply its values."""
    clusters: str = "dss_build_info"
    """The metric that supplies the values of the namespace and cluster variables."""


def _panel(kind: Kind, title: str, description: str, *queries: Query, **options: Any) -> Panel:
    return Panel(kind=kind, title=title, description=description, queries=queries, **options)


_graph: Final = partial(_panel, "timeseries")
_table: Final = partial(_panel, "table")
_timeline: Final = partial(_panel, "state-timeline")


def _stat(title: str, description: str, expr: str, **options: Any) -> Panel:
    return _panel("stat", title, description, Query(expr), **options)


def _rate(series: str, by: str = "", aggregate: str = "sum") -> str:
    return f"{aggregate}{f' by ({by}) ' if by else ''}(rate({series}[$__rate_interval]))"


def _quantile(quantile: float, histogram: str, where: str = "", by: str = "") -> str:
    buckets = _rate(f"{histogram}_bucket{where}", f"{by}, le" if by else "le")
    return f"histogram_quantile({quantile}, {buckets})"


def _per_node(expr: str, suffix: str = "") -> Query:
    return Query(expr, f"{{{{node}}}} {suffix}".strip())


def _top_queues(expr: str) -> Query:
    return Query(f"topk(10, {expr})", "{{queue}}")


def _messages(states: str, by: str = "queue") -> str:
    return f'sum by ({by}) (dss_queue_messages{{queue=~"$queue",state=~"{states}"}})'


def _lock_rate(event: str) -> str:
    # Every lock node applies every command, so a sum would count each event once per replica.
    return _rate(f"dss_lock_{event}_total", aggregate="max")


def _hit_ratio(where: str, by: str = "") -> str:
    hits, misses = (_rate(f"dss_cache_{each}_total{where}", by) for each in ("hits", "misses"))
    return f"{hits} / ({hits} + {misses} > 0)"


def _down(role: str = "") -> str:
    """Return a query that counts the nodes that are down, including those that only peers know."""
    members = f'max by (member) (dss_member_up{{member=~"{role}.*"}})'
    known = f'label_replace({members}, "node", "$1", "member", "(.*)")'
    return f'sum(1 - (max by (node) (up{{job=~"dss-{role}.*"}}) or on (node) {known}))'


_NODE: Final = '{node=~"$node"}'
_QUEUE: Final = '{queue=~"$queue"}'
_ALL_NODES: Final = '{job=~"dss-.*"}'
_PROCESS: Final = '{job=~"dss-.*",node=~"$node"}'
_OPERATOR: Final = '{job="operator"}'
_HTTP: Final = "dss_http_request_duration_seconds"
_COMMITS: Final = '{node=~"$node",route=~".*/(release|ack)"}'
_FAILED: Final = '{node=~"$node",status=~"429|5.."}'
_OLDEST: Final = "dss_queue_oldest_ready_age_seconds"
_RECONCILES: Final = "dss_operator_reconciles_total"
_BAD: Final = ((1, "red"),)
_SUSPECT: Final = ((1, "orange"),)
_NEARLY_FULL: Final = ((0.6, "orange"), (0.9, "red"))
_OLD: Final = ((900, "orange"),)
_UP: Final = {0: ("down", "red"), 1: ("up", "green")}
_READY: Final = {0: ("not ready", "red"), 1: ("ready", "green")}
_STUCK: Final = {0: ("no", "green"), 1: ("stuck", "red")}
_NO_OPERATOR: Final = "No operator (Kubernetes only)"

_LEADERLESS: Final = _stat(
    "Groups without a leader",
    "Raft groups that cannot serve requests, including queue partitions.",
    "sum(sum by (job, group) (dss_raft_is_leader) == bool 0)",
    thresholds=_BAD,
)
_UNDER_REPLICATED: Final = _stat(
    "Under-replicated partitions",
    "Queue partitions that lack a replica, because a queue node is down or partitions are moving.",
    "sum(dss_queue_partitions_short)",
    thresholds=_SUSPECT,
)

# fmt: off
OVERVIEW: Final = Dashboard(
    name="overview", title="Overview",
    description="The health of the cluster, its traffic and its processes.",
    variables={"node": f"up{_ALL_NODES}"},
    sections={
        "Health": ((
            _stat("Nodes down", "Nodes that Prometheus cannot scrape, including Pending pods.",
                  _down(), thresholds=_BAD),
            _LEADERLESS,
            _UNDER_REPLICATED,
            _stat("Oldest ready message", "The longest wait for a consumer, in any queue.",
                  f"max({_OLDEST})", unit="s", thresholds=_OLD, empty="No queues"),
            _stat("Dead letters", "Messages that failed for good, in all queues.",
                  'sum(dss_queue_messages{state="dead"})', thresholds=_SUSPECT, empty="No queues"),
        ), (
            _table("Firing alerts", "docs/reference/runbook.md has an entry for each alert.",
                   Query('ALERTS{alertname=~"Dss.*",alertstate="firing"}'),
                   labels=("alertname", "severity", "job", "node", "queue", "machine"),
                   empty="No alert is firing"),
            _timeline("Nodes", "A node is up if Prometheus can scrape it.",
                      _per_node(f"max by (node) (up{_PROCESS})"), states=_UP),
        )),
        "Traffic": ((
            _graph("Locks", "Lock grants, and acquires that timed out, in the whole cluster.",
                   Query(_lock_rate("grants"), "granted"),
                   Query(_lock_rate("timeouts"), "timed out"), unit="ops"),
            _graph("Queues", "Messages in all queues. A backlog grows while more are sent than "
                   "acknowledged.",
                   Query(_rate("dss_queue_sent_total"), "sent"),
                   Query(_rate("dss_queue_acked_total"), "acknowledged"),
                   unit="ops", empty="No messages yet"),
            _graph("Cache", "Reads and writes on all cache nodes.",
                   *(Query(_rate(f"dss_cache_{event}_total"), event)
                     for event in ("hits", "misses", "writes")), unit="ops"),
        ), (
            _graph("Requests", "Requests over HTTP, and over the SDK's WebSocket streams.",
                   _per_node(_rate(f"{_HTTP}_count{_NODE}", "node"), "HTTP"),
                   _per_node(_rate(f"dss_stream_requests_total{_NODE}", "node"), "streams"),
                   unit="reqps"),
            _graph("Errors", "429 means that a limit was reached, 503 that there is no quorum or "
                   "that the node is not ready, and 504 that a write's outcome is unknown.",
                   Query(_rate(f"{_HTTP}_count{_FAILED}", "status"), "HTTP {{status}}"),
                   Query(_rate(f"dss_stream_errors_total{_NODE}", "status"), "streams {{status}}"),
                   Query(_rate(f"dss_admission_refused_total{_NODE}", "reason") + " > 0",
                         "refused: {{reason}}"),
                   unit="reqps", empty="No errors"),
            _graph("Latency, p99", "HTTP routes include the wait of acquires and long polls. The "
                   "figure for streams omits the requests that can wait.",
                   Query(_quantile(0.99, "dss_stream_request_duration_seconds", _NODE), "streams"),
                   Query(_quantile(0.99, _HTTP, _NODE, "route") + " >= 0", "{{route}}"), unit="s"),
        )),
        "Processes": ((
            _graph("CPU", "A node's event loop can use one core, which is 100%.",
                   _per_node(_rate(f"process_cpu_seconds_total{_PROCESS}", "node")),
                   unit="percentunit"),
            _graph("Memory", "The resident set size of each node.",
                   _per_node(f"process_resident_memory_bytes{_PROCESS}"), unit="bytes"),
            _graph("Event loop lag, p99", "How late a node runs its timers. Lag delays every "
                   "request, and can cause elections.",
                   _per_node(_quantile(0.99, "dss_event_loop_lag_seconds", _NODE, "node")),
                   unit="s"),
        ), (
            _table("Versions", "The versions differ only during an upgrade.",
                   Query(f"dss_build_info{_NODE}"), labels=("node", "role", "version", "python")),
            _graph("Garbage collection", "The share of the time for which garbage collection "
                   "stops a node.",
                   _per_node(_rate(f"dss_gc_pause_seconds_sum{_NODE}", "node")),
                   unit="percentunit"),
        )),
    },
)

LOCKS: Final = Dashboard(
    name="locks", title="Locks and Raft",
    description="Lock contention, and the elections and replication of lock and queue nodes.",
    variables={"node": 'up{job=~"dss-(lock|queue)"}'},
    sections={
        "Health": ((
            _panel("stat", "Lock leader", "The node that leads the locks' Raft group.",
                   _per_node('dss_raft_is_leader{group="1"} == 1'), labels=("node",),
                   empty="No leader"),
            _stat("Lock nodes down", "Locks need a majority of the lock nodes.",
                  _down("lock"), thresholds=_BAD),
            _LEADERLESS,
            _stat("Waiting acquires", "Acquires that wait for a lock now.",
                  "max(dss_lock_waiting)"),
            _stat("Deadlocks, last hour", "Waits that DSS ended to break a deadlock.",
                  "round(max(increase(dss_lock_deadlocks_total[1h])))", thresholds=_SUSPECT),
        ),),
        "Locks": ((
            _graph("Holders and waiters", "Many waiters for few locks indicate contention. The "
                   "console's Locks page shows who blocks whom.",
                   *(Query(f"max(dss_lock_{name})", legend) for name, legend in (
                       ("held", "holders"), ("waiting", "waiters"), ("sessions", "sessions")))),
            _graph("Grants and releases", "Releases include those at the end of a session.",
                   Query(_lock_rate("grants"), "granted"),
                   Query(_lock_rate("releases"), "released"), unit="ops"),
            _graph("Failures", "A session expires when its client dies or loses its connection.",
                   Query(_lock_rate("timeouts"), "timeouts"),
                   Query(_lock_rate("deadlocks"), "deadlocks"),
                   Query(_lock_rate("session_expirations"), "expired sessions"), unit="ops"),
        ),),
        "Elections": ((
            _timeline("Lock leader over time", "The role of each node in the locks' Raft group.",
                      _per_node('max by (node) (dss_raft_is_leader{group="1"})'),
                      states={0: ("follower", "blue"), 1: ("leader", "green")}),
            _graph("Elections, last 5 minutes", "Elections in all Raft groups, by outcome. "
                   "Repeated splits indicate that the election timeout range is too narrow.",
                   Query("round(sum by (outcome) (increase(dss_raft_elections_total"
                         '{node=~"$node",outcome=~"won|lost|split"}[5m])))', "{{outcome}}")),
            _graph("Groups led", "The queue nodes should lead about equally many groups.",
                   _per_node(f"sum by (node) (dss_raft_is_leader{_NODE})")),
        ),),
        "Replication": ((
            _graph("Commit latency", "The latency of lock releases and queue acks over HTTP, "
                   "which wait only for a quorum.",
                   Query(_quantile(0.5, _HTTP, _COMMITS), "p50"),
                   Query(_quantile(0.99, _HTTP, _COMMITS), "p99"),
                   unit="s", empty="No releases or acks over HTTP"),
            _graph("Fsync latency, p99", "Every write waits for an fsync on a quorum.",
                   _per_node(_quantile(0.99, "dss_raft_fsync_seconds", _NODE, "node")), unit="s"),
            _graph("Replica lag", "How many committed entries a node has yet to apply, in its "
                   "slowest group. Nodes are scraped at different moments, so a busy group always "
                   "shows some lag. Look for lag that grows.",
                   _per_node("max by (node) (max by (group) (dss_raft_commit_index) - on (group) "
                             f"group_right dss_raft_applied_index{_NODE})")),
        ), (
            _graph("Commands and fsyncs", "Group commit writes many commands with one fsync.",
                   _per_node(_rate(f"dss_raft_commands_applied_total{_NODE}", "node"), "commands"),
                   _per_node(_rate(f"dss_raft_wal_syncs_total{_NODE}", "node"), "fsyncs"),
                   unit="ops"),
            _graph("Log writes", "The bytes that each node writes to its Raft log.",
                   _per_node(_rate(f"dss_raft_wal_bytes_total{_NODE}", "node")), unit="Bps"),
            _graph("Snapshots, last 5 minutes", "A node installs the leader's snapshot if it is "
                   "too far behind. It refuses to save a snapshot that is too large.",
                   *(Query(f"round(sum(increase(dss_raft_snapshots_{event}_total{_NODE}[5m])))",
                           event) for event in ("taken", "installed", "refused"))),
        )),
    },
)

QUEUES: Final = Dashboard(
    name="queues", title="Queues",
    description="Backlogs, consumers, failed messages and the capacity of the queue nodes.",
    variables={"queue": "dss_queue_bytes", "node": 'up{job="dss-queue"}'},
    sections={
        "Health": ((
            _stat("Backlog", "Messages that are ready, or wait behind another with the same key.",
                  f'sum({_messages("ready|behind")})', empty="No queues"),
            _stat("Oldest ready message", "The longest wait for a consumer.",
                  f"max({_OLDEST}{_QUEUE})", unit="s", thresholds=_OLD, empty="No queues"),
            _stat("Dead letters", "Messages that failed for good. The console shows why.",
                  f'sum({_messages("dead")})', thresholds=_SUSPECT, empty="No queues"),
            _stat("Fullest node", "The highest use of a queue node's memory or disk capacity. "
                  "Sends are refused at about 90%.",
                  f"max(dss_queue_used_bytes{_NODE} / dss_queue_capacity_bytes{_NODE})",
                  unit="percentunit", thresholds=_NEARLY_FULL),
            _UNDER_REPLICATED,
        ), (
            _table("Queues", "Every selected queue, with the most ready messages first.",
                   *(Query(_messages(state), state.title())
                     for state in ("ready", "leased", "delayed", "behind", "dead")),
                   Query(f"sum by (queue) (dss_queue_throttled{_QUEUE})", "Throttled"),
                   Query(f"max by (queue) ({_OLDEST}{_QUEUE})", "Oldest ready", "s"),
                   Query(f"sum by (queue) (dss_queue_consumers{_QUEUE})", "Consumers"),
                   Query(_rate(f"dss_queue_sent_total{_QUEUE}", "queue"), "Sent", "ops"),
                   Query(_rate(f"dss_queue_acked_total{_QUEUE}", "queue"), "Acknowledged", "ops"),
                   Query(f"max by (queue) (dss_queue_paused{_QUEUE})", "Delivery",
                         states={0: ("active", "green"), 1: ("paused", "orange")}),
                   labels=("queue",)),
        )),
        "Backlog": ((
            _graph("Backlog by queue", "Ready messages, and those behind another with the same "
                   "key, in the 10 longest queues.", _top_queues(_messages("ready|behind"))),
            _graph("Oldest ready message by queue", "The 10 longest waits for a consumer.",
                   _top_queues(f"max by (queue) ({_OLDEST}{_QUEUE})"), unit="s"),
            _graph("Consumers by queue", "Connected consumers of the 10 queues with the most.",
                   _top_queues(f"sum by (queue) (dss_queue_consumers{_QUEUE})")),
        ),),
        "Throughput and failures": ((
            _graph("Throughput", "A backlog grows while more messages are sent than acknowledged.",
                   *(Query(_rate(f"dss_queue_{event}_total{_QUEUE}"), event)
                     for event in ("sent", "received", "acked")), unit="ops"),
            _graph("Failed deliveries", "A message is redelivered after a nack or an expired "
                   "lease. A rejected message becomes a dead letter.",
                   *(Query(_rate(f"dss_queue_{event}_total{_QUEUE}"), event)
                     for event in ("redelivered", "nacked", "rejected")), unit="ops"),
            _graph("Dead letters by queue", "The 10 queues with the most dead letters.",
                   _top_queues(f'{_messages("dead")} > 0'), empty="No dead letters"),
        ),),
        "Queue nodes": ((
            _graph("Capacity used", "Sends to the largest queue are refused at about 90%.",
                   _per_node(f"dss_queue_used_bytes{_NODE} / dss_queue_capacity_bytes{_NODE}",
                             "{{resource}}"), unit="percentunit"),
            _graph("Size by queue", "Bodies, headers and keys in the 10 largest queues.",
                   _top_queues(f"sum by (queue) (dss_queue_bytes{_QUEUE})"), unit="bytes"),
            _graph("Refused sends", "Sends that got 429 because a node lacks memory or disk.",
                   Query(_rate(f"dss_queue_refused_total{_NODE}", "resource"), "{{resource}}"),
                   unit="ops"),
        ), (
            _graph("Partitions led", "The nodes should lead about equally many partitions.",
                   _per_node(f"dss_queue_partitions_led{_NODE}")),
            _graph("Payload files", "The backlog on disk. It stays near 0 while consumers keep up.",
                   _per_node('dss_raft_payload_file_bytes{job="dss-queue",node=~"$node"}'),
                   unit="bytes"),
            _graph("Payload damage", "Totals since each node started. They should be 0.",
                   Query(f"sum(dss_raft_payload_damaged_total{_NODE})", "damaged files"),
                   Query(f"sum(dss_raft_payload_repaired_total{_NODE})", "repaired files"),
                   Query(f"sum(dss_queue_unreadable_total{_NODE})", "failed deliveries")),
        )),
    },
)

CACHE: Final = Dashboard(
    name="cache", title="Cache",
    description="The cache nodes' hit ratio, memory and coherence traffic, and the backing store.",
    variables={"node": 'up{job="dss-cache"}'},
    sections={
        "Health": ((
            _stat("Hit ratio", "The share of reads that a node served from its own memory.",
                  _hit_ratio(_NODE), unit="percentunit", empty="No reads"),
            _stat("Cache nodes down", "Other nodes take over the keys of a node that is down.",
                  _down("cache"), thresholds=_BAD),
            _stat("Fullest node", "The highest use of CACHE_CAPACITY_MIB. A full node evicts.",
                  f"max(dss_cache_bytes{_NODE} / dss_cache_capacity_bytes{_NODE})",
                  unit="percentunit"),
            _stat("Evictions", "Copies that were evicted to stay within the capacity.",
                  _rate(f"dss_cache_evictions_total{_NODE}"), unit="ops"),
            _stat("Slots lost, last hour", "Slots, of 1,024, in which the backing store lost data.",
                  "round(sum(increase(dss_cache_memory_regressed_total[1h])))", thresholds=_BAD),
        ),),
        "Backing store": ((
            _stat("Store", "Down if any cache node cannot use the store. `dss status` says why.",
                  "min(dss_cache_store_reachable)", states=_UP),
            _stat("Redis pair", "A primary that runs alone has the only copy of new writes.",
                  'min(dss_cache_store_pair_state{state="replicated"})', empty="No pair",
                  states={0: ("not replicated", "orange"), 1: ("replicated", "green")}),
            _stat("Writes refused, last hour", "Writes that failed because the store was full.",
                  "round(sum(increase(dss_cache_store_writes_refused_total[1h])))",
                  thresholds=_BAD),
        ), (
            _graph("Store size", "A limit of 0 means none. A store that evicts is normally at its "
                   "limit.", Query("max(dss_cache_store_used_bytes)", "used"),
                   Query("max(dss_cache_store_limit_bytes)", "limit"), unit="bytes"),
            _timeline("Store problems", "The problems that any cache node reports.",
                      Query('max by (cause) (dss_node_problem{cause=~"store_.*"})', "{{cause}}"),
                      states={0: ("no", "green"), 1: ("yes", "red")}),
        )),
        "Traffic": ((
            _graph("Hit ratio by node", "A miss is a read that the node sent to the key's home.",
                   _per_node(_hit_ratio(_NODE, "node")), unit="percentunit", empty="No reads"),
            _graph("Reads and writes", "Hits in the clients' near caches are not included.",
                   *(Query(_rate(f"dss_cache_{event}_total{_NODE}"), event)
                     for event in ("hits", "misses", "writes")), unit="ops"),
            _graph("Dropped copies", "Invalidations follow writes on other nodes, evictions a "
                   "lack of memory, and expired leases a home that does not respond.",
                   *(Query(_rate(f"dss_cache_{event}_total{_NODE}"), legend)
                     for event, legend in (("invalidations", "invalidated"),
                                           ("evictions", "evicted"), ("lapsed", "lease expired"))),
                   unit="ops"),
        ),),
        "Memory and failover": ((
            _graph("Capacity used", "The share of CACHE_CAPACITY_MIB in use.",
                   _per_node(f"dss_cache_bytes{_NODE} / dss_cache_capacity_bytes{_NODE}"),
                   unit="percentunit"),
            _graph("Copies", "Values in each node's memory, and those also in near caches.",
                   _per_node(f"dss_cache_lines{_NODE}"),
                   _per_node(f"dss_cache_near_lines{_NODE}", "in near caches")),
        ), (
            _graph("Failover homes", "How many unavailable nodes each node serves the keys of.",
                   _per_node(f"dss_cache_stands_in{_NODE}")),
            _graph("Waits for near caches", "Writes that waited for an unresponsive client.",
                   _per_node(_rate(f"dss_cache_near_silent_total{_NODE}", "node")), unit="ops"),
        )),
    },
)

OPERATOR: Final = Dashboard(
    name="operator", title="Operator",
    description="The Kubernetes operator, and its view of the cluster. Empty without Kubernetes.",
    clusters="dss_operator_cluster_ready",
    sections={
        "Health": ((
            _stat("Cluster", "The DSSCluster's Ready condition. `kubectl describe dss` explains "
                  "it.", "max(dss_operator_cluster_ready)", states=_READY, empty=_NO_OPERATOR),
            _stat("Election stuck", "Whether the lock nodes keep splitting the vote.",
                  "max(dss_operator_election_stuck)", states=_STUCK, empty=_NO_OPERATOR),
            _stat("Last backup", "The time since the latest successful DSSBackup.",
                  "time() - max(dss_operator_backup_last_success_timestamp_seconds)",
                  unit="s", empty="No backup"),
            _stat("Operator", "The operator acts only while it holds its Lease.",
                  "max(dss_operator_lease_held)", all_clusters=True, empty=_NO_OPERATOR,
                  states={0: ("no Lease", "red"), 1: ("active", "green")}),
            _stat("Failed reconciles, last hour", "Reconciles of any cluster that ended with an "
                  "API error or a defect. The operator's log has the cause.",
                  f'round(sum(increase({_RECONCILES}{{result=~"api-error|defect"}}[1h]))) '
                  f"or 0 * sum({_RECONCILES})",
                  thresholds=_SUSPECT, all_clusters=True, empty=_NO_OPERATOR),
        ), (
            _table("Clusters", "Every cluster that this Prometheus monitors.",
                   Query("max by (namespace, cluster) (dss_operator_cluster_ready)", "State",
                         states=_READY),
                   Query("max by (namespace, cluster) (dss_operator_election_stuck)",
                         "Election stuck", states=_STUCK),
                   labels=("namespace", "cluster"), all_clusters=True, empty=_NO_OPERATOR),
            _table("Backups", "A schedule is overdue if its remaining time is negative.",
                   Query("time() - max by (backup) "
                         "(dss_operator_backup_last_success_timestamp_seconds)", "Age", "s"),
                   Query("max by (backup) (dss_operator_backup_due_timestamp_seconds) - time()",
                         "Overdue in", "s"), labels=("backup",)),
        )),
        "Remediation": ((
            _timeline("Readiness", "The DSSCluster's Ready condition over time.",
                      Query("max(dss_operator_cluster_ready)", "cluster"), states=_READY),
            _graph("Remediation decisions", "The operator's decisions about stuck elections, as "
                   "totals since it started.",
                   Query("sum by (action, reason) (dss_operator_remediation_decisions_total)",
                         "{{action}}: {{reason}}"), empty="No decisions"),
        ),),
        "Operator process, for all clusters": ((
            _graph("Reconciles", "Reconciles by result. `changed` is a conflict that is retried.",
                   Query(_rate(_RECONCILES, "result"), "{{result}}"),
                   unit="ops", all_clusters=True),
            _graph("Reconcile duration", "The time that one reconcile of one cluster takes.",
                   Query(_quantile(0.5, "dss_operator_reconcile_seconds"), "p50"),
                   Query(_quantile(0.99, "dss_operator_reconcile_seconds"), "p99"),
                   unit="s", all_clusters=True),
            _graph("Object writes", "Constant writes to one kind of object mean that another "
                   "controller reverts the operator's changes.",
                   Query(_rate("dss_operator_actions_total", "action, kind"),
                         "{{action}} {{kind}}"), unit="ops", all_clusters=True),
        ), (
            _graph("Kubernetes API calls", "By HTTP status. 404 is normal for optional objects.",
                   Query(_rate("dss_operator_api_calls_total", "code"), "{{code}}"),
                   unit="reqps", all_clusters=True),
            _graph("CPU", "As a share of one core.",
                   Query(_rate(f"process_cpu_seconds_total{_OPERATOR}"), "operator"),
                   unit="percentunit", all_clusters=True),
            _graph("Memory", "The resident set size.",
                   Query(f"max(process_resident_memory_bytes{_OPERATOR})", "operator"),
                   unit="bytes", all_clusters=True),
        )),
    },
)
# fmt: on

DASHBOARDS: Final = (OVERVIEW, LOCKS, QUEUES, CACHE, OPERATOR)
