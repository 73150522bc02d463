"""The order of an upgrade from 0.4.0: the nodes, then the callers, and then the workers."""

import json
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

import dss
from dss.client.worker.outbox.table import _parked_range
from helpers.processes.dss_up import environment

pytestmark = pytest.mark.slow

CURRENT = Path(dss.__file__).parents[1]
APPLICATION = """
import json, sys
from datetime import date
from sqlalchemy import MetaData, create_engine
from dss.client import sync
from dss.sqlalchemy import Outbox, outbox_table
from dss.testing import run_until_empty

endpoints, queue, step, *ids = sys.argv[1:]
settings = {queue: {"max_deliveries": 17}} if step == "send" else None
worker = sync.Worker(sync.connect(endpoints), queue=queue, queue_settings=settings)
engine, metadata = create_engine("sqlite:///shop.db"), MetaData()
outbox = Outbox(worker, engine, outbox_table(metadata))
metadata.create_all(engine)

# The first step of the upgrade states `convert`, whose default has changed.
@worker.task("plain", result_ttl=3600, convert=False)
def plain(day: date):
    return [type(day).__name__, day]

@worker.task("typed", result_ttl=3600, convert=True)
def typed(day: date) -> tuple[str, date]:
    return type(day).__name__, day

@worker.task("broken", result_ttl=3600, convert=False, retries=0)
def broken(day):
    raise KeyError(day)

def outcome(task, task_id):
    try:
        value = task.result(task_id, wait=0)
    except (sync.TaskFailed, sync.TaskGone) as error:
        value = [type(error).__name__, "KeyError" in str(error)]
    return [task.status(task_id).state, *map(str, value)]

tasks, day = [plain, typed, broken], date(2030, 1, 2)
if step == "send":
    with engine.begin() as connection:
        rows = [outbox.send(connection, task, day) for task in tasks]
        # A new relay has parked the first row. Any release must still relay it.
        connection.exec_driver_sql("UPDATE dss_outbox SET due_ms = ? WHERE seq = 1", (PARKED_MS,))
    print(json.dumps([task.send(day) for task in tasks] + rows))
elif step == "work":
    run_until_empty(worker, check=False, timeout=100)
    print("null")
else:
    print(json.dumps([outcome(task, task_id) for task, task_id in zip(tasks * 2, ids)]))
"""
OUTCOMES = 2 * [
    ["succeeded", "str", "2030-01-02"],
    ["succeeded", "date", "2030-01-02"],
    ["failed", "TaskFailed", "True"],
]


@pytest.fixture
def program(cluster, tmp_path, released):
    """Return a function that runs one step of APPLICATION with the "old" or the "new" SDK."""
    queue = f"upgrade-{uuid4().hex}"

    def run(release, *arguments):
        code = APPLICATION.replace("PARKED_MS", str(_parked_range(queue)[0]))
        command = [sys.executable, "-c", code, cluster.endpoints(), queue, *arguments]
        env = environment() | {"PYTHONPATH": str(released if release == "old" else CURRENT)}
        return json.loads(subprocess.check_output(command, cwd=tmp_path, env=env, timeout=150))

    return run


@pytest.mark.parametrize(
    ("sender", "worker", "readers"),
    [("old", "old", ["old", "new"]), ("new", "old", ["new"]), ("old", "new", ["new"])],
)
def test_each_stage__keeps_results_failures_and_outbox_ids(program, sender, worker, readers):
    ids = program(sender, "send")
    program(worker, "work")
    for reader in readers:
        assert program(reader, "read", *ids) == OUTCOMES, reader


def test_old_caller_of_a_new_worker__gets_an_error_and_no_wrong_value(program):
    ids = program("old", "send")
    program("new", "work")
    assert program("old", "read", ids[0]) == [["succeeded", "TaskGone", "False"]]


def test_result_that_an_old_worker_has_cached__is_hidden_from_other_tasks(program):
    plain, typed, *_ = program("new", "send")
    program("old", "work")
    assert program("new", "read", typed, plain) == 2 * [["unknown", "TaskGone", "False"]]
