"""Every dashboard query, variable and alert finds data in a real Prometheus.

Two Prometheus servers scrape one loaded cluster and the operator, which runs against the fake API
server. One has the scrape labels of Compose and of a cluster's own Prometheus on Kubernetes. The
other has the labels of the Helm chart's ServiceMonitors, and also sees a second cluster.
"""

import asyncio
import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event
from typing import NamedTuple

import prometheus_client
import pytest
import yaml
from prometheus_server import Prometheus, prometheus_server

from dss.client import connect
from dss.deploy.kube.monitoring import nodes_endpoint, operator_endpoint
from dss.deploy.model import DSSCluster
from dss.deploy.monitoring.alerts import alerts, shared_alerts
from dss.deploy.monitoring.render_grafana import render_dashboards
from dss.deploy.monitoring.render_prometheus import operator_job, render_prometheus, rule_groups
from dss_operator.cluster import ClusterReconciler
from dss_operator.runtime import Runtime
from dss_operator.settings import Settings
from helpers.in_process.operator.backups import BackupLab
from helpers.in_process.operator.reconciler import NS, Lab
from helpers.processes.dss_up import Cluster, request
from helpers.processes.free_ports import free_port
from helpers.waiting import run, wait_until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("prometheus") is None, reason="Prometheus is not installed"),
]

ABSENT_SERIES = {
    'status=~"429|5.."': "A node has this series only after a 429 or 5xx response.",
    "dss_stream_errors_total": "A node has this series only after a 429 or 5xx response.",
    'status=~"50': "A node has these series only after such a response.",
    "dss_cache_store_server_up": "A node has these series only with a Redis pair.",
    "dss_operator_shared_machine": "The operator has this series only during the problem.",
    "dss_operator_machine_unresponsive": "The operator has this series only during the problem.",
    'result=~"api-error|defect"': "The operator has this series only after a failed reconcile.",
    "dss_cache_store_pair_state": "A node has these series only with a Redis pair.",
    "dss_queue_outbox_": "A node has these series only while a worker has an outbox.",
    "dss_tls_": "A node has these series only with TLS.",
    "dss_auth_tokens": "A node has these series only with a file of tokens.",
}
"""The parts of selectors that may select nothing, with the reason."""
EMPTY = {
    "Redis pair": "The backing store is SQLite.",
    "DssOutboxBehind": "No worker has an outbox.",
    "Errors": "The cluster is healthy, so it sends no 429 or 5xx responses.",
    **dict.fromkeys(("DssSharedMachine", "DssMachineUnresponsive"), "The machines are healthy."),
    **dict.fromkeys(("DssCertificateExpiring", "DssCertificateNotLoaded"), "TLS is off."),
    **dict.fromkeys(("DssNoValidTokens", "DssTokensNotReloaded"), "The cluster has no tokens."),
}
"""The panels and alerts that may have no data, with the reason."""
SELECTOR = re.compile(r"\b(?:(?:dss|process)_\w+|up|ALERTS)\b(?:\{[^}]*\})?")
VARIABLES = {"$__rate_interval": "20s", "$namespace": NS, "$cluster": "demo"}
ALL = {"$node": ".*", "$queue": ".*"}


class Monitor(NamedTuple):
    prometheus: Prometheus
    dashboards: list[dict]
    rules: dict[str, str]


def accelerated(chosen):
    """Return the alerts as rules without a pending period, and with seconds for minutes."""
    groups = rule_groups(chosen)
    for rule in groups["groups"][0]["rules"]:
        expr = rule["expr"].replace("[5m:1m]", "[5s:1s]").replace("> 900", "> 3")
        rule.update({"expr": re.sub(r"offset (\d+)m", r"offset \1s", expr), "for": "0s"})
    return groups


def compose_jobs(cluster, operator):
    jobs = yaml.safe_load(render_prometheus(DSSCluster()))["scrape_configs"]
    for job in jobs:
        job.pop("authorization", None)  # This cluster has no tokens, and no job writes the file.
        job["relabel_configs"] += [
            {
                "source_labels": ["node"],
                "regex": node,
                "target_label": "__address__",
                "replacement": f"127.0.0.1:{cluster.port(node)}",
            }
            for node in cluster.all_names()
        ]
    return [*jobs, operator_job(operator, NS, "demo")]


