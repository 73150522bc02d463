"""Cleanup after clients that disconnect before they receive the result of an acquire.

RECONNECT_GRACE_MS after the disconnect, the client's waits are cancelled, and any lock whose grant
never reached the client is released. A client that reconnects to any node within that time keeps
its position in the wait queue. A lock is not released if the request has an Idempotency-Key or a
sequence number (`seq`), because the client's retry will receive the grant.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Final

from dss.base.errors import DssError
from dss.base.ids import LOCK_GROUP
from dss.base.tasks import TaskSet
from dss.server.core.locks.commands import Acquire, AcquireMany, Cancel, Release, Upgrade
from dss.server.core.machine import Result
from dss.server.engine.ports import Consensus

RECONNECT_GRACE_MS: Final = 2_000
"""A client that disconnects while waiting for a lock keeps its queue position for this long."""

Waiting = Acquire | AcquireMany | Upgrade
"""The commands that may wait for a lock."""

RELEASE_BACKOFF_S: Final = (0.0, 0.5, 1.0, 2.0, 4.0, 8.0)
"""The delay before each attempt to release a lock whose client disconnected before learning of the
grant. The delays add up to more than a leader election takes.
"""


class DisconnectCleanup:
    """Cleans up after disconnected clients: cancels their waits, and releases undelivered grants.

    A grant is undelivered if the client got the lock but disconnected before the response arrived.

    Args:
        write: proposes a lock command (`LockService.write`).
        tasks: holds the background tasks, and cancels them when the service stops.
    """

    def __init__(
        self,
        consensus: Consensus,
        write: Callable[[Any, str], Awaitable[Result]],
        tasks: TaskSet,
    ) -> None:
        self._consensus = consensus
        self._write = write
        self._tasks = tasks
        self.stopped = False

    def on_http_disconnect(
        self, command: Waiting, result: asyncio.Future[Result], has_key: bool
    ) -> None:
        """Schedule cleanup for an HTTP request whose client has disconnected.

        Args:
            result: the request's result, which is either pending or was never delivered.
            has_key: True if the request has an Idempotency-Key.
        """
        self._after_grace_period(
            lambda before_ms: self._clean_up_request(command, result, has_key, before_ms)
        )

    def on_stream_disconnect(self, waits: Mapping[int, Waiting]) -> None:
        """Schedule the cancellation of the lock waits of a WebSocket connection that has closed.

        Args:
            waits: a live view of the connection's waiting requests. Completed ones disappear.
        """
        self._after_grace_period(lambda before_ms: self._cancel_all(waits, before_ms))

    def on_undelivered_grant(self, command: Waiting, body: Any) -> None:
        """Schedule the release of a lock that was granted after its client's connection closed.

        If the acquire request has a sequence number (`seq`), do nothing. The client can retry with
        the same number, and then receives the original grant.
        """
        if not command.seq:
            self._after_grace_period(lambda before_ms: self._release_grant(command, body))

    def _after_grace_period(self, work: Callable[[int], Coroutine[Any, Any, None]]) -> None:
        before_ms = max(1, self._consensus.log_ms(LOCK_GROUP))

        def begin() -> None:
            if not self.stopped:
                self._tasks.spawn(work(before_ms))

        asyncio.get_running_loop().call_later(RECONNECT_GRACE_MS / 1_000, begin)

    async def _clean_up_request(
        self, command: Waiting, result: asyncio.Future[Result], has_key: bool, before_ms: int
    ) -> None:
        if not result.done():
            await self._cancel(command, before_ms)
        await asyncio.wait((result,))
        if result.cancelled() or result.exception() is not None:
            return  # no result, so there is no known grant to release
        status, body = result.result()
        if status == 200 and not has_key and not command.seq:
            await self._release_grant(command, body)

    async def _cancel_all(self, waits: Mapping[int, Waiting], before_ms: int) -> None:
        for wait in list(waits.values()):
            await self._cancel(wait, before_ms)

    async def _cancel(self, wait: Waiting, before_ms: int) -> None:
        """Try to cancel a wait. Errors are ignored, because the wait times out eventually."""
        name = wait.locks[0] if isinstance(wait, AcquireMany) else wait.name
        cancel = Cancel(wait.session, name, wait.owner, before_ms)
        try:
            await self._write(cancel, "")
        except DssError:
            return

    async def _release_grant(self, command: Waiting, body: Any) -> None:
        for release in releases_for(command, body):
            key = secrets.token_hex(16)
            for delay_s in RELEASE_BACKOFF_S:
                await asyncio.sleep(delay_s)
                try:
                    status, _ = await self._write(release, key)
                except DssError as error:
                    status = error.status
                if status not in (429, 503, 504):
                    break


def releases_for(command: Waiting, body: Any) -> list[Release]:
    """Return the commands that release locks whose grant never reached the client.

    `body` is the result of the acquire request. Each command undoes only that one acquire. If the
    client has acquired the lock again since, it therefore keeps the lock.

    Two kinds of grant are never undone:

    * A grant with `confirm_ms` is revoked automatically unless the client confirms it in time. The
      client may have done so over another connection.
    * An upgrade to exclusive mode is kept, because the client may have reconnected and retried it.
      A retried upgrade does not raise the re-entrancy count, so one release would free a lock that
      the client is using.
    """
    session, owner = command.session, command.owner
    if isinstance(command, AcquireMany):
        return [Release(session, one["name"], one["token"], owner) for one in body["locks"]]
    if isinstance(command, Upgrade) or command.confirm_ms:
        return []
    return [Release(session, command.name, body["token"], owner)]
