"""Each alert fires when it should and stays silent otherwise, according to `promtool test rules`.

A case lists time series in promtool's notation, with one sample per minute: `1x60` is the value 1
for an hour, `0+5x60` rises by 5 a minute, and `stale` ends a series. Every case runs against the
rules for one cluster, and against the Helm chart's rules with a second, healthy cluster.
"""

import json
import re
import shutil
import subprocess
from typing import NamedTuple

import pytest
import yaml

from dss.deploy.model import DSSCluster
from dss.deploy.monitoring.alerts import ALERTS, alerts, shared_alerts
from dss.deploy.monitoring.render_prometheus import rule_groups

END_MINUTE = 40


class Case(NamedTuple):
    """`fires` has the minutes in which the alert must fire. If empty, it must never fire."""

    name: str
    series: dict[str, str]
    fires: range = range(0)


def since(minute):
    return range(minute, END_MINUTE + 1)


def messages(state, node=1):
    return f'dss_queue_messages{{queue="q",state="{state}",node="queue-{node}"}}'


def consumers(node=1):
    return f'dss_queue_consumers{{queue="q",node="queue-{node}"}}'


def age(node=1):
    return f'dss_queue_oldest_ready_age_seconds{{queue="q",node="queue-{node}"}}'


def outbox(name, node=1):
    return f'dss_queue_outbox_{name}{{queue="q",node="queue-{node}"}}'


def locks_up(*values):
    return {f'up{{job="dss-lock",node="lock-{n}"}}': each for n, each in enumerate(values, 1)}


def seen_by(node, member, metric="up"):
    role = node.partition("-")[0]
    return f'dss_member_{metric}{{job="dss-{role}",node="{node}",member="{member}"}}'


def redis(number):
    return f'dss_cache_store_server_up{{node="cache-1",server="a-redis-{number}.ns.svc"}}'


def histogram(name, bound, fast):
    """Return a histogram with 100 observations a minute, of which `fast` are within `bound`."""
    bucket = f'{name}_bucket{{node="lock-1",le="%s"}}'
    return {bucket % bound: f"0+{fast}x60", bucket % 1: "0+100x60", bucket % "+Inf": "0+100x60"}


def one_series(name, firing, minutes, silent):
    return [Case("bad", {name: firing}, minutes), Case("good", {name: silent})]


def limited(leased, demand, acked="0+60x60"):
    """Return the series of a limited queue with an old and growing backlog."""
    return GROWING | {
        age(): "0+60x60",
        messages("leased"): leased,
        'dss_queue_throttled{queue="q",node="queue-1"}': "190+20x60",
        'dss_queue_demand{queue="q",node="queue-1"}': demand,
        'dss_queue_acked_total{queue="q",node="queue-2"}': acked,
    }


def limited_cases(fires):
    return [
        Case("at a concurrency limit", limited("5x60", "5x60")),
        Case("at a rate limit, mostly with a spare token", limited("2x60", "3x8 2 " * 6 + "3")),
        Case("one long job an hour", limited("0x24 1x9 0x30", "0x24 1x9 0x30", "0x34 1x30")),
        Case("limited, with dead consumers", limited("0x60", "1x60", "0x60"), fires),
        Case("limited, with hung consumers", limited("5x60", "5x60", "7x60"), fires),
        Case("limited, with too few consumers", limited("2x60", "5x60"), fires),
    ]


