"""The command that publishes the figures, with made-up results instead of measurements."""

import argparse
import importlib
import json
import re
import shutil
import subprocess
import sys

import pytest

if sys.platform != "linux":
    pytest.skip("the benchmarks need Linux", allow_module_level=True)

from benchmarks import apps, flow_control, goals, locks, queue_backlog, queues
from benchmarks.load.overload import SERVICES
from benchmarks.measure import Round, Workload, measured_elsewhere
from benchmarks.publish import __main__ as command
from benchmarks.publish import pages, sizing, steps
from benchmarks.publish.results import Result
from helpers.manual.examples import ROOT

PAGES = (pages.README, pages.PERFORMANCE, pages.PRODUCTION, pages.GOALS)
MARKED_TABLE = re.compile(r"<!-- bench-publish: .* -->\n\n(?:\|.*\n)+")


def keys(systems, loads):
    return [f"{system}-{load}" for system in systems for load in loads]


TENANT_QUEUES = [load.queue for load, _ in flow_control.TENANT_LOADS.values()]
CACHES = ("dss", "near", "redis", "pipeline", "memcached", "cachebox")
WORKLOADS = {
    "apps": [key for _, ours, theirs, *_ in apps.RATIOS for key in (ours, theirs)],
    "locks": keys(("sdk", "stream", "http", "etcd"), (*locks.IN_FLIGHT, "handoff")),
    "queues": keys(("dss", *queues.PEERS), queues.loads(0)),
    "json": keys(("dss", "nats"), queues.loads(0)),
    "caches": keys(CACHES, ("get-1", "get-64", "put-64")),
    "pair": keys(("pair", "single"), (1, 64)),
    "tls": keys(("TLS", "plaintext"), ("locks", "queue", "cache hits")),
    "fair": keys(("dss", "dss-fair"), TENANT_QUEUES),
}
SAMPLES = {"dss": [7.0], "procrastinate": [9.0]}
COMMIT = {
    f"{pace}_median_{unit}": 7.0 for pace in ("saturated", "paced") for unit in ("ms", "syncs")
}
CURVE = {"capacity_per_s": 10, "steps": {3.0: {"goodput_per_s": 7, "p99_ms": 1}}, "lost": 0}
FOUND = {
    "backlog": {"columns": queue_backlog.COLUMNS, "rows": [["7"] * len(queue_backlog.COLUMNS)]},
    "outbox": {"latency_ms": SAMPLES, "tasks_per_s": {1: SAMPLES, 100: SAMPLES}},
    "workflows": {
        "per_s": {"steps/s": {"dss": [2], "dbos": [1]}},
        "waiting": {"runs": 1, "peak_mib": 1},
    },
    "disk-3": {"commit": COMMIT | {"sync_delay_ms": 3.0}},
    "disk-8": {"commit": COMMIT | {"sync_delay_ms": 8.0}},
    "load": {
        **{f"overload-{role}": CURVE for role in SERVICES},
        "scale-cache": {"reads": {2: [10], 4: [17]}},
        "scale-queue": {"messages": {3: [10], 6: [17]}},
    },
}


def write_result(step, output):
    """Write a result in which DSS does 7,000 operations per second, and the others 14,000."""
    workloads = []
    for key in WORKLOADS.get(step, []):
        rounds = [Round(7_000 if key.startswith(("dss", "sdk")) else 14_000, 1.5, 25)]
        workloads.append(Workload(key, key, "", 1, measured_elsewhere, rounds))
    goals.write(output, workloads, [goals.Goal("a goal", 0.7, 1, "x")], FOUND.get(step, {}), {})
    return True


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """Point the command at copies of the pages, and replace its measurements."""
    pytest.importorskip("matplotlib")
    for page in PAGES:
        (tmp_path / page).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / page, tmp_path / page)
    (tmp_path / "docs/images").mkdir()
    monkeypatch.setattr(command, "ROOT", tmp_path)
    monkeypatch.setattr(command, "RESULTS", tmp_path / "results")
    monkeypatch.setattr(steps, "missing", list)
    monkeypatch.setattr(steps, "describe_setup", lambda: {"Machine": "a test"})
    monkeypatch.setattr(steps, "run", write_result)
    monkeypatch.setattr(sys, "argv", ["publish"])
    return tmp_path


