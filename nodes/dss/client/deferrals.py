"""Retries messages that this worker cannot run but another may, as during a rolling deploy.

A nack would use up the task's attempts before a worker that knows the task has seen it. Instead,
the message stays leased for the backoff and is then released, which does not count as an attempt.
"""

from __future__ import annotations

import logging
import random
from typing import Final

from dss.base.errors import Invalid
from dss.base.limits import QUEUE_DELIVERIES_MAX
from dss.client.leases import Leases
from dss.client.messages import Message

UNKNOWN_RETRIES: Final = 100
"""About half an hour with the backoff below: longer than most rolling deploys."""
BACKOFF_S: Final = 0.25
BACKOFF_FACTOR: Final = 1.2
"""Small, because old workers may receive a message many times before a new worker does."""
BACKOFF_S_MAX: Final = 30.0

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
    backoff_s = min(BACKOFF_S * BACKOFF_FACTOR**offers, BACKOFF_S_MAX)
    if not leases.release_later(message, backoff_s * random.uniform(0.5, 1.0)):  # noqa: S311
        await leases.settle(leases.queue.nack, message, delay=BACKOFF_S_MAX, reason=reason)
    return True
