"""Build the published tables from the results of a run. A table's first row is its header."""

from collections.abc import Callable
from operator import truediv
from statistics import median

from benchmarks.flow_control import TENANT_LOADS
from benchmarks.load.overload import SERVICES
from benchmarks.load.targets import SCALING
from benchmarks.publish.results import Results

Table = list[list[str]]

APPLICATIONS = {
    "Django `cache.get`": ("dss-get-1", "redis-get-1"),
    "Django `cache.get`, 8 threads": ("dss-get-8", "redis-get-8"),
    "Django `cache.get`, near cache": ("near-get-1", "redis-get-1"),
    "Django `cache.get_many` of 20": ("dss-get-many-1", "redis-get-many-1"),
    "Django `cache.set`": ("dss-set-1", "redis-set-1"),
    "acquire and release a lock": ("dss-lock-1", "redis-lock-1"),
    "Dramatiq: send": ("dss-send-1", "redis-send-1"),
    "Dramatiq: tasks processed, 8 threads": ("dss-dramatiq-8", "redis-dramatiq-8"),
    "Celery: tasks processed, 2 processes": ("dss-celery-2", "redis-celery-2"),
}
MESSAGE_OPTIONS = {
    "without options": "json",
    "with two headers": "headers",
    "with a `dedup_id`": "dedup",
    "with 1,000 keys": "keys",
    "from 32 producer connections": "connections",
}


def applications(results: Results) -> Table:
    apps = results["apps"]
    rows = [["operation", "DSS", "Redis", "DSS / Redis"]]
    for title, (ours, theirs) in APPLICATIONS.items():
        # Workers take their tasks from a backlog, so those rows have no latency.
        show = apps.rate if "tasks processed" in title else apps.cell
        rows.append([title, show(ours), show(theirs), f"{apps.ratio(ours, theirs):.2f}"])
    return rows


def locks(results: Results) -> Table:
    result, loads = results["locks"], ("1", "16", "64", "256", "handoff")
    ratios = [f"{result.ratio(f'sdk-{load}', f'etcd-{load}'):.2f}" for load in loads]
    return [
        ["system", "1 in flight", "16", "64", "256", "hand-offs"],
        ["DSS SDK", *(result.cell(f"sdk-{load}") for load in loads)],
        ["DSS raw stream", *(result.cell(f"stream-{load}") for load in loads)],
        ["DSS HTTP", "", "", result.cell("http-64"), "", ""],
        ["etcd v3lock", *(result.cell(f"etcd-{load}") for load in loads)],
        ["DSS SDK / etcd", *ratios],
    ]


def queues(results: Results) -> Table:
    result, loads = results["queues"], ("1", "64", "batches")
    systems = {
        "DSS SDK": "dss",
        "NATS JetStream": "nats",
        "RabbitMQ, quorum queue": "rabbitmq",
        "Redis Streams, not replicated": "redis",
    }
    rows = [["system", "1 in flight", "64", "10 batches of 100"]]
    for title, system in systems.items():
        rows.append([title, *(result.cell(f"{system}-{load}") for load in loads)])
    ratios = [f"{result.ratio(f'dss-{load}', f'nats-{load}'):.2f}" for load in loads]
    return [*rows, ["DSS SDK / NATS", *ratios]]


def message_options(results: Results) -> Table:
    result = results["json"]
    rows = [["messages", "DSS SDK", "NATS JetStream", "DSS SDK / NATS"]]
    for title, load in MESSAGE_OPTIONS.items():
        keys = f"dss-{load}", f"nats-{load}"
        rows.append([title, *map(result.cell, keys), f"{result.ratio(*keys):.2f}"])
    return [*rows, ["with 1,000 keys, in an ordered queue", result.cell("dss-ordered"), "", ""]]


def backlog(results: Results) -> Table:
    found = results["backlog"].found
    return [found["columns"], *found["rows"]]


def fair_queues(results: Results) -> Table:
    result = results["fair"]
    rows = [["messages per second", "plain", "fair", "fair / plain"]]
    for title, (load, _) in TENANT_LOADS.items():
        plain, fair = f"dss-{load.queue}", f"dss-fair-{load.queue}"
        ratio = result.ratio(fair, plain)
        rows.append([title, result.rate(plain), result.rate(fair), f"{ratio:.2f}"])
    return rows


def outbox(results: Results) -> Table:
    found, systems = results["outbox"].found, ("dss", "procrastinate")
    latencies = [f"{median(found['latency_ms'][system]):.1f} ms" for system in systems]
    rows = [
        ["measure", "DSS", "procrastinate"],
        ["Median time from the commit to the task's start, on an idle worker", *latencies],
    ]
    for batch, rates in found["tasks_per_s"].items():
        medians = [f"{median(rates[system]):,.0f}" for system in systems]
        rows.append([f"Tasks per second, {batch} per transaction", *medians])
    return rows