PAUSED = 'dss_queue_paused{queue="q",node="queue-1"}'
RECEIVED = 'dss_queue_received_total{queue="q",node="queue-2"}'
GROWING = {messages("ready"): "200+20x60", PAUSED: "0x60"}
ABANDONED = {messages("ready"): "5x60", consumers(): "0x60", PAUSED: "0x60"}
LEADER = 'dss_raft_is_leader{job="dss-lock",group="1",node="lock-%d"}'
RESPONSES = 'dss_http_request_duration_seconds_count{node="lock-1",status="%d",route="/v1/locks"}'
PROBES = 'dss_http_request_duration_seconds_count{node="lock-1",status="503",route="/readyz"}'
STREAM_ERRORS = 'dss_stream_errors_total{node="lock-1",status="%d"}'
HAS_LEADER = 'dss_raft_has_leader{job="dss-lock",group="1",node="lock-1"}'
TERM = 'dss_raft_term{job="dss-lock",group="1",node="lock-1"}'
UNPLANNED = 'dss_raft_unplanned_elections_total{job="dss-lock",group="%d",node="lock-%d"}'
STARTED = 'process_start_time_seconds{job="dss-lock",node="lock-2"}'
READY = 'dss_operator_member_ready{job="operator",node="%s"}'
MISMATCHED, REPLACED = (
    f"dss_raft_{each}_total" for each in ("mismatched_incarnations", "replaced_disk_responses")
)
RECORDS_USED, RECORDS_CAPACITY = (
    f'dss_queue_records_{each}_bytes{{resource="disk"}}' for each in ("used", "capacity")
)
USED, CAPACITY = (f'dss_queue_{each}_bytes{{resource="disk"}}' for each in ("used", "capacity"))
DAMAGED, REPAIRED = (f"dss_raft_payload_{each}_total" for each in ("damaged", "repaired"))
EXPIRY = 'dss_tls_expiry_timestamp_seconds{certificate="node",node="lock-1"}'
PROBLEM = 'dss_node_problem{cause="%s"}'
CACHE_UP = 'up{job="dss-cache",node="cache-%d"}'
GAVE_UP = 'dss_operator_remediation_decisions_total{action="%s"}'

