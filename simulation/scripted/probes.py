"""The clients that show whether a Raft group accepts writes through a node."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from simulation.scripted.node import LinkedNode

RETRY_MS: Final = 50.0


class Probe:
    """Retries a write through one node until it succeeds. Implements `engine.ports.Sink`.

    A probe has no timeout of its own, so a node that never responds counts as unavailable.
    """

    def __init__(self, node: LinkedNode, gid: int, write: Callable[[], msgspec.Struct]) -> None:
        self._node = node
        self._gid = gid
        self._write = write
        self._due_ms: float | None = 0.0
        self.succeeded = False

    def poll(self) -> None:
        """Send the write, unless an attempt is in flight, has just failed or has succeeded."""
        node = self._node
        if self.succeeded or self._due_ms is None or node.sim.world.now < self._due_ms:
            return
        if node.raft(self._gid) is not None:
            self._due_ms = None
            self.submit([self._write()])

    def submit(self, commands: list[msgspec.Struct]) -> int:
        """Send one batch of commands, and return its size."""
        rids = range(1, len(commands) + 1)
        items = b"".join(
            map(self._node.machine(self._gid).codec.encode_item, rids, commands, strict=False)
        )
        self._node.host.forwarder.submit(self._gid, rids, items, commands, self)
        return len(items)

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self.succeeded = status in (200, 201)
        self._due_ms = self._node.sim.world.now + RETRY_MS

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""
