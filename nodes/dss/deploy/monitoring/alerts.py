"""The Prometheus alerts and their runbook entries. render_prometheus.py turns them into rules.

The operator writes the rules into a ConfigMap. Any change to them, including a summary or
description, restarts Prometheus in every cluster at the next operator upgrade.

A rollout or drain that goes well must raise no alert. One fault must raise few, so no alert has an
instance per Raft group or per link between nodes.
"""

import re
from typing import Final

import msgspec

from dss.deploy.model import DSSCluster
from dss.deploy.monitoring import alert_queries as queries
from dss.server.common.internal_limits import CERTIFICATE_WARNING_DAYS


class Alert(msgspec.Struct, frozen=True, kw_only=True):
    """An alert rule, with its runbook text: what the alert means, how to check, what to do."""

    name: str
    expr: str
    pending_for: str
    severity: str
    summary: str
    meaning: str
    check: str
    """How to find the cause, as Markdown for the runbook. Links start from docs/operations."""
    action: str
    """What to do about the alert, as Markdown for the runbook page."""
    operator: bool = False
    """True if the alert uses the operator's metrics, which the Compose stack does not have."""
    shared: str = ""
    """The expression for a Prometheus that monitors many clusters.

    Needed only if adding `namespace` and `cluster` to its `by` and `on` clauses is not enough.
    """
    without_operator: str = ""
    """The expression for a Prometheus without the operator's metrics, if `expr` can use them."""


_DECISIONS: Final = 'dss_operator_remediation_decisions_total{action="alert"}'
_GAVE_UP: Final = f"sum by (namespace, cluster) ({_DECISIONS})"
_GAVE_UP_BEFORE: Final = f"sum by (namespace, cluster) ({_DECISIONS} offset 10m)"
_LOCKS: Final = "max by (namespace, cluster) (dss_operator_lock_nodes)"
_LOCKS_UP: Final = 'sum by (namespace, cluster) (up{job="dss-lock"})'
_PAYLOADS: Final = "[damaged payloads](troubleshooting.md#damaged-payloads)"
_FREE_STORE: Final = (
    "Raise the store's limit (`maxmemory` in Redis), or delete keys. To let Redis evict cached "
    "values, give them a TTL and set `maxmemory-policy volatile-lru`."
)
_PENDING: Final = "On Kubernetes, `kubectl describe pod` says why a pod is Pending."
_RESCHEDULE: Final = (
    "A pod with a local volume stays Pending until its machine is uncordoned, or is [declared "
    "lost](kubernetes.md#lost-machines)."
)
_PAUSED: Final = "max by (queue) (max_over_time(dss_queue_paused[5m])) == 1"
"""The queues that are paused, or whose consumers have had little time since a resume."""
_AT_LIMIT: Final = (
    "Neither does a queue that has reached a rate or concurrency limit in the last 15 minutes, "
    "unless its consumers held messages and acknowledged none."
)


# A partition's leader reports its messages. While the leadership moves, a scrape may count the
# partition twice or not at all, so the queue alerts never depend on a single scrape.
def _recent(states: str) -> str:
    """Return a query that is above 0 for the queues that had such messages in the last minute."""
    return f'sum by (queue) (max_over_time(dss_queue_messages{{state=~"{states}"}}[1m]))'


def _median_backlog(offset: str = "") -> str:
    """Return a query for each queue's median backlog over 5 minutes."""
    backlog = 'sum by (queue) (dss_queue_messages{state=~"ready|behind"})'
    return f"quantile_over_time(0.5, {backlog}[5m:1m]{offset})"


