"""Retries messages that this worker cannot run but another may, as during a rolling deploy.

A nack would use up the task's attempts before a worker that knows the task has seen it. Instead,
the message stays leased for the backoff and is then released, which does not count as an attempt.
"""

from __future__ import annotations

import logging
from typing import Final

from dss.base.errors import Invalid
from dss.base.limits import QUEUE_DELIVERIES_MAX
from dss.client.backoff import Backoff
from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message

UNKNOWN_RETRIES: Final = 100
"""About half an hour with the backoff below: longer than most rolling deploys."""
BACKOFF: Final = Backoff(0.25, 30.0, factor=1.2, jitter=True)
"""The factor is small, because old workers may receive a message many times before a new worker."""

_log = logging.getLogger("dss.worker")


def check_unknown_retries(retries: int) -> int:
    """Return `retries`, or raise Invalid."""
    if type(retries) is not int or not 0 <= retries <= QUEUE_DELIVERIES_MAX:
        raise Invalid(f"unknown_retries is 0 to {QUEUE_DELIVERIES_MAX}, not {retries!r:.60}")
    return retries


async def defer(leases: Leases, message: Message, reason: str, retries: int) -> bool:
    """Offer the message to other workers after a backoff. Return False after `retries` offers."""
    # A redrive resets `tries` but not `deliveries`. The modulo restarts the count in that case.
    offers = (message.deliveries - message.tries) % (retries + 1)
    if offers == retries:
        return False
    _log.log(
        logging.DEBUG if offers else logging.WARNING,
        "message %s of queue %r is left for another worker: %s",
        message.id, leases.queue.name, reason,
    )  # fmt: skip
    if not leases.release_later(message, BACKOFF.delay_s(offers)):
        await leases.settle(leases.queue.nack, message, delay=BACKOFF.max_s, reason=reason)
    return True
