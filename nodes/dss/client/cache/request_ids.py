"""Gives `incr` and `add` a request id, by which the nodes deduplicate their retries."""

import os
import time
from collections.abc import Container
from typing import Any, Final

from dss.base.errors import Conflict
from dss.client.cache.requests import CacheRequests
from dss.client.clock import clock_s
from dss.client.transport.base import Response

PAUSE_S: Final = 2.0
"""After a node has refused an id, requests go without one for this long, to save a round trip."""
_REFUSALS: Final = ("request_id_expired", "feature_level")


def new_request_id() -> str:
    """Return a UUID of version 7 (RFC 9562), without hyphens."""
    random = os.urandom(9).hex()
    return f"{time.time_ns() // 1_000_000:012x}7{random[:3]}8{random[3:]}"


class IdempotentWrites:
    """Sends the writes that must not be executed twice. Any thread may use it."""

    def __init__(self, requests: CacheRequests) -> None:
        self._requests = requests
        self._paused_until_s: dict[str, float] = {}

    async def call(self, op: str, args: dict[str, Any], accept: Container[int] = ()) -> Response:
        """Send a request with an id, so that it is retried after an unknown outcome.

        If the nodes refuse the id, send the request without one. That is safe, because a refusal
        that follows an unknown outcome raises Indeterminate instead (`Retries.check_refusal`).
        """
        if clock_s() >= self._paused_until_s.get(op, 0.0):
            try:
                return await self._requests.call_with_id(op, args, new_request_id(), accept)
            except Conflict as error:
                if error.code not in _REFUSALS:
                    raise
            self._paused_until_s[op] = clock_s() + PAUSE_S
        return await self._requests.call(op, args, accept)
