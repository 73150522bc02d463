"""Gives a challenge (challenge.py) access to a Redis server's mark, without checking its owner."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from redis.exceptions import ResponseError

from dss.server.backing_store.ports import StoreUnavailable
from dss.server.backing_store.redis.marks import Marks
from dss.server.backing_store.redis.pipeline import FAILURES, TIMED_OUT, Pipeline
from dss.server.backing_store.redis.server import RedisServer
from dss.server.backing_store.tenancy import Marking


class RedisMarkHolder:
    """Implements `ports.MarkHolder`. It keeps no connection, so that it needs no closing.

    Args:
        follow: directs the server's next connection and returns True, if an error is a MOVED.
    """

    def __init__(
        self,
        server: RedisServer,
        marks: Marks,
        timeout_s: float,
        follow: Callable[[ResponseError], bool] = lambda error: False,
    ) -> None:
        self._server = server
        self._marks = marks
        self._timeout_s = timeout_s
        self._follow = follow

    async def read(self) -> Marking:
        async with self._connected() as (_, marking):
            return marking

    async def swap(self, old: Marking, new: Marking) -> bool:
        async with self._connected() as (pipeline, _):
            return await self._marks.swap(pipeline, old, new)

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[tuple[Pipeline, Marking]]:
        try:
            async with asyncio.timeout(self._timeout_s), AsyncExitStack() as stack:
                while True:
                    pipeline = Pipeline(await self._server.connect(), self._timeout_s)
                    stack.push_async_callback(pipeline.close, "the call has ended", nowait=True)
                    try:
                        marking = await self._marks.read_marking(pipeline)
                        break
                    except ResponseError as error:
                        if not self._follow(error):
                            raise
                yield pipeline, marking
        except FAILURES as error:
            reason = str(error) or TIMED_OUT
            raise StoreUnavailable(f"redis at {self._server.name}: {reason}") from error
