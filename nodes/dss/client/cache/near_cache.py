"""The network side of the near cache, the client's in-process cache of values that it has read.

This module sends reads and lease renewals, and receives invalidations. The locally cached values
may be read only while the client has a lease from the cache node; near_copies.py enforces that
rule. The client renews the lease while those values are being read, and lets it expire after a
period without reads.

The near cache is emptied when the WebSocket connection breaks. If the node does not support near
caches, the client sends ordinary reads and caches nothing.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from dss.base.backoff import Backoff
from dss.base.errors import DssError, Invalid
from dss.base.sizes import parse_size
from dss.client.cache.near_copies import NearCopies, Renewal
from dss.client.clock import clock_s
from dss.client.forks import in_child
from dss.client.transport.base import LateResponseHandler, Response
from dss.client.transport.stream import Stream

IDLE_S: Final = 5.0
"""How long the near cache keeps renewing its lease after the last read of a locally cached
value.
"""
RENEWAL_BACKOFF: Final = Backoff(0.02, 5.0)
"""The delay before the near cache requests its lease again after the node has refused it."""
CLOSE_S: Final = 0.2
SIZE_MIN: Final = 10_000


def size_of(near_cache: str | int | None) -> int:
    """Return the `near_cache` option in bytes, or raise Invalid. 0 means no near cache."""
    if near_cache is None:
        return 0
    size = -1
    if isinstance(near_cache, int) and not isinstance(near_cache, bool):
        size = near_cache
    elif isinstance(near_cache, str) and (parsed := parse_size(near_cache)) is not None:
        size = parsed
    if size != 0 and size < SIZE_MIN:
        raise Invalid(
            f'near_cache is at least {SIZE_MIN:,} bytes, such as "16 MB", or None; '
            f"not {near_cache!r:.60}"
        )
    return size


class NearCache:
    """A client's near cache: an in-process cache of values, which the cache node invalidates.

    It is the interceptor of the cache's routing policy, so it sees each cache request first.

    Args:
        stream: the stream to the cache node, which pushes the invalidations.
        submit: the channel's `submit_to_stream`, which sends nothing during the HTTP fallback.
        capacity_bytes: the limit on the total size of the locally cached values.
    """

    def __init__(
        self,
        stream: Stream,
        submit: Callable[[str, dict[str, Any]], asyncio.Future[Response] | None],
        capacity_bytes: int,
    ) -> None:
        self.copies = NearCopies(capacity_bytes)
        self.find = self.copies.find
        """`NearCopies.find`, bound here to save an attribute lookup."""
        self._stream = stream
        self._submit = submit
        self._is_supported = False
        """True if the connected node supports near caches."""
        self._renewing = False
        """True while a renewal request is in flight."""
        self._not_before_s = 0.0
        self._refusals = 0
        self._unread_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        in_child(self.copies.clear)
        stream.on_push = lambda _, body: self.pushed(body)
        stream.on_broken = self.broken

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """Send a cache request. If possible, send a `get` as a `near_get`.

        A `near_get` also asks the node for permission to keep the value in the near cache.
        """
        future = self._near_get(args["key"]) if op == "get" else None
        return future or self._stream.request(op, args, on_late_response)

    def stream_for(self, op: str, args: dict[str, Any]) -> Stream | None:
        """Keep reads on the stream that receives the invalidations. See `Interceptor.stream_for`.

        A write may use any connection, because the node completes it only after this client has
        dropped its copy.
        """
        return None if op == "get" else self._stream

    def _near_get(self, key: str) -> asyncio.Future[Response] | None:
        """Send a read whose value may be cached locally, or return None to use a plain `get`."""
        copies = self.copies
        if not copies.lease_is_valid:
            self._renew()
        if not self._is_supported or copies.is_reading(key):
            return None
        sent_s = clock_s()
        future = self._stream.submit("near_get", {"key": key})
        future.add_done_callback(partial(self._on_read, key, copies.start_read(key), sent_s))
        return future

    def _on_read(
        self, key: str, number: int, sent_s: float, future: asyncio.Future[Response]
    ) -> None:
        body = None
        if not future.cancelled() and future.exception() is None:
            status, body = future.result()
            body = body if status == 200 else {}
        self.copies.finish_read(key, number, sent_s, body)

    # --- the lease ------------------------------------------------------------------------

    def _renew(self) -> None:
        if self._renewing or clock_s() < self._not_before_s:
            return
        renewal = self.copies.renewal()
        future = self._submit("near_renew", renewal.args)
        if future is not None:
            self._renewing = True
            future.add_done_callback(partial(self._renewed, renewal))

    def _renewed(self, renewal: Renewal, future: asyncio.Future[Response]) -> None:
        self._renewing = False
        if future.cancelled() or future.exception() is not None:
            return
        status, body = future.result()
        self._is_supported = status == 200
        lease_ms = body["lease_ms"] if self._is_supported else 0
        if self.copies.renewed(renewal, lease_ms) and lease_ms:
            self._refusals = 0
            self._schedule_renewal(lease_ms / 3_000)
            return
        delay_s = RENEWAL_BACKOFF.delay_s(self._refusals)
        self._refusals += 1
        self._not_before_s = clock_s() + delay_s
        if self.copies.lease_is_valid:
            self._schedule_renewal(delay_s)

    def _schedule_renewal(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._renew_if_used, delay_s)

    def _renew_if_used(self, delay_s: float) -> None:
        """Renew the lease that lets this client read its locally cached values.

        Do nothing if there are no such values, or if none was read recently.
        """
        self._timer = None
        copies = self.copies
        self._unread_s = 0.0 if copies.used else self._unread_s + delay_s
        copies.used = False
        if len(copies) and self._unread_s < IDLE_S:
            with suppress(DssError):  # the client is closed
                self._renew()

    # --- stream events --------------------------------------------------------------------

    def pushed(self, body: Any) -> None:
        """Drop the local copy that the node has invalidated, and send the node a confirmation.

        The write that caused the invalidation waits at the node for this confirmation.
        """
        if isinstance(body, dict) and body.get("event") == "near_drop":
            self.copies.drop(body["key"])
            self._stream.notify("near_gone", {"number": body["number"]})

    def broken(self) -> None:
        """Empty the near cache when the WebSocket breaks, because invalidations cannot arrive."""
        self.copies.clear()
        self._is_supported = False
        self._not_before_s = 0.0
        self._refusals = 0

    async def close(self) -> None:
        """Empty the near cache and notify the node.

        Otherwise the node would delay writes to the cached keys, waiting for this client to confirm
        their invalidation, until the near cache's lease expires.
        """
        if self._timer is not None:
            self._timer.cancel()
        kept = len(self.copies)
        self.copies.clear()
        if kept:
            with suppress(DssError, TimeoutError):
                future = self._submit("near_renew", {"fresh": True})
                if future is not None:
                    async with asyncio.timeout(CLOSE_S):
                        await future
