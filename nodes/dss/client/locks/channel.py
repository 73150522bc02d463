"""Sends requests to the lock nodes, with retry deadlines that the callers choose."""

import asyncio
from functools import cached_property
from typing import Any, Final

from dss.base.backoff import Backoff
from dss.client.transport.channel import Channel

BACKOFF: Final = Backoff(0.1, 0.1)
"""The delay between retries of a whole lock operation, such as an acquire or a release. The delay
is constant, so that the operation succeeds soon after a new Raft leader is elected.
"""


def _never(*_: object) -> bool:
    return False


class LockChannel(Channel):
    """Sends requests to lock nodes. Its methods return the response's body, or raise its error."""

    @property
    def connection(self) -> object | None:
        """An object that identifies the current WebSocket connection, or None if there is none."""
        return self.stream.link

    async def call_once(self, op: str, args: dict[str, Any]) -> Any:
        """Send a request without retrying it."""
        return (await self.call(op, args, should_retry=_never))[1]

    async def call_until(self, op: str, args: dict[str, Any], deadline_s: float) -> Any:
        """Send a request, and retry it until `deadline_s` on `clock_s()`."""
        return (await self.call(op, args, should_retry=lambda _, __, at_s: at_s <= deadline_s))[1]

    @cached_property
    def cancellations(self) -> asyncio.Semaphore:
        """Limits the cancellations in flight, so that they cannot swamp a node that is behind."""
        return asyncio.Semaphore(16)

    async def keep_alive(self, session: str, silent_s: float) -> None:
        """Send a keepalive. Try other nodes if nothing arrives within `silent_s`."""
        if self.stream.link is not None:
            self.stream.link.expect_response(silent_s)
        await self.call_once("session.keepalive", {"session": session})
