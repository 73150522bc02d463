"""The outbox in a Django project: its migration, Django's tasks framework, and its tests."""

import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from helpers.processes.dss_up import environment

pytestmark = pytest.mark.slow
each_database = pytest.mark.parametrize("backend", ["postgresql", "mysql", "sqlite"])

JOBS = """
from django import tasks

@tasks.task(queue_name="QUEUE")
def double(number):
    return 2 * number
"""
SETUP = """
import sys, time
from contextlib import suppress
from outbox_lab import Abort, set_up_django

options = {"imports": ["jobs"], "outbox": "default"}
backend = {"BACKEND": "dss.django_tasks.DssBackend", "QUEUES": ["QUEUE"], "OPTIONS": options}
set_up_django(sys.argv[1], TASKS={"default": backend})

import pytest
from django.core.management import call_command
from django.db import transaction
from dss.client import Invalid, sync
from dss.django.outbox import Outbox
from dss.django_tasks import worker
from django import tasks
from django.tasks import exceptions
from dss.testing import run_until_empty
from jobs import double

call_command("migrate", verbosity=0)
"""


@pytest.fixture
def execute(cluster, new_database, backend, tmp_path):
    url, queue = new_database(backend), f"django-{uuid4().hex}"
    (tmp_path / "jobs.py").write_text(JOBS.replace("QUEUE", queue))

    def in_project(code, endpoints=None):
        env = environment() | {
            "DSS_ENDPOINTS": endpoints or cluster.endpoints(),
            "PYTHONPATH": str(Path(__file__).parent),
        }
        program = (SETUP + code).replace('"QUEUE"', repr(queue))
        done = subprocess.run(
            [sys.executable, "-c", program, url],
            cwd=tmp_path, env=env, capture_output=True, text=True, timeout=120, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return in_project


@each_database
def test_enqueue__needs_no_cluster_and_runs_after_the_commit(execute):
    enqueue = """
call_command("makemigrations", "dss_outbox", check=True, dry_run=True, verbosity=0)
from django.conf import settings
settings.SILENCED_SYSTEM_CHECKS = ["dss_outbox.E001"]
call_command("check", databases=["default"], fail_level="ERROR", stdout=sys.stderr)
with transaction.atomic():
    with suppress(Abort), transaction.atomic():
        discarded = double.enqueue(1)
        raise Abort
    result = double.enqueue(21)
    result.refresh()
assert (result.status, double.get_result(result.id).args) == ("READY", [21])
print(result.id, discarded.id)
"""
    kept, discarded = execute(enqueue, "http://127.0.0.1:1").split()
    execute(f"""
run_until_empty(worker())
result = double.get_result("{kept}")
assert (result.status, result.return_value, result.attempts) == ("SUCCESSFUL", 42, 1)
backend = tasks.default_task_backend
queue = backend.client.queue("QUEUE")
assert queue.status(backend.message_id(result.id)).state == "succeeded"
assert queue.stats()["sent"] == 1
with pytest.raises(exceptions.TaskResultDoesNotExist):
    double.get_result("{discarded}")
""")


@pytest.mark.parametrize("backend", ["sqlite"])
def test_expired_result__does_not_exist_and_sqlite_needs_immediate_transactions(execute):
    execute("""
from django.core import checks
from django.conf import settings
assert [(each.id, each.is_serious()) for each in checks.run_checks()] == [("dss_outbox.E001", True)]
settings.DATABASES["default"]["OPTIONS"]["transaction_mode"] = "IMMEDIATE"
assert checks.run_checks() == []
backend = tasks.default_task_backend
backend.options["result_ttl"] = backend.result_ttl_s = 1
results = [double.enqueue(1), double.enqueue(None)]
run_until_empty(worker(), check=False)
for result in results:
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        while double.get_result(result.id):
            time.sleep(0.1)
""")


@pytest.mark.parametrize("backend", ["postgresql"])
def test_worker_with_processes__relays_and_a_test_transaction_is_reported(execute):
    execute("""
made = sync.Worker(sync.connect(), queue="QUEUE", processes=2, max_tasks=2)
outbox = Outbox(made)

@made.task("count_down", result_ttl=60)
def count_down(number):
    return outbox.send(count_down, number - 1) if number else "done"

from django.test import TestCase

atomics = TestCase._enter_atomics()
outbox.send(count_down, 9)
with pytest.raises(Invalid, match="TransactionTestCase"):
    run_until_empty(made)
TestCase._rollback_atomics(atomics)
[task_id] = outbox.send_many([count_down.prepare(5)])
run_until_empty(made, timeout=90)
for _ in range(6):
    task_id = count_down.result(task_id, wait=0)
assert task_id == "done"
""")


@pytest.mark.parametrize("backend", ["postgresql"])
def test_backend_for_each_request__only_inserts_and_notifies_after_the_commit(execute):
    execute("""
import psycopg
from django.db import connection
from django.test.utils import CaptureQueriesContext

listener = psycopg.connect(**connection.get_connection_params(), autocommit=True)
double.enqueue(0)
listener.execute("LISTEN dss_outbox")
with CaptureQueriesContext(connection) as queries, transaction.atomic():
    for number in range(3):
        tasks.task_backends.create_connection("default").enqueue(double, [number], {})
    assert len(connection.run_on_commit) == 1
assert [query["sql"].split()[0] for query in queries] == ["BEGIN", *["INSERT"] * 3, "COMMIT"]
assert list(listener.notifies(timeout=60, stop_after=1))
""")


@pytest.mark.parametrize("backend", ["postgresql"])
def test_table_is_out_of_reach__enqueue_fails_and_its_transaction_rolls_back(execute):
    execute("""
from django.db import connection

connection.cursor().execute("CREATE SCHEMA acme; ALTER TABLE dss_outbox SET SCHEMA acme")
connection.cursor().execute("SET search_path = acme")
with transaction.atomic():
    with pytest.raises(Invalid, match='add "outbox_schema"'):
        double.enqueue(1)
    assert transaction.get_rollback()
connection.settings_dict = connection.settings_dict | {"NAME": "postgres"}
connection.close()
with pytest.raises(Invalid, match="switched to another database"):
    double.enqueue(1)
""")


@each_database
def test_workflow__is_sent_signalled_and_cancelled_with_its_transaction(execute):
    execute("""
runs = sync.Worker(sync.connect(), queue="QUEUE")
outbox = Outbox(runs)

@runs.workflow("approve", result_ttl=60)
def approve(run):
    return run.signal("approval")

with transaction.atomic():
    run_id, unwanted = outbox.send(approve), outbox.send(approve)
    with suppress(Abort), transaction.atomic():
        outbox.signal(approve, run_id, "approval", "rolled back")
        raise Abort
    outbox.signal(approve, run_id, "approval", {"by": "finance"})
assert approve.cancel(unwanted).state == "cancelled"
run_until_empty(runs)
assert approve.result(run_id) == {"by": "finance"}
assert approve.status(unwanted).state == "cancelled"
""")
