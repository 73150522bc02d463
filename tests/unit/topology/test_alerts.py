"""Each alert fires when it should and stays silent otherwise, according to `promtool test rules`.

A case lists time series in promtool's notation, with one sample per minute: `1x60` is the value 1
for an hour, `0+5x60` rises by 5 a minute, and `stale` ends a series. Every case runs against the
rules for one cluster, and against the Helm chart's rules with a second, healthy cluster.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from typing import NamedTuple

import pytest
import yaml

from dss.topology.alerts import ALERTS, alerts, shared_alerts
from dss.topology.model import DSSCluster
from dss.topology.render_prometheus import rule_groups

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


def locks_up(*values):
    return {f'up{{job="dss-lock",node="lock-{n}"}}': each for n, each in enumerate(values, 1)}


def histogram(name, bound, fast):
    """Return a histogram with 100 observations a minute, of which `fast` are within `bound`."""
    bucket = f'{name}_bucket{{node="lock-1",le="%s"}}'
    return {bucket % bound: f"0+{fast}x60", bucket % 1: "0+100x60", bucket % "+Inf": "0+100x60"}


def one_series(name, firing, minutes, silent):
    return [Case("bad", {name: firing}, minutes), Case("good", {name: silent})]


PAUSED = 'dss_queue_paused{queue="q",node="queue-1"}'
RECEIVED = 'dss_queue_received_total{queue="q",node="queue-2"}'
GROWING = {messages("ready"): "200+20x60", PAUSED: "0x60"}
ABANDONED = {messages("ready"): "5x60", consumers(): "0x60", PAUSED: "0x60"}
LEADER = 'dss_raft_is_leader{job="dss-lock",group="1",node="lock-%d"}'
RESPONSES = 'dss_http_request_duration_seconds_count{node="lock-1",status="%d"}'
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
        Case("old", {age(): "0+60x60", PAUSED: "0x60"}, since(21)),
        Case("old across a leadership move",
             {age(): "0+60x29 stale", age(2): "_x31 1860+60x30"}, since(21)),
        Case("still old after a resume", {age(): "0+60x60", PAUSED: "1x24 0x35"}, since(35)),
        Case("paused", {age(): "0+60x60", PAUSED: "1x60"}),
        Case("drained after a resume", {age(): "0+60x31 0x30", PAUSED: "1x24 0x35"}),
        Case("delayed messages", {age(): "0x60", messages("delayed"): "5x60"}),
        Case("ages on two leaders are not added", {age(): "600x60", age(2): "600x60"}),
    ],
    "DssDeadLetters": [
        Case("dead letters", {messages("dead"): "0x9 1x50"}, since(11)),
        Case("dead letters across a leadership move",
             {messages("dead"): "1x19 stale", messages("dead", 2): "_x21 1x40"}, since(1)),
        Case("none", {messages("dead"): "0x60", messages("ready"): "5x60"}),
    ],
    "DssNodeDown": [
        Case("down", locks_up("1x9 0x50"), since(11)),
        Case("one failed scrape", locks_up("1x9 0 1x50")),
        Case("another job", {'up{job="other"}': "0x60"}),
    ],
    "DssLockQuorumLost": [
        Case("two of three down", locks_up("1x60", "0x60", "0x60"), since(1)),
        Case("one of three down", locks_up("1x60", "1x60", "0x60")),
    ],
    "DssNoLeader": [
        Case("no leader", {LEADER % 1: "1x9 0x50", LEADER % 2: "0x60"}, since(11)),
        Case("leadership moves", {LEADER % 1: "1x9 0x50", LEADER % 2: "0x10 1x50"}),
    ],
    "DssElectionsOften": [
        Case("every 30 s", {'dss_raft_term{group="1"}': "0+1x120"}, since(10)),
        Case("one election", {'dss_raft_term{group="1"}': "1x9 2x120"}),
    ],
    "DssFsyncSlow": [
        Case("slow", histogram("dss_raft_fsync_seconds", 0.05, 50), since(10)),
        Case("fast", histogram("dss_raft_fsync_seconds", 0.05, 100)),
    ],
    "DssLoopLag": [
        Case("lagging", histogram("dss_event_loop_lag_seconds", 0.1, 50), since(10)),
        Case("prompt", histogram("dss_event_loop_lag_seconds", 0.1, 100)),
    ],
    "DssServerErrors": [
        Case("500", {RESPONSES % 500: "0+60x60"}, since(10)),
        Case("503 and rare 504", {RESPONSES % 503: "0+60x60", RESPONSES % 504: "0+1x60"}),
    ],
    "DssQueueNodeFilling": [
        Case("60%", {USED: "60x60", CAPACITY: "100x60"}, since(1)),
        Case("59%", {USED: "59x60", CAPACITY: "100x60"}),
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
    "DssDiskReplaced":
        one_series("dss_raft_mismatched_incarnations_total", "0+1x60", since(2), "7x60"),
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
        # This alert needs more term changes than one sample a minute can show.
        "interval": "30s" if alert == "DssElectionsOften" else "1m",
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
def test_rules__fire_only_in_the_firing_cases(tmp_path, shared):
    chosen = shared_alerts() if shared else alerts(DSSCluster(), operator=True)
    for alert in chosen:
        rules = tmp_path / f"{alert.name}.rules"
        rules.write_text(yaml.safe_dump(rule_groups((alert,))))
        tests = [promtool_case(alert.name, case, shared) for case in CASES[alert.name]]
        document = {"rule_files": [rules.name], "evaluation_interval": "1m", "tests": tests}
        rules.with_suffix(".yml").write_text(yaml.safe_dump(document))
    command = ["promtool", "test", "rules", *(f"{alert.name}.yml" for alert in chosen)]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, re.sub(r"\n+", "\n", result.stdout + result.stderr)
    assert result.stdout.count("SUCCESS") == len(chosen)