def service_monitor_jobs(cluster, operator):
    """Translate the chart's ServiceMonitors into jobs, as the Prometheus Operator does."""

    def job(name, endpoint, targets):
        names = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
        return {
            "job_name": name,
            "honor_labels": endpoint.get("honorLabels", False),
            "static_configs": targets,
            "relabel_configs": [
                {names.get(key, key): value for key, value in rule.items()}
                for rule in endpoint["relabelings"]
            ],
        }

    def target(name, node, port):
        labels = {
            "namespace": NS,
            "__meta_kubernetes_service_name": f"{name}-{node.partition('-')[0]}-nodes",
            "__meta_kubernetes_pod_name": f"{name}-{node}",
        }
        return {"targets": [f"127.0.0.1:{port}"], "labels": labels}

    nodes = [target("demo", node, cluster.port(node)) for node in cluster.all_names()]
    nodes.append(target("other", "queue-9", cluster.port("queue-1")))
    pod = {"targets": [operator], "labels": {"namespace": "dss-system"}}
    return [job("nodes", nodes_endpoint(), nodes), job("operator", operator_endpoint(), [pod])]


async def run_operator(port, stop):
    """Play a backup and an unresolved split vote on a fake clock, then run in real time."""
    lab = Lab()
    settings = Settings(pod_id="op-1", pod_ip="127.0.0.1", metrics_port=port, resync_s=1)
    runtime = Runtime(settings, lab.api, lab.nodes)
    lab.metrics = runtime.metrics
    lab.cluster = ClusterReconciler(lab.deps(), NS, "demo")
    await lab.formed()
    backup = BackupLab(lab, schedule="@hourly")
    await backup.reconcile()
    backup.fire("one")
    backup.succeed("one")
    await backup.reconcile()
    lab.nodes.leader, lab.nodes.candidates = None, ("lock-1", "lock-2", "lock-3")
    for _ in range(600):
        lab.nodes.term += 2
        await lab.sample()
        lab.api.run_sets()
        await lab.reconcile(0)
        if "RemediationAlert" in lab.api.reasons():
            break
    lab.nodes.leader = "lock-1"
    runtime.start()
    try:
        while not stop.is_set():
            runtime.wake(NS, "demo")
            await asyncio.sleep(0.5)
    finally:
        await runtime.close()


async def run_load(cluster, stop):
    async with connect(cluster.endpoints()) as client:
        queues = {name: client.queue(name) for name in ("busy", "abandoned", "paused", "delayed")}
        for queue in queues.values():
            await queue.create()
        await queues["paused"].pause()
        busy = queues["busy"]
        await busy.send("poison")
        await busy.reject(*await busy.receive(wait=30))
        url = f"{cluster.url('queue-1')}/v1/queues/busy"
        while not stop.is_set():
            for name in ("abandoned", "paused"):
                await queues[name].send_many(["job"] * 20)
            await asyncio.gather(*(queues["delayed"].send("job", delay=3_600) for _ in range(20)))
            await busy.send("job")
            receipts = [message.receipt for message in await busy.receive(wait=30)]
            acked = await asyncio.to_thread(request, "POST", f"{url}/ack", {"receipts": receipts})
            assert acked.status == 200, acked.body
            async with client.lock("orders", wait=30):
                await client.cache.set("price", 7)
                for _ in range(3):
                    await client.cache.get("price")
            await asyncio.sleep(0.2)