# fmt: off
CASES = {
    "DssCertificateExpiring": [
        Case("in 14 days", {EXPIRY: f"{14 * 86400 + 290}x60"}, since(15)),
        Case("in 15 days", {EXPIRY: f"{15 * 86400}x60"}),
    ],
    "DssCertificateNotLoaded": one_series("dss_tls_reload_failed", "1x60", since(5), "1 1 0x58"),
    "DssQueueBacklogGrowing": [
        *limited_cases(since(25)),
        Case("steady growth", GROWING, since(25)),
        Case("growth behind one ordering key",
             {messages("behind"): "200+20x60", messages("leased"): "1x60"}, since(25)),
        Case("growth across a leadership move",
             {messages("ready"): "200+20x29 0x30", messages("ready", 2): "0x30 820+20x30"},
             since(25)),
        Case("paused", GROWING | {PAUSED: "1x60"}),
        Case("delayed messages", {messages("ready"): "1x60", messages("delayed"): "200+20x60"}),
        Case("behind a delayed message", {messages("ready"): "0x60", messages("delayed"): "1x60",
                                          messages("behind"): "200+20x60"}),
        Case("one burst", {messages("ready"): "0x9 50000x50"}),
        Case("draining", {messages("ready"): "50000-100x60"}),
        Case("small", {messages("ready"): "0+2x60"}),
        Case("leadership moves gradually",
             {messages("ready"): "9000-100x60", messages("ready", 2): "0+100x60"}),
        Case("leadership moves with a gap and an overlap",
             {messages("ready"): "900x9 stale _x9 900x40",
              messages("ready", 2): "_x11 900x9 stale"}),
    ],
    "DssQueueNoConsumers": [
        Case("limited", ABANDONED | limited("0x60", "1x60", "0x60"), since(5)),
        Case("abandoned", ABANDONED, since(5)),
        Case("abandoned across a leadership move",
             ABANDONED | {messages("ready"): "5x19 stale", messages("ready", 2): "_x20 5x40"},
             since(5)),
        Case("paused", ABANDONED | {PAUSED: "1x60"}),
        Case("delayed messages",
             ABANDONED | {messages("ready"): "0x60", messages("delayed"): "5x60"}),
        Case("consumer on another node than the leader", ABANDONED | {consumers(2): "1x60"}),
        Case("consumer reconnects to another node",
             ABANDONED | {consumers(): "1x9 0x50", consumers(2): "0x11 1x50"}),
        Case("consumer polls", ABANDONED | {RECEIVED: "0+1x60"}),
        Case("consumer works on a long job", ABANDONED | {messages("leased"): "1x60"}),
        Case("nodes that do not report consumers", {messages("ready"): "5x60"}),
    ],
    "DssQueueMessagesOld": [
        *limited_cases(since(21)),
        Case("consumers hang later", limited("5x60", "5x60", "0+60x10 600x50"), since(30)),
        Case("old", {age(): "0+60x60", PAUSED: "0x60"}, since(21)),
        Case("old across a leadership move",
             {age(): "0+60x29 stale", age(2): "_x31 1860+60x30"}, since(21)),
        Case("still old after a resume", {age(): "0+60x60", PAUSED: "1x24 0x35"}, since(35)),
        Case("paused", {age(): "0+60x60", PAUSED: "1x60"}),
        Case("drained after a resume", {age(): "0+60x31 0x30", PAUSED: "1x24 0x35"}),
        Case("delayed messages", {age(): "0x60", messages("delayed"): "5x60"}),
        Case("ages on two leaders are not added", {age(): "600x60", age(2): "600x60"}),
    ],
    "DssOutboxBehind": [
        Case("behind", {outbox("lag_seconds"): "0x9 120x50"}, since(15)),
        Case("a refused row", {outbox("refused_rows"): "0x9 1x50"}, since(15)),
        Case("a standby on another node",
             {outbox("lag_seconds"): "120x60", outbox("lag_seconds", 2): "0x60"}, since(5)),
        Case("a burst", {outbox("lag_seconds"): "0x9 120 180 0x50"}),
        Case("busy", {outbox("lag_seconds"): "5x60", outbox("refused_rows"): "0x60"}),
    ],
    "DssDeadLetters": [
        Case("dead letters", {messages("dead"): "0x9 1x50"}, since(11)),
        Case("dead letters across a leadership move",
             {messages("dead"): "1x19 stale", messages("dead", 2): "_x21 1x40"}, since(1)),
        Case("none", {messages("dead"): "0x60", messages("ready"): "5x60"}),
    ],
    "DssNodeDown": [
        Case("down", locks_up("1x9 0x50"), since(12)),
        Case("a slow restart", locks_up("1x9 0 0 1x50")),
        Case("down, then Pending",
             locks_up("1x60", "1x9 0x4 stale") | {seen_by("lock-1", "lock-2"): "1x9 0x50"},
             since(12)),
        Case("Pending before Prometheus started",
             {seen_by("lock-1", "queue-2"): "0x60", seen_by("cache-1", "queue-2"): "0x60"},
             since(2)),
        Case("Pending, with nodes of an earlier release", {READY % "lock-2": "0x60"}, since(2)),
        Case("Pending while the operator stops and returns",
             {READY % "lock-2": "0x9 stale _x9 0x40", seen_by("lock-1", "lock-2"): "0x60"},
             since(2)),
        Case("down, but the operator has not noticed",
             locks_up("0x60") | {READY % "lock-1": "1x60"}, since(2)),
        Case("running, but not ready", locks_up("1x60") | {READY % "lock-1": "0x60"}),
        Case("one link is down",
             {seen_by("lock-1", "lock-3"): "0x60", seen_by("lock-2", "lock-3"): "1x60"}),
        Case("scaled down",
             locks_up("1x60", "1x9 0 stale") | {seen_by("lock-1", "lock-2"): "1x9 0 0 stale"}),
        Case("joining", {CACHE_UP % 2: "_x20 0x40", seen_by("cache-1", "cache-2"): "0x60",
                         seen_by("cache-1", "cache-2", "joining"): "1x60",
                         seen_by("lock-1", "cache-2", "joining"): "0x60"}),
        Case("joining, with nodes of an earlier release",
             locks_up("1x60", "0x60") | {READY % "lock-1": "1x60"}),
        Case("Redis has its own alert", {READY % "redis-1": "0x60"}),
        Case("another job", {'up{job="other"}': "0x60"}),
    ],
    "DssNodeNotReady": [
        Case("not ready", locks_up("1x60") | {READY % "lock-1": "0x60"}, since(15)),
        Case("catching up", locks_up("1x60") | {READY % "lock-1": "0x9 1x50"}),
        Case("down", locks_up("0x60") | {READY % "lock-1": "0x60"}),
    ],
    "DssStoreServerDown": [
        Case("down", {redis(1): "1x60", redis(2): "1x9 0x50"}, since(12)),
        Case("restarted in turn", {redis(1): "1 0 1x58", redis(2): "1 1 0 1x57"}),
        Case("down while the operator stops",
             {redis(2): "0x60", READY % "redis-2": "0x9 stale"}, since(2)),
        Case("a single server is Pending", {READY % "redis-1": "0x60"}, since(2)),
        Case("outside Kubernetes",
             {'dss_cache_store_server_up{server="10.0.0.2"}': "0x60"}, since(2)),
        Case("synchronizing", {redis(2): "1x60", READY % "redis-2": "0x60"}),
        Case("joining", {redis(2): "0x60", 'dss_cache_store_pair_state{state="single"}': "1x60"}),
        Case("leaving", {redis(2): "0x60", READY % "redis-1": "1x60"}),
    ],
    "DssMachineUnresponsive": one_series(
        'dss_operator_machine_unresponsive{machine="m1"}', "_x10 1x50", since(10), "_x60"),
    "DssSharedMachine": one_series(
        'dss_operator_shared_machine{component="lock",machine="m1"}', "1x60", since(5), "1 stale"),
    "DssLockQuorumLost": [
        Case("two of three down", locks_up("1x60", "0x60", "0x60"), since(1)),
        Case("one of three down", locks_up("1x60", "1x60", "0x60")),
        Case("two are joining", locks_up("1x60", "0x60", "0x60") | {HAS_LEADER: "1x60"}),
    ],
    "DssNoLeader": [
        Case("no leader", {LEADER % 1: "1x9 0x50", LEADER % 2: "0x60"}, since(11)),
        Case("leadership moves", {LEADER % 1: "1x9 0x50", LEADER % 2: "0x10 1x50"}),
        Case("the leader is not discovered yet", {LEADER % 1: "0x60", HAS_LEADER: "1x60"}),
        Case("many partitions",
             {f'dss_raft_is_leader{{job="dss-queue",group="{n}"}}': "0x60" for n in range(16, 20)},
             since(1)),
    ],
    "DssElectionsOften": [
        Case("two nodes alternate in two groups",
             {UNPLANNED % (group, n): "0+0.5x120" for group in (0, 1) for n in (1, 2)}, since(10)),
        Case("one election in many groups", {UNPLANNED % (n, 1): "0x9 1x120" for n in range(9)}),
        Case("leadership transfers", {TERM: "0+1x120", UNPLANNED % (1, 1): "0x120"}),
        Case("nodes keep crashing", {UNPLANNED % (1, 1): "0+1x120", STARTED: "0+30x120"},
             since(10)),
    ],
    "DssFsyncSlow": [
        Case("slow", histogram("dss_raft_fsync_seconds", 0.05, 50), since(10)),
        Case("fast", histogram("dss_raft_fsync_seconds", 0.05, 100)),
    ],
    "DssLoopLag": [
        Case("lagging", histogram("dss_event_loop_lag_seconds", 0.1, 50), since(10)),
        Case("prompt", histogram("dss_event_loop_lag_seconds", 0.1, 100)),
        Case("a slow start", histogram("dss_event_loop_lag_seconds", 0.1, 100)
             | {'dss_event_loop_lag_seconds_bucket{node="lock-1",le="0.1"}': "0 50 100+100x58"}),
    ],
    "DssServerErrors": [
        Case("500", {RESPONSES % 500: "0+60x120"}, since(10)),
        Case("rare 504", {RESPONSES % 504: "0+2x120"}),
        Case("503", {RESPONSES % 503: "0+60x120"}, since(4)),
        *(Case(f"{status} on streams", {STREAM_ERRORS % status: "0+60x120"}, since(5))
          for status in (500, 503, 504)),
        Case("HTTP and streams", {RESPONSES % 503: "0+2x120", STREAM_ERRORS % 503: "0+2x120"},
             since(5)),
        Case("503s at a shutdown", {STREAM_ERRORS % 503: "0x9 5000 0x120"}),
        Case("readiness probes", {PROBES: "0+60x120"}),
        Case("client errors and backpressure",
             {name % status: "0+60x120" for name in (RESPONSES, STREAM_ERRORS)
              for status in (409, 429, 499)}),
    ],
    "DssQueueNodeFilling": [
        Case("60%", {USED: "60x60", CAPACITY: "100x60"}, since(1)),
        Case("59%", {USED: "59x60", CAPACITY: "100x60"}),
    ],
    "DssTaskResultsFilling": [
        Case("70%", {RECORDS_USED: "70x60", RECORDS_CAPACITY: "100x60"}, since(1)),
        Case("69%", {RECORDS_USED: "69x60", RECORDS_CAPACITY: "100x60"}),
    ],
    "DssPayloadsUnrepaired": [
        Case("not repaired", {DAMAGED: "1x60", REPAIRED: "0x60"}, since(15)),
        Case("repaired", {DAMAGED: "1x60", REPAIRED: "0x9 1x50"}),
    ],
    "DssRemediationGaveUp": [
        Case("first sample is 1", {GAVE_UP % "alert": "_x10 1x50"}, range(10, 20)),
        Case("another action", {GAVE_UP % "restart": "0+1x60"}),
    ],
    "DssQueueSendsRefused": one_series("dss_queue_refused_total", "0+1x60", since(2), "7x60"),
    "DssPayloadsDamaged": one_series(DAMAGED, "0x9 1x50", since(10), "0x60"),
    "DssPayloadsUnreadable": one_series("dss_queue_unreadable_total", "0+1x60", since(2), "7x60"),
    "DssPartitionsShort": one_series("dss_queue_partitions_short", "3x60", since(15), "3x9 0x50"),
    "DssDiskReplaced": [
        Case("lost disk", {MISMATCHED: "0+1x60", REPLACED: "0+1x60"}, since(2)),
        Case("removed member", {MISMATCHED: "0x9 3x50", REPLACED: "0x60"}),
        *one_series(REPLACED, "0+1x60", since(2), "7x60"),
    ],
    "DssDiskStalled":
        one_series('dss_node_problem{cause="disk_stalled"}', "0x9 1x50", since(11), "0x60"),
    "DssNodeImpaired": [
        *one_series(PROBLEM % "disk_slow", "0x9 1x50", since(12), "0x9 1 0x50"),
        Case("the store has its own alerts", {PROBLEM % "store_alone": "1x60"}),
    ],
    "DssCacheDown": [
        Case("down", {CACHE_UP % 1: "0x60"}, since(2)),
        Case("unscheduled", locks_up("1x60") | {CACHE_UP % 1: "1x9 stale"}, since(12)),
        Case("one is up", locks_up("1x60") | {CACHE_UP % 1: "0x60", CACHE_UP % 2: "1x60"}),
    ],
    "DssStoreUnreachable":
        one_series("dss_cache_store_reachable", "1x9 0x50", since(11), "1x9 0 1x50"),
    "DssStoreAlone": [
        Case("standby lost", {PROBLEM % "store_alone": "0x9 1x50"}, since(20)),
        Case("both servers restart in turn", {PROBLEM % "store_alone": "0x9 1x7 0x50"}),
    ],
    "DssStoreFilling": one_series(PROBLEM % "store_full", "1x60", since(5), "1 1 0x58"),
    "DssStoreWritesRefused":
        one_series("dss_cache_store_writes_refused_total", "0+1x60", since(2), "7x60"),
    "DssStoreDataLost":
        one_series("dss_cache_memory_regressed_total", "0x9 3x50", since(10), "3x9 0x50"),
    "DssNoValidTokens": one_series("dss_auth_tokens", "2x9 0x50", since(10), "2x9 1x50"),
    "DssTokensNotReloaded":
        one_series("dss_auth_tokens_reload_failed", "0x9 1x50", since(11), "0x9 1 0x50"),
    "DssElectionStuck": one_series("dss_operator_election_stuck", "1x60", since(1), "1 0x60"),
    "DssClusterNotReady": one_series("dss_operator_cluster_ready", "0x60", since(2), "0 0 1x60"),
    "DssStoreFailoverBlocked":
        one_series(PROBLEM % "store_failover_blocked", "0x9 1x50", since(20), "0x9 1x7 0x50"),
    "DssBackupIncomplete": one_series("dss_operator_backup_incomplete", "1x60", since(5), "0x60"),
    "DssBackupOld":
        one_series("dss_operator_backup_due_timestamp_seconds", "570x60", since(15), "9000x60"),
}
# fmt: on


