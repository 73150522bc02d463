"""The results of Django tasks, with scoped tokens and beside the previous release."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import dss
from dss.client import sync
from helpers.inputs.token_specs import secret_of, token_entry
from helpers.processes.dss_up import Cluster, environment

pytestmark = pytest.mark.slow

CURRENT = Path(dss.__file__).parents[1]
TOKENS = [
    token_entry("wide", role="admin"),
    token_entry("narrow", "hr/", "dss/results/hr/", "dss/django-tasks/hr/"),
]
SETTINGS = """
SECRET_KEY = "test"
TASKS = {"default": {
    "BACKEND": "dss.django_tasks.DssBackend",
    "QUEUES": ["hr/mail", "hr/pay"],
    "OPTIONS": {"imports": ["jobs"]},
}}
"""
JOBS = """
from django import tasks

@tasks.task(queue_name="hr/pay", retries=1)
def pay(amount):
    if amount == 7:
        raise ValueError(amount)
    return 2 * amount
"""
SETUP = "import django, sys, time; django.setup(); from jobs import pay; "
ENQUEUE = SETUP + "print(pay.get_result(pay.enqueue(int(sys.argv[1])).id).id)"
READ = f"""{SETUP}
while not (result := pay.get_result(sys.argv[1])).is_finished:
    time.sleep(0.05)
print(result.args, result.attempts, *[each.exception_class.__name__ for each in result.errors])
if result.status == "SUCCESSFUL":
    print(result.return_value)
"""


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    env = {"AUTH_TOKENS": json.dumps(TOKENS), "DSS_TOKEN": secret_of("wide")}
    cluster = Cluster(tmp_path_factory.mktemp("task-scopes") / "data", (1, 1, 1), env)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def run_task(guarded, tmp_path):
    """Return a function that runs a task and checks its result. Each argument is (code, token)."""

    def options(code, token):
        variables = {
            "DJANGO_SETTINGS_MODULE": "settings",
            "DSS_ENDPOINTS": guarded.endpoints(),
            "DSS_TOKEN": secret_of(token),
            "PYTHONPATH": str(code),
        }
        return {"cwd": tmp_path, "env": environment() | variables, "text": True}

    def output(site, *arguments):
        command = [sys.executable, "-c", *arguments]
        return subprocess.check_output(command, timeout=120, **options(*site)).strip()

    def run_task(producer, worker, reader, amount=7):
        result_id = output(producer, ENQUEUE, str(amount))
        command = [sys.executable, "-m", "dss.cli.main", "worker", "dss.django_tasks"]
        with subprocess.Popen(command, **options(*worker)) as working:
            try:
                # A message of 0.4.0 does not show the nodes that they should keep its retries.
                keeps_retries = producer[0] == CURRENT or worker[0] != CURRENT
                errors = ["ValueError"] * (2 if keeps_retries else 1)
                expected = ["[7]", "2", *errors] if amount == 7 else ["[8]", "1", "16"]
                assert output(reader, READ, result_id).split() == expected
            finally:
                working.terminate()
        return result_id

    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "jobs.py").write_text(JOBS)
    return run_task


@pytest.mark.parametrize("worker", ["narrow", "wide"])
def test_site_with_a_narrow_token__reads_its_results_and_caches_nothing(guarded, run_task, worker):
    result_id = run_task((CURRENT, "narrow"), (CURRENT, worker), (CURRENT, "narrow"))
    with sync.connect(guarded.endpoints(), token=secret_of("wide")) as client:
        keys = [key for key in client.cache.keys("dss/") if result_id in key]
    assert keys == []


def test_only_the_worker_has_a_narrow_token__the_site_sees_its_attempts(run_task):
    run_task((CURRENT, "wide"), (CURRENT, "narrow"), (CURRENT, "wide"))


def test_each_stage_of_an_upgrade__the_site_reads_a_failure(run_task, released):
    old, new = (released, "wide"), (CURRENT, "wide")
    run_task(old, old, new)
    run_task(new, old, new)
    run_task(old, new, new)


def test_each_stage_of_an_upgrade__the_site_reads_a_value(run_task, released):
    old, new = (released, "narrow"), (CURRENT, "narrow")
    for stage in ((old, old, new), (new, old, new), (old, new, new)):
        run_task(*stage, amount=8)
