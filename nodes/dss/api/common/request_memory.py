"""Limits the memory of the large requests that a node executes at once, over all connections."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final

from aiohttp import hdrs, web

from dss.api.common.routes import Handler
from dss.base.errors import Overloaded
from dss.base.limits import BODY_BYTES_MAX, SMALL_REQUEST_BYTES


class RequestMemory:
    """Counts the bytes of the requests in flight."""

    def __init__(self, bytes_max: int) -> None:
        self.used = 0
        self._bytes_max = bytes_max

    def check(self, size: int) -> None:
        """Raise Overloaded if a request of `size` bytes does not fit. A small one always fits."""
        if size > SMALL_REQUEST_BYTES and self.used and self.used + size > self._bytes_max:
            raise Overloaded(
                "clients send large values faster than this node can store them; nothing was done. "
                "Retry with backoff, or keep fewer requests in flight",
                retry_after_ms=100,
            )

    def limit(self, handler: Handler) -> Handler:
        """Wrap an HTTP handler, so that the body of each of its requests counts."""

        async def counted(request: web.Request) -> web.StreamResponse:
            reservation = request[_RESERVATION] = _Reservation(self)
            try:
                reservation.grow(min(request.content_length or 0, BODY_BYTES_MAX))
                return await handler(request)
            finally:
                reservation.release()

        def handle(request: web.Request) -> Awaitable[web.StreamResponse]:
            size = None if hdrs.CONTENT_ENCODING in request.headers else request.content_length
            is_small = size is not None and size <= SMALL_REQUEST_BYTES
            return handler(request) if is_small else counted(request)

        return handle


class _Reservation:
    """The bytes that are counted for one HTTP request."""

    def __init__(self, memory: RequestMemory) -> None:
        self._memory = memory
        self._size = 0

    def grow(self, size: int) -> None:
        if size > self._size:
            self.release()
            self._memory.check(size)
            self._memory.used += size
            self._size = size

    def release(self) -> None:
        self._memory.used -= self._size
        self._size = 0


def count_body(request: web.Request, size: int) -> None:
    """Count the `size` bytes of a body that have been read. Raise Overloaded if they do not fit.

    The headers do not give the size of a chunked or compressed body.
    """
    if size > SMALL_REQUEST_BYTES and _RESERVATION in request:
        request[_RESERVATION].grow(size)


_RESERVATION: Final[Any] = getattr(web, "RequestKey", str)("reservation")  # new in aiohttp 3.14
REQUEST_MEMORY: Final = web.AppKey("request_memory", RequestMemory)
"""The aiohttp application key for the limit. Only cache nodes have one."""
