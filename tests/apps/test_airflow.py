"""Airflow's CeleryExecutor runs a DAG on DSS."""

import secrets

import pytest

from helpers.processes.free_ports import free_port

pytestmark = pytest.mark.apps

REQUIREMENTS = [
    "apache-airflow[postgres]==3.3.2", "apache-airflow-providers-celery==3.26.0", "celery==5.6.3",
    "psycopg[binary]",
]  # fmt: skip
DAG = """
import os
from airflow.sdk import dag, task

def record(line):
    with open(os.path.join(os.environ["AIRFLOW_HOME"], "runs"), "a") as runs:
        print(line, file=runs)

@task
def square(number):
    record(f"square {number}")
    return number * number

@task
def halve(number):
    record(f"halve {number}")
    return number / 2

@task
def total(numbers):
    record(f"total {sum(numbers)}")

@dag(is_paused_upon_creation=False)
def report():
    total(halve.expand(number=square.expand(number=list(range(8)))))

report()
"""


def test_dag__runs_each_task_once_while_nodes_are_killed(lab):
    lab.save_from_manual("airflow.cfg")
    lab.save_from_manual("airflow_local_settings.py", "config")
    (lab.folder / "dags").mkdir()
    (lab.folder / "dags/report.py").write_text(DAG)
    port, runs = free_port(), lab.folder / "runs"
    database = f"postgresql+psycopg://postgres@/postgres?host={lab.database['host']}"
    lab.env |= {
        "AIRFLOW_HOME": str(lab.folder),
        "AIRFLOW__DATABASE__SQL_ALCHEMY_CONN": database,
        "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
        "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{port}",
        "AIRFLOW__CORE__EXECUTION_API_SERVER_URL": f"http://127.0.0.1:{port}/execution/",
        "AIRFLOW__API_AUTH__JWT_SECRET": secrets.token_hex(32),
        # On a busy machine, the API server's first response takes longer than the default of 5 s.
        "AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT": "120",
    }
    lab.run("airflow", "db", "migrate")
    lab.run("airflow", "dags", "reserialize")
    api = lab.start("airflow", "api-server", "--host", "127.0.0.1", "--port", str(port))
    lab.start("airflow", "scheduler", "--skip-serve-logs")
    worker = lab.start("airflow", "celery", "worker", "--skip-serve-logs", "--concurrency", "2")
    lab.wait_until("the API server runs", lambda: "startup complete" in lab.output(api))
    lab.wait_until("the worker is ready", lambda: " ready." in lab.output(worker))
    assert "pong" in lab.run("celery", "-b", "dss:///airflow", "inspect", "ping", "-t", "10")

    lab.run("airflow", "dags", "trigger", "report")
    lab.wait_until("a task has run", runs.exists)
    with lab.without(lab.busiest_queue_node(), lab.cluster.lock_leader(), "cache-1"):
        assert "total" not in runs.read_text()
        ended = "select state from dag_run where end_date is not null"
        assert lab.wait_until("the DAG has ended", lambda: lab.query(ended)) == [("success",)]

    expected = [line for n in range(8) for line in (f"square {n}", f"halve {n * n}")]
    assert sorted(runs.read_text().splitlines()) == sorted([*expected, "total 70.0"])
    lab.wait_until("DSS has 17 acks", lambda: lab.stats("airflow/default")["acked"] == 17)
    assert "DSS ignores" not in "".join(map(lab.output, lab.logs))