def test_results__replace_every_marked_table_and_the_headlines_but_no_prose(tmp_path):
    for step in steps.STEPS:
        write_result(step, tmp_path / step)
    results = {step: Result(tmp_path / step) for step in steps.STEPS}
    texts = pages.render(ROOT, results, {"Machine": "a test"})
    for page in PAGES[1:]:
        before = (ROOT / page).read_text()
        assert MARKED_TABLE.sub("", texts[page]) == MARKED_TABLE.sub("", before)
        assert not set(MARKED_TABLE.findall(texts[page])) & set(MARKED_TABLE.findall(before))
    assert "\n|" not in MARKED_TABLE.sub("", texts[pages.PERFORMANCE])
    assert "| 7,000 (1.50/25.0) | 14,000 (1.50/25.0) | 0.50 |" in texts[pages.PERFORMANCE]
    assert "| 7,000 | etcd: 14,000 |" in texts[pages.README]
    assert pages.SLOWDOWN.search(texts[pages.README])[0].split() == ["2.0", "to", "2.0"]
    assert "| Messages | 460 per core |" in texts[pages.PRODUCTION]


@pytest.mark.slow
def test_failed_step__changes_no_page_until_it_is_repeated(checkout, monkeypatch):
    (checkout / "results").mkdir()
    (checkout / "results/tls.json").write_text(json.dumps({"from": "an earlier run"}))
    monkeypatch.setattr(steps, "run", lambda step, path: step != "tls" and write_result(step, path))
    with pytest.raises(SystemExit, match=r"--only tls$"):
        command.main()
    assert all((checkout / page).read_text() == (ROOT / page).read_text() for page in PAGES)

    monkeypatch.setattr(steps, "run", write_result)
    monkeypatch.setattr(sys, "argv", ["publish", "--only", "tls"])
    command.main()
    assert all((checkout / page).read_text() != (ROOT / page).read_text() for page in PAGES)
    assert len(list((checkout / "docs/images").glob("*.png"))) == 2


def test_benchmark_that_fails__leaves_no_partial_result(tmp_path, monkeypatch):
    def fail(arguments, **options):
        write_result("locks", tmp_path / "locks.json")
        return subprocess.CompletedProcess(arguments, 1)

    monkeypatch.setattr(subprocess, "run", fail)
    assert not steps.run("locks", tmp_path / "locks.json")
    assert list(tmp_path.iterdir()) == []


def test_missing_program__stops_the_command_and_names_its_installation(monkeypatch, tmp_path):
    monkeypatch.setattr(steps, "search_path", lambda: str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["publish"])
    with pytest.raises(SystemExit, match="etcd is missing: apt-get install etcd-server"):
        command.main()


@pytest.mark.parametrize("step", steps.STEPS)
def test_step__has_options_that_its_benchmark_accepts(step, monkeypatch):
    name, *options = steps.STEPS[step].split()
    parse_args = argparse.ArgumentParser.parse_args

    def parse_and_stop(parser):
        raise InterruptedError(parse_args(parser, [*options, "--output", "out.json"]).output)

    module = importlib.import_module("benchmarks." + ("load.__main__" if name == "load" else name))
    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_and_stop)
    with pytest.raises(InterruptedError, match=r"out\.json"):
        module.main()


@pytest.mark.parametrize(("per_node", "cores"), [(650, "5"), (1_000, "3"), (2_000, "3")])
def test_sizing_example__adds_a_spare_queue_node_and_has_at_least_three(per_node, cores):
    _, _, messages, *_ = sizing.example_table(sizing.Budget(2_000, per_node, 2_000, 9_000, 2_000))
    assert messages[-1] == cores
