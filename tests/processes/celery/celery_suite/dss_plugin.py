"""A pytest plugin for Celery's integration tests, which registers DSS and reports the outcomes."""

import json
import os
from functools import partialmethod

from celery.app.backends import BACKEND_ALIASES

import dss.celery  # noqa: F401 - registers dss://
from dss.client import Queue

# About 80 tests are skipped unless the result backend's URL starts with "redis".
BACKEND_ALIASES["redisdss"] = "dss.celery:Backend"

if os.environ.get("FAIR_QUEUES"):  # The suites invent names, so `queue_settings` cannot list them.
    Queue.create = partialmethod(Queue.create, fair=True)

outcomes = {}


def pytest_runtest_logreport(report):
    name = report.nodeid.rpartition("/")[2]
    if report.outcome == "rerun":
        outcomes.pop(name, None)
    elif (report.when == "call" or not report.passed) and outcomes.get(name) != "failed":
        outcomes[name] = report.outcome


def pytest_sessionfinish():
    with open(os.environ["OUTCOMES"], "w") as file:
        json.dump(outcomes, file)