def in_cluster(series, cluster):
    name, _, labels = series.rstrip("}").partition("{")
    return f'{name}{{namespace="ns",cluster="{cluster}",{labels}}}'


def promtool_case(alert, case, shared):
    series = case.series
    if shared:
        healthy = next(each for each in CASES[alert] if not each.fires)
        series = {in_cluster(name, "a"): values for name, values in series.items()}
        series |= {in_cluster(name, "b"): values for name, values in healthy.series.items()}
    firing = f'count by (cluster) (ALERTS{{alertname="{alert}",alertstate="firing"}})'
    one = [{"labels": '{cluster="a"}' if shared else "{}", "value": 1}]
    return {
        "name": case.name,
        # These alerts need more samples in their windows than one a minute.
        "interval": "30s" if alert in ("DssElectionsOften", "DssServerErrors") else "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": firing, "eval_time": f"{minute}m", "exp_samples": one if case.fires else []}
            for minute in case.fires or since(0)
        ],
    }


def test_cases__every_alert_has_a_firing_and_a_silent_one():
    assert CASES.keys() == {alert.name for alert in ALERTS}
    for name, cases in CASES.items():
        assert {bool(case.fires) for case in cases} == {True, False}, name


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
@pytest.mark.parametrize("shared", [False, True], ids=["one cluster", "many clusters"])
@pytest.mark.slow
@pytest.mark.smoke(first_only=True)
def test_rules__fire_only_in_the_firing_cases(tmp_path, shared):
    chosen = shared_alerts() if shared else alerts(DSSCluster(), operator=True)
    for alert in chosen:
        rules = tmp_path / f"{alert.name}.rules"
        rules.write_text(yaml.safe_dump(rule_groups((alert,))))
        tests = [promtool_case(alert.name, case, shared) for case in CASES[alert.name]]
        document = {"rule_files": [rules.name], "evaluation_interval": "1m", "tests": tests}
        rules.with_suffix(".yml").write_text(json.dumps(document))
    command = ["promtool", "test", "rules", *(f"{alert.name}.yml" for alert in chosen)]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, re.sub(r"\n+", "\n", result.stdout + result.stderr)
    assert result.stdout.count("SUCCESS") == len(chosen)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
