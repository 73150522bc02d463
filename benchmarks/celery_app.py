"""The Celery application of `benchmarks.apps`. Its workers find the broker in CELERY_BROKER_URL."""

import os
import time

from celery import Celery

import dss.celery  # noqa: F401 (registers the dss:// scheme)

TASK = "record"
LOG_VARIABLE = "BENCH_TASK_LOG"
"""The environment variable that names the file in which the tasks record their completion."""

app = Celery("bench")


@app.task(name=TASK)  # type: ignore[untyped-decorator]
def record(value: str) -> None:
    """Append the time to the log. The monotonic clock is the same in all processes."""
    with open(os.environ[LOG_VARIABLE], "a") as log:
        log.write(f"{time.monotonic()}\n")
