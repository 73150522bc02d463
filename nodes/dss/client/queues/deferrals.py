"""Retries messages that this worker cannot run but another may, as during a rolling deploy.

Nacking such a message could use up its delivery attempts before it reaches a worker that knows its
task. Instead, this worker releases the message with a backoff delay, which does not count as an
attempt. The nodes end the delay for a worker whose heartbeat names the task.

Django and Dramatiq both call their default queue `default`, so a worker can also receive the task
of another framework. It requeues that in the same way, but without a limit.
"""

import asyncio
import logging
import re
from contextlib import suppress
from functools import lru_cache
from typing import Final, Literal

from dss.base.backoff import Backoff
from dss.base.errors import DssError, Invalid
from dss.base.heartbeats import SNOOZED_REASON, unknown_task_reason
from dss.base.limits import QUEUE_DELIVERIES_MAX
from dss.base.task_formats import LARGE_VALUE_START, NOTICE_HEADER
from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message
from dss.client.queues.task_logs import label_of, log_task

UNKNOWN_RETRIES: Final = 100
"""How many times by default a message for an unknown task is requeued for other workers. With the
backoff this takes about half an hour, which is longer than most rolling deploys.
"""
BACKOFF: Final = Backoff(0.25, 30.0, factor=1.2, jitter=True)
"""The delay before a message for an unknown task is requeued. It grows slowly, because in a rolling
deploy old workers may receive the message many times before a new worker does.
"""
PEEK_S: Final = 2.0
SHARED_QUEUES_MAX: Final = 256
"""How many queues with another framework's tasks a process remembers, to log each only once."""
_ENVELOPE_START: Final = re.compile(rb'\[(?:null|"[^"]*"), ?(?:null|"[^"]*"), ?\{')
"""Matches the content type and the encoding with which `dss.celery` begins a message."""

Framework = Literal["Celery", "Dramatiq", "Worker or Django"]

_log = logging.getLogger("dss.worker")


def check_unknown_retries(retries: int) -> int:
    """Validate the `unknown_retries` option and return it, or raise Invalid."""
    if type(retries) is not int or not 0 <= retries <= QUEUE_DELIVERIES_MAX:
        raise Invalid(f"unknown_retries is 0 to {QUEUE_DELIVERIES_MAX}, not {retries!r:.60}")
    return retries


async def defer(leases: Leases, message: Message, reason: str, retries: int) -> bool:
    """Schedule a message that this worker cannot run to be requeued, so that others can try it.

    Returns False and does nothing if the message has been requeued `retries` times already.
    """
    # A redrive resets `tries` but not `deliveries`. The modulo restarts the count in that case.
    offers = (message.deliveries - message.tries - (message.lost_leases or 0)) % (retries + 1)
    if offers == retries and not (retries and await _is_premature(leases, message, retries)):
        return False
    queue, level = leases.queue.name, logging.DEBUG if offers else logging.WARNING
    text = "%s of queue %r is left for another worker: %s"
    log_task(_log, level, label_of(queue, message), text, queue, reason)
    await postpone(leases, message, BACKOFF.delay_s(offers), reason)
    return True


async def defer_foreign(leases: Leases, message: Message, own: Framework) -> bool:
    """Requeue another framework's task for its own workers. Return False for any other message."""
    sender = _framework_of(message)
    if sender is None or sender == own:
        return False
    _log_shared_queue(leases.queue.name, own, sender)
    name = label_of(leases.queue.name, message).task
    reason = f"a {sender} message" if name is None else unknown_task_reason(name)
    await postpone(leases, message, BACKOFF.delay_s(message.deliveries - 1), reason)
    return True


def _framework_of(message: Message) -> Framework | None:
    """Return the framework in whose format a message is, without decoding its arguments."""
    if NOTICE_HEADER in message.headers:
        return "Celery"
    if (data := message.body_bytes) is None:
        is_task = isinstance(message.body, dict) and isinstance(message.body.get("task"), str)
        return "Worker or Django" if is_task else None
    if "actor" in message.headers:
        return "Dramatiq"
    return "Celery" if data.startswith(LARGE_VALUE_START) or _ENVELOPE_START.match(data) else None


@lru_cache(SHARED_QUEUES_MAX)
def _log_shared_queue(queue: str, own: Framework, sender: Framework) -> None:
    _log.warning(
        "this %s worker leaves the %s messages in queue %r for their own workers, which delays "
        "them. Drain the queue, and then give each framework its own queue or namespace",
        own, sender, queue,
    )  # fmt: skip


async def _is_premature(leases: Leases, message: Message, retries: int) -> bool:
    """Return True if snoozes or other releases, and not deferrals, have completed the count.

    The evidence comes from the queue, because a worker may live for less than the deferrals take.
    """
    shortest_s = sum(map(BACKOFF._replace(jitter=False).delay_s, range(retries))) / 2
    with suppress(DssError, TimeoutError):
        async with asyncio.timeout(PEEK_S):
            page = await leases.queue.call("peek", {"id": message.id, "body_bytes_max": 0})
        return any(
            one.get("release_reason") == SNOOZED_REASON or one["age_ms"] < 1_000 * shortest_s
            for one in page["items"]
        )
    return False


async def postpone(leases: Leases, message: Message, delay_s: float, reason: str) -> None:
    """Requeue a message after a delay, without using up an attempt."""
    delay_ms = round(1_000 * delay_s)
    await leases.settle(leases.queue.release, message, delay_ms=delay_ms, reason=reason)