@pytest.mark.parametrize("rules", ["without operator", "one cluster", "many clusters"])
def test_pending_pods_and_no_operator__one_named_alert_each_and_one_for_the_cache(tmp_path, rules):
    shared = rules == "many clusters"
    chosen = shared_alerts() if shared else alerts(DSSCluster(), operator=rules == "one cluster")
    series = locks_up("1x60", "1x60") | {redis(1): "0x60"}
    for number in (1, 2):
        series[CACHE_UP % number] = "1x60"
        series[f'dss_cache_store_reachable{{job="dss-cache",node="cache-{number}"}}'] = "0x60"
        series[seen_by(f"lock-{number}", "lock-3")] = "0x60"
    if shared:
        series = {in_cluster(name, "a"): values for name, values in series.items()}
        other = locks_up("1x60", "1x60", "1x60") | {CACHE_UP % 1: "1x60", redis(1): "1x60"}
        other |= {READY % "lock-3": "1x60", READY % "redis-1": "1x60"}
        series |= {in_cluster(name, "b"): values for name, values in other.items()}
    expected = [
        '{alertname="DssNodeDown",job="dss-lock",node="lock-3"}',
        '{alertname="DssStoreServerDown",node="redis-1"}',
        '{alertname="DssStoreUnreachable",job="dss-cache"}',
    ]
    check = {
        "expr": 'count by (alertname, job, node) (ALERTS{alertstate="firing"})',
        "eval_time": "5m",
        "exp_samples": [{"labels": labels, "value": 1} for labels in expected],
    }
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}
    (tmp_path / "rules").write_text(yaml.safe_dump(rule_groups(chosen)))
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": ["rules"], "tests": [test]}))
    command = ["promtool", "test", "rules", "test.yml"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
