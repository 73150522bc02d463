"""Retries messages that this worker cannot run but another may, as during a rolling deploy.

Nacking such a message could use up its delivery attempts before it reaches a worker that knows its
task. Instead, this worker releases the message with a backoff delay, which does not count as an
attempt. Below feature level 5, a release has no delay, so the worker first holds the message.
From level 6 on, the nodes end the delay for a worker whose heartbeat names the task.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from typing import Final
from weakref import WeakKeyDictionary

from dss.base.backoff import Backoff
from dss.base.errors import Invalid
from dss.base.limits import QUEUE_DELIVERIES_MAX
from dss.client.clock import clock_s
from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message
from dss.client.queues.queue import _sendable

UNKNOWN_RETRIES: Final = 100
"""How many times by default a message for an unknown task is requeued for other workers. With the
backoff this takes about half an hour, which is longer than most rolling deploys.
"""
BACKOFF: Final = Backoff(0.25, 30.0, factor=1.2, jitter=True)
"""The delay before a message for an unknown task is requeued. It grows slowly, because in a rolling
deploy old workers may receive the message many times before a new worker does.
"""
TRACKED_MAX: Final = 50_000
"""For how many messages of a queue a worker remembers when it first deferred them."""

_first_deferred_s = WeakKeyDictionary[Leases, OrderedDict[str, float]]()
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
    first_s, now_s = _first_deferred_s.setdefault(leases, OrderedDict()), clock_s()
    stale_s = now_s - 4 * retries * BACKOFF.max_s
    if len(first_s) == TRACKED_MAX and next(iter(first_s.values())) < stale_s:
        first_s.popitem(last=False)
    if len(first_s) < TRACKED_MAX:
        first_s.setdefault(message.id, now_s)
    # The count includes snoozes and other releases, so the retries' time must have passed too.
    if offers == retries and now_s - first_s.get(message.id, now_s) >= _shortest_s(retries):
        first_s.pop(message.id, None)
        return False
    _log.log(
        logging.DEBUG if offers else logging.WARNING,
        "message %s of queue %r is left for another worker: %s",
        message.id, leases.queue.name, reason,
    )  # fmt: skip
    await postpone(leases, message, BACKOFF.delay_s(offers), reason)
    return True


def _shortest_s(retries: int) -> float:
    """Return the least time that the delays of `retries` requeues take, given their jitter."""
    return sum(map(BACKOFF._replace(jitter=False).delay_s, range(retries))) / 2


async def postpone(leases: Leases, message: Message, delay_s: float, reason: str) -> None:
    """Requeue a message after a delay, if possible without using up an attempt."""
    reason = _sendable(reason)
    if message.lost_leases is not None:
        await leases.settle(
            leases.queue._release, message, delay_ms=round(1_000 * delay_s), reason=reason
        )
    elif not leases.release_later(message, delay_s):
        await leases.settle(leases.queue.nack, message, delay=BACKOFF.max_s, reason=reason)