ALERTS: Final = (
    Alert(
        name="DssNodeDown",
        expr=queries.nodes_down(operator=True),
        without_operator=queries.nodes_down(operator=False),
        # Long enough not to fire while a pod restarts, or moves to another machine.
        pending_for="2m",
        severity="warning",
        summary="{{ $labels.node }} is down",
        meaning="Prometheus cannot scrape the node: it is stopped, unreachable or overloaded, or "
        "its pod is missing or Pending. A node that is joining or leaving does not count.",
        check="Run `dss status`, or open the console on another node. If the other nodes can reach "
        "this one, the problem is between Prometheus and the node. Otherwise, read the end of the "
        f"node's log. {_PENDING}",
        action="Start the node with its data, and it catches up automatically. No data is lost "
        "while a quorum of the nodes with the same role (such as the lock nodes) is up. "
        f"{_RESCHEDULE}",
    ),
    Alert(
        name="DssNodeNotReady",
        expr='max by (node) (dss_operator_member_ready) == 0 and on (node) up{job=~"dss-.*"} == 1',
        # Long enough not to fire while a node catches up, or receives partitions.
        pending_for="15m",
        severity="warning",
        summary="{{ $labels.node }} runs, but is not ready",
        meaning="The node gets no client requests. It may have lost its disk, be cut off from the "
        "other nodes, or still be receiving data.",
        check="`kubectl dss status --live` shows the reason.",
        action="Repair the network, or [replace the member](kubernetes.md#member-replacement) if "
        "its disk is lost. If the node is receiving data, wait.",
        operator=True,
    ),
    Alert(
        name="DssCertificateExpiring",
        expr=f"dss_tls_expiry_timestamp_seconds - time() < {CERTIFICATE_WARNING_DAYS} * 86400",
        pending_for="10m",
        severity="warning",
        summary="the {{ $labels.certificate }} certificate of {{ $labels.node }} expires soon",
        meaning=f"The node's certificate or its CA expires within {CERTIFICATE_WARNING_DAYS} days. "
        "After that, clients and other nodes cannot connect to the node, and it cannot restart.",
        check="`dss status` shows the dates. If the certificate is renewed automatically, check "
        "its issuer, and whether the new files have reached the node.",
        action="[Renew the certificate](security.md#renewing-certificates), or [replace the "
        "CA](security.md#replacing-the-ca). The node loads the new files without a restart.",
    ),
    Alert(
        name="DssCertificateNotLoaded",
        expr="dss_tls_reload_failed == 1",
        pending_for="5m",
        severity="warning",
        summary="{{ $labels.node }} cannot load its certificate files",
        meaning="The certificate, key or CA bundle on disk is invalid. The node still uses the "
        "previous ones, but would fail to restart.",
        check="`dss status` and the node's log name the file and the problem.",
        action="Fix the file. The node loads it within two seconds.",
    ),
    Alert(
        name="DssLockQuorumLost",
        expr='(sum(up{job="dss-lock"}) or vector(0)) < QUORUM '
        f"unless on () {queries.LOCKS_HAVE_LEADER}",
        # An unscheduled pod has no address and is not a scrape target, so take the expected number
        # of lock nodes from the operator.
        shared=f"({_LOCKS_UP} or {_LOCKS} * 0) <= "
        f'({_LOCKS} or count by (namespace, cluster) (up{{job="dss-lock"}})) / 2 '
        f"unless on (namespace, cluster) {queries.LOCKS_HAVE_LEADER}",
        # Long enough for a Prometheus that has just started to discover and scrape the nodes.
        pending_for="30s",
        severity="critical",
        summary="fewer than QUORUM lock nodes are up",
        meaning="Without a quorum, no locks are granted and metadata cannot change. Writes get "
        "503.",
        check="`dss status` shows which lock nodes do not respond. Their logs say why they "
        "stopped.",
        action="Start the missing lock nodes with their data directories. A node with an empty "
        "directory does not count towards the quorum. If a majority of the disks is lost, "
        "[recover the cluster](recovery.md) from the surviving nodes.",
    ),
    Alert(
        name="DssNoLeader",
        expr=queries.LEADERLESS,
        pending_for="15s",
        severity="critical",
        summary="a Raft group of the {{ $labels.job }} nodes has no leader",
        meaning="Requests to a Raft group without a leader get 503. The lock nodes have one group "
        "for the metadata and one for the locks, and the queue nodes have one per partition.",
        check="Check that a quorum of the group's nodes is up and that they can reach each other "
        "on the peer port. `GET /v1/raft/status` shows connections and terms, and the console's "
        "Raft page shows the elections. There, select the group, or follow the link to "
        "choose a queue partition.",
        action="Start the missing nodes, or repair the network between them. If all nodes are "
        "connected and the term keeps rising, [resolve the split "
        "vote](troubleshooting.md#split-votes).",
    ),
    Alert(
        name="DssElectionsOften",
        expr=queries.ELECTIONS_OFTEN,
        pending_for="1m",
        severity="warning",
        summary="the {{ $labels.job }} nodes have frequent elections",
        meaning="A Raft group has had more than 5 elections in 5 minutes: nodes are crashing, the "
        "network is slow, or fsync or event loop delays exceed the election timeout. Leadership "
        "transfers, as in a graceful shutdown, do not count.",
        check="The console's Raft page shows when the elections happened. Compare those times with "
        "node restarts and event loop lag on the Overview dashboard, and with fsync latency on the "
        "Locks and Raft dashboard.",
        action="Remove the cause of the restarts or delays. If the delays cannot be reduced, raise "
        "ELECTION_MIN_MS and ELECTION_MAX_MS on all nodes.",
    ),
    Alert(
        name="DssFsyncSlow",
        # The window is shorter than `pending_for`, so that one slow start cannot fire the alert.
        expr="histogram_quantile(0.99, "
        "sum by (node, le) (rate(dss_raft_fsync_seconds_bucket[2m]))) > 0.1",
        pending_for="5m",
        severity="warning",
        summary="fsync on {{ $labels.node }} takes over 100 ms",
        meaning="Every write waits for an fsync on a quorum. The disk is too slow, or another "
        "workload is saturating it.",
        check="Compare fsync latency with log writes on the Locks and Raft dashboard. If the "
        "latency rose but the writes did not, look for another process that writes to the disk.",
        action="Move DATA_DIR to a dedicated or faster disk, or stop the other process.",
    ),
    Alert(
        name="DssDiskStalled",
        expr='max_over_time(dss_node_problem{cause="disk_stalled"}[5m]) == 1',
        pending_for="1m",
        severity="warning",
        summary="the disk of {{ $labels.node }} has stalled",
        meaning="Within the last five minutes, a sync did not finish in time. If the other nodes "
        "can take over, the node refuses requests, and exits when the stall has lasted 30 seconds.",
        check="`dss status` shows whether the stall continues. Check the kernel log, and the state "
        "and limits of the volume.",
        action="Repair or reattach the volume. If its data is lost, replace the member.",
    ),
    Alert(
        name="DssNodeImpaired",
        expr='dss_node_problem{cause!~"disk_stalled|memory_full|no_tokens|store_.*"} == 1',
        pending_for="2m",
        severity="warning",
        summary="{{ $labels.node }} reports {{ $labels.cause }}",
        meaning="The node is running, but has found a problem with itself.",
        check="`dss status` and the console describe the problem.",
        action="Follow the [advice for the cause](troubleshooting.md#node-problems).",
    ),
    Alert(
        name="DssLoopLag",
        expr="histogram_quantile(0.99, "
        "sum by (node, le) (rate(dss_event_loop_lag_seconds_bucket[2m]))) > 0.25",
        pending_for="5m",
        severity="warning",
        summary="the event loop of {{ $labels.node }} lags by over 250 ms",
        meaning="The process is short of CPU, or something blocks its event loop. Late heartbeats "
        "can cause elections.",
        check="The Overview dashboard shows the node's CPU usage and garbage collection pauses. "
        "Also check the machine's load, and whether the container's CPU limit throttles the node.",
        action="Give the node a full core. If it already uses one, spread the clients over more "
        "nodes.",
    ),
    Alert(
        name="DssServerErrors",
        expr=queries.SERVER_ERRORS,
        pending_for="3m",
        severity="warning",
        summary="{{ $labels.node }} responds with 500, 503 or 504",
        meaning="Requests over HTTP or the SDK's streams keep failing. Status 500 indicates a bug "
        "or corrupt data. 503 means that a quorum, another node or the backing store is "
        "unavailable, and 504 that the outcome of a write is unknown. Client errors, backpressure "
        "(429) and readiness probes do not count.",
        check="The Overview dashboard shows which status the node returns. Find the failed "
        "request's error in the client's or the node's log.",
        action="For 503, run `dss status` to find what is unavailable. For 504, look for elections "
        "or a slow disk, and [retry the writes safely](troubleshooting.md#504-indeterminate). For "
        "500, report the error from the log as a bug.",
    ),
    Alert(
        name="DssQueueBacklogGrowing",
        expr=f"{_median_backlog()} > 100 and {_median_backlog()} - {_median_backlog(' offset 5m')} "
        # Messages with an ordering key may be waiting only for an earlier message's delay.
        f"> 10 and {_recent('ready|leased')} > 0 unless {_PAUSED} unless {queries.AT_LIMIT}",
        # Longer than the 10 minutes for which one burst of sends looks like growth.
        pending_for="15m",
        severity="warning",
        summary="the backlog of queue {{ $labels.queue }} keeps growing",
        meaning="More than 100 messages are waiting, and their number grows by more than 10 every "
        "5 minutes, so the consumers do not keep up. Delayed messages and paused queues do not "
        f"count. {_AT_LIMIT}",
        check="Select the queue on the Queues dashboard, and compare its send and acknowledgement "
        "rates. The queue's page in the console lists the connected consumers. Many redeliveries "
        "mean that the consumers fail or exceed the visibility timeout. Many `behind` messages "
        "mean that a few ordering keys get most of the traffic.",
        action="Start more consumers, fix the failing ones, or slow down the producers. More "
        "consumers do not help a single ordering key, whose messages are processed one at a time.",
    ),
    Alert(
        name="DssQueueNoConsumers",
        expr=f"{_recent('ready')} > 0 and "
        "sum by (queue) (max_over_time(dss_queue_consumers[1m])) == 0 "
        # A consumer that polls over HTTP is not connected between its requests.
        "unless sum by (queue) (increase(dss_queue_received_total[5m])) > 0 "
        f"unless {_recent('leased')} > 0 unless {_PAUSED}",
        pending_for="5m",
        severity="warning",
        summary="queue {{ $labels.queue }} has messages but no consumers",
        meaning="Messages are ready, but no consumer is connected, holds a message, or has "
        "received one recently. Delayed messages and paused queues do not count.",
        check="The queue's page in the console lists the connected consumers. Check that their "
        "processes run, and look in their logs for a wrong queue name, address or token.",
        action="Start the consumers. If they are stopped on purpose, run `dss queue pause NAME`, "
        "which also ends the alert. If the queue is no longer used, stop its producers and run "
        "`dss queue delete NAME`.",
    ),
    Alert(
        name="DssQueueMessagesOld",
        expr="max by (queue) (max_over_time(dss_queue_oldest_ready_age_seconds[1m])) > 900 "
        f"unless {_PAUSED} unless {queries.AT_LIMIT}",
        pending_for="5m",
        severity="warning",
        summary="messages in queue {{ $labels.queue }} have waited for over 15 minutes",
        meaning="The oldest ready message has waited for a consumer for over 15 minutes. Delayed "
        f"messages and paused queues do not count. {_AT_LIMIT}",
        check="Open the queue's Messages tab in the console, or run `dss queue peek "
        "NAME`. If newer messages are delivered first, they have a higher priority. Otherwise, the "
        "consumers are missing or too slow.",
        action="Start more consumers, or move the low-priority work to its own queue. Delete "
        "obsolete messages with `dss queue withdraw NAME ID` or `dss queue purge NAME`.",
    ),
    Alert(
        name="DssOutboxBehind",
        expr="max by (queue) (max_over_time(dss_queue_outbox_lag_seconds[1m])) > 60 "
        "or max by (queue) (max_over_time(dss_queue_outbox_refused_rows[1m])) > 0",
        pending_for="5m",
        severity="warning",
        summary="the workers of queue {{ $labels.queue }} do not empty their outbox",
        meaning="Committed tasks have waited in an outbox's table for over a minute, a queue "
        "refuses some of them, or a worker cannot read the table. No task is lost.",
        check="The workers' logs name the cause: a full or forbidden queue, an error of the "
        "database, or the id and the error of a refused row.",
        action="Drain the full queue, or correct the bearer token or the database's settings. "
        "For a refused row, change the queue's settings or cancel the task.",
    ),
    Alert(
        name="DssDeadLetters",
        expr=f"{_recent('dead')} > 0",
        pending_for="1m",
        severity="warning",
        summary="queue {{ $labels.queue }} has dead letters",
        meaning="A consumer rejected messages, or they reached the queue's delivery limit without "
        "being acknowledged.",
        check="The queue's Dead letters tab in the console groups them by reason. `dss queue "
        "peek --dead NAME` shows them too. The consumer's log has the details of each failure.",
        action="Fix the cause, then redrive the dead letters in the console or with `dss queue "
        "redrive NAME`. Delete those that can never succeed with `dss queue drop NAME ID` or `dss "
        "queue purge --dead NAME`. The alert fires until none are left.",
    ),
    Alert(
        name="DssQueueNodeFilling",
        expr="dss_queue_used_bytes >= 0.6 * dss_queue_capacity_bytes",
        pending_for="1m",
        severity="warning",
        summary="{{ $labels.node }} has used 60% of its {{ $labels.resource }} for messages",
        meaning="A backlog is growing, or the node's disk is filling up. At about 90% the node "
        "refuses sends to the largest queue with 429 `queue_full`.",
        check="Find the largest queue on the Queues dashboard or with `dss queue list`. If the "
        "queues are small, check what else uses the node's disk.",
        action="Start more consumers for that queue, purge it, or give the queue nodes [more "
        "memory or disk](production.md#queue-nodes).",
    ),
    Alert(
        name="DssTaskResultsFilling",
        expr="dss_queue_records_used_bytes >= 0.7 * dss_queue_records_capacity_bytes",
        pending_for="1m",
        severity="warning",
        summary="{{ $labels.node }} has used 70% of its {{ $labels.resource }} for task results",
        meaning="Tasks store results faster than those expire. At 90%, sends of tasks with a "
        "result fail with 429 `results_full`.",
        check="`dss_queue_records` shows which queues have the most records.",
        action="Shorten the tasks' `result_ttl`, or give the queue nodes [more memory or "
        "disk](production.md#queue-nodes). No stored result is deleted early.",
    ),
    Alert(
        name="DssQueueSendsRefused",
        expr="sum by (resource) (increase(dss_queue_refused_total[5m])) > 0",
        pending_for="0s",
        severity="critical",
        summary="sends are refused because a queue node lacks {{ $labels.resource }}",
        meaning="Producers get 429 `queue_full`. No message is lost, and consumers still work.",
        check="The `queue_full` error message names the full node and its largest queue. The "
        "Queues dashboard shows both too.",
        action="Drain or purge that queue, or give the queue nodes [more memory or "
        "disk](production.md#queue-nodes).",
    ),
    Alert(
        name="DssPayloadsDamaged",
        expr="increase(dss_raft_payload_damaged_total[1h]) > 0",
        pending_for="0s",
        severity="warning",
        summary="{{ $labels.node }} found a damaged or missing payload file",
        meaning="The node's disk has corrupted or lost stored messages. The node repairs the file "
        "from another replica, and never delivers a damaged message.",
        check="The node's log names the file. The Queues dashboard shows whether the node has "
        "repaired it. Look for disk errors in the machine's kernel log.",
        action=f"Replace the disk if the damage recurs. See {_PAYLOADS}.",
    ),
    Alert(
        name="DssPayloadsUnrepaired",
        expr="dss_raft_payload_damaged_total > dss_raft_payload_repaired_total",
        # Long enough not to fire while the replica with the intact copy restarts.
        pending_for="15m",
        severity="critical",
        summary="{{ $labels.node }} cannot repair a payload file",
        meaning="No reachable replica has an intact copy of some messages, or the node cannot "
        "write the repaired file.",
        check="Run `dss status` to find stopped queue nodes, and check this node's free disk "
        "space.",
        action="Start any stopped queue node with its data, or free some disk space. "
        f"See {_PAYLOADS}.",
    ),
    Alert(
        name="DssPayloadsUnreadable",
        expr="increase(dss_queue_unreadable_total[5m]) > 0",
        pending_for="0s",
        severity="critical",
        summary="{{ $labels.node }} cannot read messages that it should deliver",
        meaning="No reachable replica supplied an intact payload. Each failed delivery uses up "
        "one of the message's attempts, so the message eventually becomes a dead letter.",
        check="The node's log names the queue. Run `dss status` to find stopped queue nodes.",
        action=f"Start any stopped queue node with its data. See {_PAYLOADS}.",
    ),
    Alert(
        name="DssPartitionsShort",
        expr="sum(dss_queue_partitions_short) > 0",
        shared="sum by (namespace, cluster) (dss_queue_partitions_short) > 0",
        # Long enough not to fire during a rolling restart.
        pending_for="15m",
        severity="warning",
        summary="queue partitions are under-replicated",
        meaning="A queue node is down, lost its disk, or is still receiving data. The partitions "
        "stay available while a majority of their replicas is up, but tolerate fewer failures.",
        check="`dss status` shows which node is missing replicas. The Hash ring tab of the "
        "console's Queues page shows the partition moves in progress.",
        action="Start that node with its data. If its disk is lost, start the node with an empty "
        "disk and run `dss members replace NODE`. If partitions are still being copied to a node, "
        "wait: the alert clears when the copying ends.",
    ),
    Alert(
        name="DssCacheDown",
        expr='(sum(up{job="dss-cache"}) or vector(0)) == 0',
        shared=f'(sum by (namespace, cluster) (up{{job="dss-cache"}}) or {_LOCKS_UP} * 0) == 0',
        pending_for="2m",
        severity="critical",
        summary="no cache node is up",
        meaning="All cache requests fail, and no node reports on the backing store.",
        check="Run `dss status`, and read the cache nodes' logs. On Kubernetes, look for pods that "
        "are Pending.",
        action="Start the cache nodes. The values are in the backing store, so none is lost.",
    ),
    Alert(
        name="DssStoreUnreachable",
        expr="min by (job) (dss_cache_store_reachable) == 0",
        # Long enough not to fire during a failover or a restart.
        pending_for="1m",
        severity="critical",
        summary="a cache node cannot use the backing store",
        meaning="The store is down, cut off or rejects the node's credentials, or a Redis pair has "
        "no primary. Cache writes fail, and so do reads of values that no cache node holds.",
        check="`dss status` shows each cache node's error. `dss store status` shows the servers of "
        "a pair, and what the pair is waiting for.",
        action="Start the store with its data, or repair the network. A pair also needs a quorum "
        "of the lock nodes to fail over. If its only complete server is lost, [force a "
        "promotion](backing-store.md#forced-promotion).",
    ),
    Alert(
        name="DssStoreServerDown",
        expr=queries.store_servers_down(operator=True),
        without_operator=queries.store_servers_down(operator=False),
        pending_for="2m",
        severity="warning",
        summary="the Redis server {{ $labels.node }} is down",
        meaning="The server is stopped or unreachable, or its pod is missing or Pending. A pair "
        "keeps serving with its other server.",
        check=f"Run `dss store status`, and read the server's log. {_PENDING}",
        action=f"Start the server with its data, or repair the network. {_RESCHEDULE}",
    ),
    Alert(
        name="DssStoreAlone",
        expr='max by (job) (dss_node_problem{cause="store_alone"}) == 1',
        # Long enough not to fire while both servers restart and resynchronize in turn.
        pending_for="10m",
        severity="warning",
        summary="the primary of the Redis pair runs without a standby",
        meaning="The cache works, but new writes are on one server only. If that server fails, the "
        "store waits for it to return.",
        check="`dss store status` shows whether the other server is unreachable, lacks a setting, "
        "or is still copying the data.",
        action="Start the other server with the [pair's settings](backing-store.md#redis-pair), "
        "on an empty disk if necessary. Do not restart the primary until it has a standby.",
    ),
    Alert(
        name="DssStoreFailoverBlocked",
        expr='max by (job) (dss_node_problem{cause="store_failover_blocked"}) == 1',
        pending_for="10m",
        severity="warning",
        summary="a cache node could not fail the Redis pair over",
        meaning="The cache works on its open connections, but a server refuses new ones or the "
        "commands that change roles. The cache fails if either server stops.",
        check="`dss store status` and the cache node's log show the server's error.",
        action="Correct the password in `MEMORY_URL`, the user's permissions or the certificates.",
    ),
    Alert(
        name="DssStoreFilling",
        expr='max by (job) (dss_node_problem{cause="store_full"}) == 1',
        pending_for="5m",
        severity="warning",
        summary="the backing store is full or nearly full",
        meaning="The store has reached 90% of its limit and cannot evict values, or it keeps "
        "refusing writes. A store that makes room by evicting does not count as full.",
        check="`dss store status` and the Cache dashboard show the usage and the limit.",
        action=_FREE_STORE,
    ),
    Alert(
        name="DssStoreWritesRefused",
        expr="sum by (job) (increase(dss_cache_store_writes_refused_total[5m])) > 0",
        pending_for="0s",
        severity="critical",
        summary="the backing store is full and refuses writes",
        meaning="Cache writes get 503 `memory_full`, so sessions and the results of Celery and "
        "Dramatiq cannot be stored. Reads and deletes still work.",
        check="`dss store status` shows the usage and the limit. With SQLite, also check the free "
        "disk space.",
        action=_FREE_STORE,
    ),
    Alert(
        name="DssStoreDataLost",
        expr="sum by (job) (increase(dss_cache_memory_regressed_total[1h])) > 0",
        pending_for="0s",
        severity="critical",
        summary="the backing store has lost data",
        meaning="Within the last hour, a cache node found that acknowledged writes are missing. "
        "Users may be logged out, the results of Celery and Dramatiq may be lost, chords may not "
        "finish, and revoked tasks may run.",
        check="Look in the store's log for a restart without data or a failover, and in the audit "
        "log for a forced promotion. A flush or an `allkeys` eviction policy has the same effect.",
        action="Revoke tasks again, and resend the work whose results are missing. To prevent a "
        "recurrence, use a [Redis pair](backing-store.md#redis-pair) with `volatile-lru`.",
    ),
    Alert(
        name="DssDiskReplaced",
        expr="sum by (job) (increase(dss_raft_replaced_disk_responses_total[5m])) > 0",
        pending_for="0s",
        severity="critical",
        summary="the {{ $labels.job }} nodes reject a member whose disk was replaced",
        meaning="A member of a Raft group restarted under its usual node id, but its DATA_DIR is "
        "empty or is not the one that it used before. That member must not vote, so the Raft "
        "group has one voter fewer.",
        check="Run `dss members list` to find the member that lost its disk.",
        action="Restore the previous DATA_DIR of the node whose disk was replaced. If that "
        "directory is lost, [replace the member](troubleshooting.md#a-lost-disk) "
        "with `dss members replace NODE`.",
    ),
    Alert(
        name="DssElectionStuck",
        expr="max(dss_operator_election_stuck) > 0",
        shared="dss_operator_election_stuck > 0",
        pending_for="1m",
        severity="critical",
        summary="an election of the lock nodes is stuck",
        meaning="Raft candidates keep splitting the vote. The operator tries to resolve the "
        "election, unless `spec.remediation.mode` is `DryRun` or `Off`.",
        check="Run `kubectl describe dss`. The ElectionStuck condition and the Events show what "
        "the operator detected and did.",
        action="Wait while the operator works through its steps. If remediation is disabled, "
        "[resolve the split vote](troubleshooting.md#resolving-a-split-vote) yourself.",
        operator=True,
    ),
    Alert(
        name="DssRemediationGaveUp",
        # increase() would miss a counter whose first sample is already 1.
        expr='sum(dss_operator_remediation_decisions_total{action="alert"}) - '
        '(sum(dss_operator_remediation_decisions_total{action="alert"} offset 10m) or vector(0)) '
        "> 0",
        shared=f"{_GAVE_UP} - ({_GAVE_UP_BEFORE} or {_GAVE_UP} * 0) > 0",
        pending_for="0s",
        severity="critical",
        summary="the operator cannot resolve a stuck election",
        meaning="All of the operator's remediation steps failed, or it reached its limit of "
        "actions per hour. The operator takes no further action.",
        check="`kubectl describe dss` lists the steps that the operator tried. Check the lock "
        "nodes' logs, and the clocks, disks and CPU of their machines.",
        action="Restart one Raft candidate at a time, but never the one with the most up-to-date "
        "Raft log.",
        operator=True,
    ),
    Alert(
        name="DssNoValidTokens",
        expr="dss_auth_tokens == 0",
        pending_for="0s",
        severity="critical",
        summary="{{ $labels.node }} has no valid token and refuses all requests",
        meaning="The node's token file was emptied or deleted, or all its tokens have expired. "
        "The node has closed its clients' connections, and keeps replicating.",
        check="Look at the file named by `AUTH_TOKENS_FILE` on that node, and at the node's clock.",
        action="Restore the file, or [create a token](tokens.md#creating-tokens). The node "
        "recovers within two seconds. Do not restart it first, because it does not start with an "
        "empty file.",
    ),
    Alert(
        name="DssTokensNotReloaded",
        expr="dss_auth_tokens_reload_failed == 1",
        pending_for="1m",
        severity="warning",
        summary="{{ $labels.node }} cannot reload its token file",
        meaning="The token file is invalid or unreadable. The node still accepts its previous "
        "tokens, including any that the last edit was meant to revoke.",
        check="Search the node's log for `AUTH_TOKENS`. The error has the line and the column.",
        action="Correct the [file](tokens.md#creating-tokens) before the node restarts, because "
        "the node does not start with an invalid file.",
    ),
    Alert(
        name="DssClusterNotReady",
        expr="dss_operator_cluster_ready == 0",
        pending_for="2m",
        severity="critical",
        summary="the cluster is not ready",
        meaning="The lock, queue or cache service has too few ready nodes, or a new cluster has "
        "not started.",
        check="Run `kubectl describe dss`. The Ready condition shows what is missing.",
        action="Look up the condition's reason in [Conditions](../reference/conditions.md), and "
        "follow the advice there.",
        operator=True,
    ),
    Alert(
        name="DssMachineUnresponsive",
        expr="max by (machine) (dss_operator_machine_unresponsive) == 1",
        pending_for="0s",
        severity="warning",
        summary="the machine {{ $labels.machine }} does not respond",
        meaning="A machine with pods of the cluster is down or cut off. Kubernetes does not move "
        "those pods until the machine returns or is declared lost.",
        check="Run `kubectl describe node` for the machine. `kubectl dss members` shows which "
        "members it holds.",
        action="Restart the machine, or repair its network. If it will not return, [declare it "
        "lost](kubernetes.md#lost-machines).",
        operator=True,
    ),
    Alert(
        name="DssSharedMachine",
        expr="max by (component, machine) (dss_operator_shared_machine) == 1",
        pending_for="5m",
        severity="warning",
        summary="the {{ $labels.component }} pods depend on the machine {{ $labels.machine }}",
        meaning="One machine holds a quorum of the component's members, or both Redis servers. If "
        "it fails, the service stops. If its disk is lost too, so is data.",
        check="`kubectl dss members` shows each member's machine. The `Spread` condition in "
        "`kubectl dss status` says why the operator has not moved a member yet.",
        action="Add a machine, or free up CPU and memory on one. To skip the operator's wait, "
        "[move a member](kubernetes.md#moving-a-member) with `kubectl dss move`. If Kubernetes "
        "has too few machines by design, silence this alert.",
        operator=True,
    ),
    Alert(
        name="DssBackupIncomplete",
        expr="dss_operator_backup_incomplete > 0",
        pending_for="5m",
        severity="warning",
        summary="the last backup of the DSSBackup {{ $labels.backup }} is incomplete",
        meaning="The backup has the locks and queues, but lacks cache values, such as results and "
        "revocations. By default, it counts as failed, and a restore refuses it.",
        check="Run `kubectl describe dssbackup`. The Ready condition has the cause.",
        action="Repair the cache, and run `kubectl dss backup`. The alert ends with this "
        "DSSBackup's next complete backup, or with its deletion.",
        operator=True,
    ),
    Alert(
        name="DssBackupOld",
        expr="dss_operator_backup_due_timestamp_seconds < time()",
        pending_for="5m",
        severity="warning",
        summary="the DSSBackup {{ $labels.backup }} has no recent backup",
        meaning="The schedule has had no successful backup for longer than `spec.maxAgeHours`.",
        check="Run `kubectl describe dssbackup`. The Ready condition and `lastFailure` show the "
        "cause.",
        action="Fix the cause of the failure. If the interval between scheduled backups is longer "
        "than `maxAgeHours`, raise `maxAgeHours`.",
        operator=True,
    ),
)
"""All alerts. `alerts()` replaces the placeholder QUORUM with the lock nodes' quorum size."""


def alerts(cluster: DSSCluster, *, operator: bool = False) -> tuple[Alert, ...]:
    """Return the alerts for one cluster. `operator` adds those that use operator metrics."""
    quorum = str(cluster.lock.replicas // 2 + 1)
    return tuple(
        msgspec.structs.replace(
            alert,
            expr=(alert.expr if operator else alert.without_operator or alert.expr).replace(
                "QUORUM", quorum
            ),
            summary=alert.summary.replace("QUORUM", quorum),
        )
        for alert in ALERTS
        if operator or not alert.operator
    )


def _per_cluster(expr: str) -> str:
    return re.sub(r" (by|on) \(", r" \1 (namespace, cluster, ", expr).replace(", )", ")")


def shared_alerts() -> tuple[Alert, ...]:
    """Return the alerts for a Prometheus that monitors many clusters of any size."""
    return tuple(
        msgspec.structs.replace(
            alert,
            expr=alert.shared or _per_cluster(alert.expr),
            summary="{{ $labels.namespace }}/{{ $labels.cluster }}: "
            + alert.summary.replace("QUORUM", "a quorum of the"),
        )
        for alert in ALERTS
    )