@pytest.fixture(scope="module")
def monitors(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dashboards")
    cluster, port, stop = Cluster(folder / "data"), free_port(), Event()
    with ExitStack() as stack:

        def serve_until_the_end(*arguments, **options):
            server, _ = prometheus_client.start_http_server(*arguments, **options)
            stack.callback(server.server_close)
            stack.callback(server.shutdown)

        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr("dss_operator.runtime.start_http_server", serve_until_the_end)
        stack.callback(cluster.stop)
        cluster.start()
        threads = stack.enter_context(ThreadPoolExecutor())
        tasks = [
            threads.submit(run, work, None)
            for work in (run_operator(port, stop), run_load(cluster, stop))
        ]
        stack.callback(stop.set)
        found = {}
        for shared, jobs in ((False, compose_jobs), (True, service_monitor_jobs)):
            rules = accelerated(shared_alerts() if shared else alerts(DSSCluster(), operator=True))
            server = prometheus_server(
                folder / jobs.__name__, jobs(cluster, f"127.0.0.1:{port}"), rules
            )
            found[shared] = Monitor(
                stack.enter_context(server),
                [json.loads(text) for text in render_dashboards(shared=shared).values()],
                {rule["alert"]: rule["expr"] for rule in rules["groups"][0]["rules"]},
            )

        def scraped():
            for task in filter(lambda task: task.done(), tasks):
                task.result()
            enough = "count(count_over_time(up[1m]) > 5 and up == 1) >= 9"
            return all(each.prometheus.query(enough) for each in found.values())

        wait_until("every target has been scraped several times", scraped, 120, every_s=1)
        yield found
        stop.set()
        for task in tasks:
            task.result()


@pytest.fixture(params=[False, True], ids=["one cluster", "many clusters"])
def monitor(request, monitors):
    return monitors[request.param]


def interpolated(expr, selected=ALL):
    for name, value in (VARIABLES | selected).items():
        expr = expr.replace(name, value)
    assert "$" not in expr.replace('"$1"', "")  # `$1` belongs to label_replace.
    return expr


def targets(monitor):
    return [
        (panel, target)
        for dashboard in monitor.dashboards
        for panel in dashboard["panels"]
        for target in panel.get("targets", ())
    ]


def assert_data(prometheus, queries):
    """Check each (title, query) pair, and each selector too, since `or` can hide an empty one."""
    missing = {expr for title, expr in queries if title not in EMPTY}
    for _, expr in queries:
        prometheus.query(expr)
        selectors = SELECTOR.findall(expr)
        assert selectors, expr
        missing |= {one for one in selectors if not any(each in one for each in ABSENT_SERIES)}

    def found_all():
        missing.difference_update([expr for expr in missing if prometheus.query(expr)])
        return not missing

    try:
        wait_until("every query returns data", found_all, 30, every_s=1)
    except AssertionError:
        pytest.fail("no data for:\n" + "\n".join(sorted(missing)))


@pytest.mark.smoke
def test_panels__every_query_returns_data_with_the_labels_of_its_legend(monitor):
    queries = [(panel["title"], interpolated(each["expr"])) for panel, each in targets(monitor)]
    assert_data(monitor.prometheus, queries)
    for panel, target in targets(monitor):
        rows = monitor.prometheus.query(interpolated(target["expr"]))
        names = re.findall(r"{{(\w+)}}", target["legendFormat"])
        legends = [tuple(labels[name] for name in names) for labels, _ in rows]
        if panel["type"] != "table":
            assert len(set(legends)) == len(legends), f"{panel['title']} has equal legends"
        if "ALERTS" not in target["expr"]:
            assert "queue-9" not in str(rows), f"{panel['title']} shows another cluster"


def test_variables__list_the_values_and_filter_the_panels(monitor):
    expected = {
        "namespace": {NS},
        "cluster": {"demo", "other"},
        "queue": {"busy", "abandoned", "paused", "delayed"},
        "node": {f"{role}-{n}" for role in ("lock", "queue") for n in (1, 2, 3)}
        | {"cache-1", "cache-2"},
    }
    listed = {}
    for dashboard in monitor.dashboards:
        variables = {each["name"]: each for each in dashboard["templating"]["list"]}
        assert set(re.findall(r"\$\{?([a-z]+)", json.dumps(dashboard))) == variables.keys()
        for name in variables.keys() - {"datasource"}:
            query = interpolated(variables[name]["query"]["query"])
            series, label = re.fullmatch(r"label_values\((.*), (\w+)\)", query).groups()
            values = monitor.prometheus.label_values(series, label)
            assert values, query
            listed.setdefault(name, set()).update(values)
    assert listed == {name: expected[name] for name in listed}
    for _, target in targets(monitor):
        expr = interpolated(target["expr"], {"$node": "queue-2", "$queue": "busy"})
        for labels, _ in monitor.prometheus.query(expr):
            for name, value in (("node", "queue-2"), ("queue", "busy")):
                assert f"${name}" not in target["expr"] or labels.get(name, value) == value


@pytest.mark.smoke
def test_alerts__every_expression_returns_data_without_its_thresholds(monitor):
    def unfiltered(expr):
        return re.sub(r" (==|[<>]=?) ", r" \1 bool ", expr).replace(" unless ", " or ")

    queries = [(name, unfiltered(expr)) for name, expr in monitor.rules.items()]
    assert_data(monitor.prometheus, queries)


@pytest.mark.parametrize(
    ("alert", "queue"),
    [
        ("DssQueueBacklogGrowing", "abandoned"),
        ("DssQueueNoConsumers", "abandoned"),
        ("DssQueueMessagesOld", "abandoned"),
        ("DssDeadLetters", "busy"),
    ],
)
def test_queue_alerts__fire_for_the_troubled_queue_but_not_the_paused_or_delayed_one(
    monitor, alert, queue
):
    def firing():
        rows = monitor.prometheus.query(f'ALERTS{{alertname="{alert}",cluster!="other"}}')
        return {labels["queue"] for labels, _ in rows} == {queue}

    wait_until(f"{alert} fires for {queue} only", firing, 60)
