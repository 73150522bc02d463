"""Remembers the responses to the console's writes, so that confirming again repeats no action.

All requests of one dialog have the same `Idempotency-Key`. A request that equals an earlier
successful one gets that response again, and one that is still in progress is awaited. The responses
are only in this node's memory. Where a repetition after its loss would do harm, the console also
sends a `dedup_id`, a `cutoff` or a fencing token.
"""

import asyncio
import hashlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import msgspec
from aiohttp import hdrs, web

from dss.base.limits import KIB, MIB

KEY_HEADER: Final = "Idempotency-Key"
REPLAYS_BYTES_MAX: Final = 4 * MIB
"""The memory for responses. That is about 4,000 of them, after which the oldest are forgotten."""
_OVERHEAD_BYTES: Final = 1 * KIB


class Reply(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def size(self) -> int:
        return len(self.body) + _OVERHEAD_BYTES


def digest_of(request: web.Request, body: bytes) -> bytes:
    """Identify a request. The token is part of that, so nobody gets another caller's response."""
    texts = (
        request.headers.get(hdrs.AUTHORIZATION, ""),
        request.headers[KEY_HEADER],
        request.method,
        request.raw_path,
    )
    parts = [*(text.encode(errors="surrogateescape") for text in texts), body]
    return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()


class Replays:
    def __init__(self) -> None:
        self._replies: OrderedDict[bytes, Reply] = OrderedDict()
        self._bytes = 0
        self._in_progress: dict[bytes, asyncio.Event] = {}

    async def once(self, digest: bytes, send: Callable[[], Awaitable[Reply]]) -> Reply:
        """Return the stored reply for `digest`, or else that of `send`. A failure is not stored.

        aiohttp does not cancel the handler of a client that disconnects, so `send` completes even
        if its response is lost.
        """
        while (ended := self._in_progress.get(digest)) is not None:
            await ended.wait()
        if (reply := self._replies.get(digest)) is not None:
            return reply
        self._in_progress[digest] = asyncio.Event()
        try:
            reply = await send()
        finally:
            self._in_progress.pop(digest).set()
        if reply.status < 300:
            self._replies[digest] = reply
            self._bytes += reply.size
            while self._bytes > REPLAYS_BYTES_MAX:
                self._bytes -= self._replies.popitem(last=False)[1].size
        return reply
