"""Moves a client's lock stream to the node that leads the locks' Raft group.

Any node serves any request, but a follower must forward it, which costs a round trip. A client
connects to the leader if there is one, so it ends up on a follower only around an election. That
follower then pushes a hint (api/locks/stream.py). The client moves only if the leader responds to
discovery, because a client behind an ingress may be unable to reach it.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from dss.client.clock import clock_s
from dss.client.transport.discovery import Nodes
from dss.client.transport.stream import Stream

MOVE_INTERVAL_S: Final = 10.0
"""The minimum time between two moves. It limits the reconnects if the leader refuses the stream."""


class LockRouter:
    """Handles the push messages of a lock stream, and follows those that are leader hints.

    Args:
        on_push: handles the body of every other push message.
    """

    def __init__(
        self,
        stream: Stream,
        nodes: Nodes,
        on_push: Callable[[Any], None],
    ) -> None:
        self._stream = stream
        self._nodes = nodes
        self._on_push = on_push
        self._following: asyncio.Task[None] | None = None
        self._next_move_s = 0.0
        stream.on_push = self._handle_push

    async def close(self) -> None:
        """Stop following a hint. The caller must have closed the stream."""
        if self._following is not None:
            self._following.cancel()
            await asyncio.gather(self._following, return_exceptions=True)

    def _handle_push(self, status: int, body: Any) -> None:
        if not isinstance(body, dict) or body.get("event") != "leader_hint":
            self._on_push(body)
        elif not self._stream.closed and (self._following is None or self._following.done()):
            self._following = asyncio.create_task(self._follow(), name="dss-lock-leader")

    async def _follow(self) -> None:
        await asyncio.sleep(max(0.0, self._next_move_s - clock_s()))
        urls = await self._nodes.locks()
        # A node sends each hint only once, so a hint to an avoided leader is postponed.
        while avoided_s := self._nodes.health["lock"].avoided_s(urls[0]):
            await asyncio.sleep(avoided_s)
            urls = await self._nodes.locks()
        if self._stream.endpoint not in (None, urls[0]):
            self._next_move_s = clock_s() + MOVE_INTERVAL_S
            self._stream.move_when_idle(urls)
