"""Stops the sends to a queue that must stay empty until a change of its definition is committed."""

import asyncio
from typing import Final, NamedTuple

from dss.base.errors import Unavailable
from dss.server.core.metadata.commands import QueueEntry

FENCE_S: Final = 15.0
"""How long a node refuses the sends, in case the change fails."""


class _Fence(NamedTuple):
    version: int
    until_s: float
    reason: str


class SendFences:
    """The fenced queues of this node. A fence ends once the node learns of a newer definition."""

    def __init__(self) -> None:
        self.active: dict[str, _Fence] = {}

    def set(self, name: str, version: int, reason: str) -> None:
        """Refuse the sends to a queue up to `version` of its definition."""
        now_s = asyncio.get_running_loop().time()
        self.active = {name: fence for name, fence in self.active.items() if now_s < fence.until_s}
        self.active[name] = _Fence(version, now_s + FENCE_S, reason)

    def check(self, entry: QueueEntry) -> None:
        """Raise Unavailable if the queue is fenced."""
        if (fence := self.active.get(entry.name)) is None:
            return
        if entry.version <= fence.version and asyncio.get_running_loop().time() < fence.until_s:
            raise Unavailable(f"queue {entry.name!r} {fence.reason}: retry", retry_after_ms=100)
        del self.active[entry.name]
