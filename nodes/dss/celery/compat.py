"""Lists the internals of Celery, kombu and billiard that DSS replaces or uses, and checks them.

Most of them are needed only in an outage, at a time limit or for a cancellation. A worker therefore
checks them when it starts, so that an incompatible version is noticed before such an event.
"""

import logging
from collections.abc import Iterator
from inspect import unwrap
from pkgutil import resolve_name
from typing import Final, NamedTuple

import celery

TESTED: Final = (5, 7)
"""The version of Celery with which DSS is tested."""

_log = logging.getLogger("dss.client")


class Internal(NamedTuple):
    """Attributes of a module or class, and the feature of DSS that needs them."""

    owner: str
    names: str
    """The attributes, separated by spaces."""
    feature: str


_REQUEST: Final = "celery.worker.request:Request"
_CONSUMER: Final = "celery.worker.consumer:Consumer"
_GEVENT: Final = "celery.concurrency.gevent:TaskPool"
_TIMEOUTS: Final = "on_soft_timeout on_hard_timeout"

REPLACED: Final = (
    # worker.py
    Internal(_CONSUMER, "start", "outage handling"),
    Internal("kombu:Message", "ack_log_error", "outage handling"),
    Internal("celery.concurrency.base:BasePool", "on_apply", "lease checks and outage handling"),
    Internal(_GEVENT, "spawn_n", "control commands in an outage"),
    Internal("celery.worker:WorkController", "wait_for_soft_shutdown", "soft shutdowns"),
    # time_limits.py
    Internal("billiard.pool:TimeoutHandler", _TIMEOUTS, "time limits"),
    Internal("celery.concurrency.asynpool:AsynPool", _TIMEOUTS, "time limits"),
    # subprocesses.py
    Internal("celery.concurrency.prefork:TaskPool", "terminate_job", "stopping subprocesses"),
    Internal("billiard.process:BaseProcess", "terminate", "stopping subprocesses"),
    # outcomes.py, cancellations.py and subprocesses.py
    Internal(_REQUEST, "_on_ack _on_reject", "acknowledgements during a shutdown"),
    # running.py
    Internal("celery.app.task:Task", "__call__", "cancellations"),
    # starts.py
    Internal(_REQUEST, "_announce_revoked", "the outcomes of revoked and expired tasks"),
    Internal(_REQUEST, "_apply_result", "terminating tasks"),
    # outcomes.py
    Internal(_REQUEST, "_retry_worker_lost _success_was_stored", "the outcomes of killed tasks"),
    # full_queues.py
    Internal("kombu:Producer", "publish", "sends to a full queue"),
    # keys.py
    Internal("celery.app.task:Task", "replace", "key inheritance"),
    # settings_repr.py
    Internal("celery.app.utils:Settings", "__repr__", "token masking"),
)
USED: Final = (
    Internal("celery._state", "_get_active_apps", "broadcasts and merged tasks"),
    Internal("celery.canvas:group", "apply_async", "the dedup_id of a group"),
    Internal("celery.canvas:_chord", "run", "the dedup_id of a chord"),
    Internal("celery:Celery", "_tasks", "results of merged and cancelled tasks"),
    Internal("celery.backends.rpc:RPCBackend", "_to_result", "results of merged tasks"),
    Internal("celery.result:AsyncResult", "_get_task_meta _maybe_set_cache", "waiting for results"),
    Internal("celery.result:AsyncResult", "_cache", "waiting for results"),
    Internal(_REQUEST, "_context _already_cancelled", "dead letters, snoozes and cancellations"),
    Internal(_REQUEST, "_already_revoked _worker_lost_info", "the outcomes of killed tasks"),
    Internal("billiard.pool:ApplyResult", "_scheduled_for", "tasks that a shutdown discards"),
    Internal("celery.concurrency.base:BasePool", "_pool", "time limits and flow control"),
    Internal("celery.concurrency.asynpool:AsynPool", "sched_strategy", "cancellations"),
    Internal(_GEVENT, "_pool_map", "cancellations"),
    Internal("kombu:Connection", "_default_channel", "lease checks and flow control"),
    Internal("kombu:Message", "_state", "lease checks"),
    Internal("kombu.transport.virtual:Channel", "_inplace_augment_message", "dss move-tasks"),
    Internal("billiard.pool:Pool", "_process_by_pid _timeout_handler", "time limits and progress"),
    Internal("billiard.pool:ApplyResult", "_worker_pid _time_accepted", "time limits"),
    Internal("billiard.pool:ApplyResult", "_soft_timeout _timeout", "time limits"),
)


def check(*, is_gevent: bool) -> None:
    """Log an untested version of Celery, and each missing attribute. The worker still starts."""
    advice = "Install Celery {}.{}, or upgrade DSS".format(*TESTED)
    if celery.VERSION[:2] != TESTED:
        _log.warning("DSS is not tested with Celery %s. %s", celery.__version__, advice)
    for name, feature in _missing(is_gevent):
        _log.error("%s is missing, which DSS needs for %s. %s", name, feature, advice)


def _missing(is_gevent: bool) -> Iterator[tuple[str, str]]:
    for owner, names, feature in (*REPLACED, *USED):
        if owner != _GEVENT or is_gevent:  # Other pools must not import gevent.
            present = _attributes_of(owner)
            for name in names.split():
                if name not in present:
                    yield f"{owner}.{name}", feature


def _attributes_of(path: str) -> set[str]:
    """Return the attributes of a module or class, including the names in its constructors."""
    try:
        owner = resolve_name(path)
    except ImportError, AttributeError:
        return set()
    names = set(dir(owner))
    for base in getattr(owner, "__mro__", ()):
        if code := getattr(unwrap(base.__init__), "__code__", None):
            names.update(code.co_names)
    return names
