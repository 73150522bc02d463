"""Makes a send that must not be retried fail at once if its queue is full.

The SDK retries a full queue for a few seconds, within each of kombu's attempts. kombu does not pass
the sender's `retry` option to the transport, so this module reads it in `Producer.publish`.
"""

from functools import cache, wraps
from typing import Any

import kombu
from celery import current_app

from dss.celery.outages import bound, waiter
from dss.client.transport.retries import retries_full_queue


@cache
def install() -> None:
    """Wrap `Producer.publish`, once per process. Other transports are not affected."""
    original = kombu.Producer.publish

    @wraps(original)
    def publish(producer: Any, *args: Any, **options: Any) -> Any:
        with bound(retries_full_queue, _may_retry(options)):
            return original(producer, *args, **options)

    kombu.Producer.publish = publish


def _may_retry(options: dict[str, Any]) -> bool:
    """Return False if the sender has turned off retries. Celery always passes `retry`."""
    if options.get("retry", True) and (options.get("retry_policy") or {}).get("max_retries") != 0:
        return True
    if waiter.get() is None:
        return False
    # Celery also applies its settings to the successors and retries that a worker sends, which are
    # lost if the send fails. In a worker, only the options of a single call therefore count.
    conf = current_app.conf
    policy = conf.task_publish_retry_policy or {}
    return not conf.task_publish_retry or policy.get("max_retries") == 0
