"""Celery on DSS: a broker transport, a result backend and a beat scheduler.

    import dss.celery  # registers the dss:// scheme with kombu
    from celery import Celery

    app = Celery("shop", broker="dss://", backend="dss://")
    app.conf.beat_scheduler = "dss"

This module can be imported without Celery. Accessing one of its classes then raises ImportError.

The rest of this text is a map of the package, for contributors. Start reading at `transport.py`,
the kombu transport for `dss://` URLs, and `channel.py`, the AMQP operations that kombu calls.

Configuration:

* `settings.py`: turns Celery's settings into a connection to a cluster.
* `ignored_options.py`: warns about settings that have no effect on DSS.

Messages:

* `connection.py`: a broker connection, which owns a publisher and an inbox.
* `queues.py`: declares queues.
* `publisher.py`: routes and sends published messages.
* `inbox.py`: receives and settles messages.
* `envelope.py`: converts between kombu's messages and DSS messages.
* `large_messages.py`: sends and receives messages that are too large for a queue.
* `bindings.py`: exchanges, for which the publisher routes each message itself.
* `binding_records.py`: keeps a copy of the durable bindings on the queue nodes.
* `keys.py`: passes a task's key on to the later steps of its workflow.
* `dedup_ids.py`: keeps the tasks of a workflow that share a `dedup_id` apart.
* `full_queues.py`: fails a send at once if its queue is full and it must not be retried.
* `queue_lengths.py`: supports the `llen` call of health checks that were written for Redis.

Running and stopping tasks:

* `starts.py`: records a task's start, and checks its lease, when the pool has a slot for it.
* `lease_keeper.py`: extends the lease of a task that holds the worker's GIL.
* `outcomes.py`: handles snoozes, and settles a task that has ended.
* `running.py`: passes a running task's progress to its worker, and a cancellation to the task.
* `reruns.py`: resets a task that a user runs again.
* `own_results.py`: ignores a result that DSS has stored, once its id is sent again.
* `activity.py`: describes the tasks in heartbeats, and interrupts a cancelled one.
* `revocations.py`: stores the ids of revoked tasks, so that they outlive the workers.
* `subprocesses.py`: stops a task's subprocesses in the prefork pool.
* `greenlets.py`: completes the stop of a task in the gevent pool.

Results:

* `backend.py`: the result backend, which waits for results.
* `result_store.py`: the backend's reads and writes in the cache.
* `chords.py`: sends a chord's body once its header has finished.
* `cancellations.py`: stores the results of cancelled tasks.
* `waiters.py`: ends the wait for a result that its task has not stored.
* `final_results.py`: gives a result to the tasks that no worker receives.

Outages:

* `outages.py`: decides how a request behaves during an outage, depending on its caller.
* `worker.py`: attaches that handling to each Celery worker.
* `backlog.py`: runs the backend's work for a worker's main process, which must not wait.
* `time_limits.py`: extends a task's time limits by its waits for the cluster.

Celery's internals:

* `compat.py`: lists and checks the internals that DSS replaces or uses.
* `settings_repr.py`: hides tokens in the repr of Celery's settings.
* `at_exit.py`: cleans up at exit, because Celery never closes a producer's pooled connections.

Scheduling and migration:

* `beat.py`: a scheduler that can run as several instances, of which one is the leader.
* `transfer`: moves waiting tasks between Redis and DSS, for `dss move-tasks`.
"""

import sys
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from dss.client_common import celery_scheme

if TYPE_CHECKING:
    from dss.celery.backend import Backend
    from dss.celery.beat import Scheduler
    from dss.celery.transport import Transport
    from dss.celery.waiters import TaskGone

__all__ = ["Backend", "Scheduler", "TaskGone", "Transport"]

_MODULES = {
    "Backend": "backend", "Scheduler": "beat", "TaskGone": "waiters", "Transport": "transport",
}  # fmt: skip

# A pickled AsyncResult names the class of its backend, and DSS 0.1 wrote this module name.
sys.modules["dss.client.celery.backend"] = sys.modules[__name__]

celery_scheme.register()


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        return getattr(import_module(f"dss.celery.{_MODULES[name]}"), name)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in ("amqp", "celery", "kombu"):
            raise
        raise ImportError(
            f"dss.celery.{name} needs Celery, which is not installed here: pip install celery"
        ) from error


# Load the SDK at startup. Otherwise each forked process would load it during its first send.
with suppress(ImportError):
    import_module("dss.celery.transport")
