"""Warns about settings that other brokers or backends read, and that have no effect on DSS."""

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

_READ_BY_KOMBU: Final = (
    "callback", "connect_retries_timeout", "errback", "interval_max", "interval_start",
    "interval_step", "max_retries", "retry_errors", "timeout",
)  # fmt: skip
"""kombu reads these for every transport, or copies them there from a retry policy."""
_SUPPORTED: Final = {
    "broker_transport_options": {
        "confirm_publish", "global_keyprefix", "lease", "queue_settings", "revoke_expires",
        *_READ_BY_KOMBU,
    },
    "result_backend_transport_options": {
        "global_keyprefix", "result_chord_ordered", "retry_policy",
    },
    "a queue's arguments": {"x-expires", "x-max-priority", "x-message-ttl"},
}  # fmt: skip
_SET_ON_QUEUE: Final = "Change the queue's settings with `dss queue create` instead"
_ONLY_REDIS: Final = "Remove it. A move back to Redis needs it in `dss move-tasks --to-options`"
_ADVICE: Final = {
    "master_name": _ONLY_REDIS,
    "sep": _ONLY_REDIS,
    "visibility_timeout": "Remove it: a worker keeps its tasks for as long as it runs",
    "queue_order_strategy": "A worker serves its queues in turn. Use priorities within one queue, "
    "or give the urgent queue its own workers",
    "priority_steps": "Remove it: every queue has ten priorities, of which 9 goes first",
    "x-max-length": _SET_ON_QUEUE,
    "x-max-length-bytes": _SET_ON_QUEUE,
    "x-dead-letter-exchange": _SET_ON_QUEUE,
    "cert_reqs": "DSS always verifies the node's certificate: name its CA in ca_certs",
}

_log = logging.getLogger("dss.client")


def check(setting: str, options: Mapping[str, Any] | None) -> None:
    """Warn about each of a setting's options that DSS does not read."""
    for name in options or ():
        if name not in _SUPPORTED[setting]:
            warn(setting, name)


@lru_cache(256)
def warn(setting: str, name: str) -> None:
    """Log that an option is ignored, once per process. Its value may be a secret."""
    advice = _ADVICE.get(name, "Remove it, or check its spelling")
    _log.warning("DSS ignores %r in %s. %s", name, setting, advice)
