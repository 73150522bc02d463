"""Limits the memory of the large requests that a node executes at once, over all connections."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final

from aiohttp import web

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

        async def counted(request: web.Request, size: int) -> web.StreamResponse:
            self.check(size)
            self.used += size
            try:
                return await handler(request)
            finally:
                self.used -= size

        def handle(request: web.Request) -> Awaitable[web.StreamResponse]:
            size = min(request.content_length or 0, BODY_BYTES_MAX)
            return counted(request, size) if size > SMALL_REQUEST_BYTES else handler(request)

        return handle


REQUEST_MEMORY: Final = web.AppKey("request_memory", RequestMemory)
"""The aiohttp application key for the limit. Only cache nodes have one."""