def workflows(results: Results) -> Table:
    found = results["workflows"].found
    rows = [["measure", "DSS", "DBOS", "DSS / DBOS"]]
    for title, rates in found["per_s"].items():
        ratio = median(map(truediv, rates["dss"], rates["dbos"], strict=True))
        medians = [f"{median(rates[system]):,.0f}" for system in ("dss", "dbos")]
        rows.append([title, *medians, f"{ratio:.1f}"])
    return [*rows, ["waiting runs in a node of 512 MiB", f"{found['waiting']['runs']:,}", "", ""]]


def cache(results: Results) -> Table:
    result, loads = results["caches"], ("get-1", "get-64", "put-64")

    def cells(system: str, measured: tuple[str, ...] = loads) -> list[str]:
        return [result.cell(f"{system}-{load}") if load in measured else "" for load in loads]

    def ratios(system: str, measured: tuple[str, ...] = loads) -> list[str]:
        return [
            f"{result.ratio(f'dss-{load}', f'{system}-{load}'):.2f}" if load in measured else ""
            for load in loads
        ]

    return [
        ["system", "reads, 1 in flight", "reads, 64", "writes, 64"],
        ["DSS SDK", *cells("dss")],
        ["DSS SDK, near cache", result.rate("near-get-1"), "", ""],
        ["redis-py", *cells("redis")],
        ["pipelined redis-py", *cells("pipeline", loads[1:])],
        ["memcached, not persistent", *cells("memcached")],
        ["cachebox, in-process, not coherent", result.rate("cachebox-get-1"), "", ""],
        ["DSS SDK / redis-py", *ratios("redis")],
        ["DSS SDK / pipelined redis-py", *ratios("pipeline", loads[1:])],
    ]


def features(results: Results) -> Table:
    tls, pair = results["tls"], results["pair"]
    ratios = {
        ("TLS", "lock cycles"): tls.ratio("TLS-locks", "plaintext-locks"),
        ("TLS", "messages"): tls.ratio("TLS-queue", "plaintext-queue"),
        ("TLS", "cache hits"): tls.ratio("TLS-cache hits", "plaintext-cache hits"),
        ("Redis pair", "cache writes, 1 in flight"): pair.ratio("pair-1", "single-1"),
        ("Redis pair", "cache writes, 64 in flight"): pair.ratio("pair-64", "single-64"),
        ("Task history", "tasks"): results["history"].goals[0].measured,
    }
    rows = [[*titles, f"{ratio:.2f}"] for titles, ratio in ratios.items()]
    return [["feature", "workload", "throughput with / without"], *rows]


def slow_disks(results: Results) -> Table:
    rows = [["sync time", "lock commit without a wait", "with a wait"]]
    for step in ("disk-3", "disk-8"):
        found = results[step].found["commit"]
        cells = [
            f"{found[f'{pace}_median_ms']:.1f} ms ({found[f'{pace}_median_syncs']:.1f} syncs)"
            for pace in ("saturated", "paced")
        ]
        rows.append([f"{found['sync_delay_ms']:g} ms", *cells])
    return rows


def overload(results: Results) -> Table:
    rows = [
        ["workload", "goodput / capacity, at three times the capacity", "locks and leases lost"]
    ]
    for role, service in SERVICES.items():
        curve = results["load"].found[f"overload-{role}"]
        share = curve["steps"]["3.0"]["goodput_per_s"] / curve["capacity_per_s"]
        rows.append([service.title, f"{share:.2f}", str(curve["lost"])])
    return rows


def scale_out(results: Results) -> Table:
    rows = [["workload", "nodes", "throughput grows by a factor of"]]
    for role, (small, large, *_) in SCALING.items():
        for title, rates in results["load"].found[f"scale-{role}"].items():
            ratio = median(a / b for a, b in zip(rates[str(large)], rates[str(small)], strict=True))
            rows.append([title, f"from {small} to {large}", f"{ratio:.2f}"])
    return rows


def goals(results: Results) -> Table:
    rows = [
        [step, goal.title, f"{goal.measured:.2f}", " ".join(goal.describe().split()), goal.mark]
        for step, result in results.items()
        for goal in result.goals
    ]
    return [["Step", "Measure", "Result", "Goal", "Met"], *rows]


PERFORMANCE: dict[str, Callable[[Results], Table]] = {
    "applications": applications,
    "locks": locks,
    "queues": queues,
    "message options": message_options,
    "backlog": backlog,
    "fair queues": fair_queues,
    "outbox": outbox,
    "workflows": workflows,
    "cache": cache,
    "features": features,
    "slow disks": slow_disks,
    "overload": overload,
    "scale-out": scale_out,
}
"""The tables of the performance page, by the name in their markers."""
