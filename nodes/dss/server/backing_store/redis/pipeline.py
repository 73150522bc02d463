"""Sends batches of commands over a connection that redis-py has opened and authenticated.

redis-py reads each reply through a task and several coroutines, which takes about a fifth of a
cache node's time for one write. This protocol feeds the socket's data straight to hiredis.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

from hiredis import Reader, pack_command
from redis.asyncio import Connection
from redis.connection import DefaultParser
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import InvalidResponse, RedisError, ResponseError

from dss.base.sockets import acknowledged_bytes

Command = tuple[Any, ...]
OnReplies = Callable[[list[Any], str], None]
"""`on_replies(replies, problem)` gets a batch's replies, with a ResponseError for each refused
command. If the connection has failed, `problem` says why, and some replies are missing.
"""
TIMED_OUT: Final = "timed out"
FAILURES: Final = (RedisError, OSError, TimeoutError)
PROGRESS_CHECK_S: Final = 0.25
PROGRESS_BYTES_MIN: Final = 4_096
"""The kernel of a paused server still takes commands, so a few bytes are not a transfer."""


class Pipeline(asyncio.Protocol):
    """Takes over the socket of `connection`, and carries one batch of commands at a time.

    Args:
        timeout_s: the connection fails if a batch makes no progress for this long.

    Attributes:
        problem: why the connection has failed, or "" while it works.
        is_transferring: True while a long batch keeps moving.
    """

    def __init__(self, connection: Connection, timeout_s: float) -> None:
        assert connection._writer is not None
        self.problem = ""
        self.peer = str(connection.host), int(connection.port)
        self._connection = connection
        self._transport = connection._writer.transport
        self._original_protocol = self._transport.get_protocol()
        self._transport.set_protocol(self)
        self._reader = Reader(InvalidResponse, cast(Any, DefaultParser).parse_error)
        self._loop = asyncio.get_running_loop()
        self._timeout_s = timeout_s
        self._deadline_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.is_transferring = False
        self._received_bytes = self._moved_bytes = self._checks = self._expected = 0
        self._replies: list[Any] = []
        self._on_replies: OnReplies | None = None

    @property
    def is_open(self) -> bool:
        return not (self.problem or self._transport.is_closing())

    def send(self, commands: Sequence[Command], on_replies: OnReplies) -> None:
        """Send a batch. The pipeline must be open, and must have no batch in flight."""
        self._expected, self._replies, self._on_replies = len(commands), [], on_replies
        self._transport.write(b"".join(map(pack_command, commands)))
        self._deadline_s = time.monotonic() + self._timeout_s
        self._checks = 0
        if self._timer is None:  # one timer serves many batches, because a new one is costly
            self._check_after(self._timeout_s)

    async def call(self, *command: Any) -> Any:
        """Send one command and return its reply, as `call_all` does."""
        return (await self.call_all(command))[0]

    async def call_all(self, *commands: Command) -> list[Any]:
        """Send commands and return their replies, or raise the first RedisError.

        If this call is cancelled, the replies are still outstanding, so close the pipeline.
        """
        if not self.is_open:
            raise RedisConnectionError(self.problem or "the connection is closed")
        done: asyncio.Future[list[Any]] = self._loop.create_future()

        def on_replies(replies: list[Any], problem: str) -> None:
            if not done.done():
                done.set_result([RedisConnectionError(problem)] if problem else replies)

        self.send(commands, on_replies)
        replies = await done
        for reply in replies:
            if isinstance(reply, RedisError):
                raise reply
        return replies

    async def close(self, reason: str, *, nowait: bool) -> None:
        """Fail the batch in flight with `reason`, and disconnect."""
        self.fail(reason)
        await self._connection.disconnect(nowait=nowait)

    def data_received(self, data: bytes) -> None:
        if self.problem:
            return
        reader, replies = self._reader, self._replies
        reader.feed(data)
        self._received_bytes += len(data)
        try:
            while (reply := reader.gets()) is not False:
                # Errors such as LOADING and NOAUTH affect every command, so fail the connection.
                if isinstance(reply, RedisError) and not isinstance(reply, ResponseError):
                    raise reply
                if len(replies) == self._expected:
                    raise InvalidResponse("Redis sent a reply without a command")
                replies.append(reply)
        except RedisError as error:
            self.fail(str(error))
        if len(replies) == self._expected:
            self._finish()

    def connection_lost(self, exc: Exception | None) -> None:
        self._original_protocol.connection_lost(exc)  # redis-py's `disconnect` waits for this
        self.fail(str(exc or "") or "Connection closed by server.")

    def _check_after(self, left_s: float) -> None:
        self._timer = self._loop.call_later(min(left_s, PROGRESS_CHECK_S), self._check_deadline)

    def _check_deadline(self) -> None:
        self._timer = None
        if self._on_replies is None:
            return
        moved = self._received_bytes + acknowledged_bytes(self._transport.get_extra_info("socket"))
        self.is_transferring = self._checks > 0 and moved >= self._moved_bytes + PROGRESS_BYTES_MIN
        self._moved_bytes, self._checks = moved, self._checks + 1
        if self.is_transferring:
            self._deadline_s = time.monotonic() + self._timeout_s
        left_s = self._deadline_s - time.monotonic()
        if left_s > 0:
            self._check_after(left_s)
        else:
            self.fail(TIMED_OUT)

    def fail(self, problem: str) -> None:
        """Fail the batch in flight, and accept no further batch."""
        self.problem = self.problem or problem
        if self._timer is not None:
            self._timer.cancel()
        self._finish()

    def _finish(self) -> None:
        on_replies, replies = self._on_replies, self._replies
        self._expected, self._replies, self._on_replies = 0, [], None
        self.is_transferring = False
        if on_replies is not None:
            on_replies(replies, self.problem)
