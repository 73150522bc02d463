"""A timeout-based failure detector for the home nodes that this node has sent cache reads to.

A node is suspected to have failed if it sends nothing for one lease period while reads are pending
there. Halfway through that period, the node is probed with a lease renewal (Renew), which a live
node answers immediately even if its backing store is slow. The suspicion ends when any message from
the node arrives. Until then, reads of its keys either wait for another node to take over or fail
with 503. Such reads also trigger further probes.

A wrong suspicion is harmless, because reads are safe to retry, and a late response to an abandoned
read is not used. Writes that were already sent wait until another node has taken over the keys,
because abandoning a write makes its outcome unknown.
"""

from dss.server.core.mesi.effects import FOREVER_MS
from dss.server.core.mesi.lines import PendingRequest


class FailureDetector:
    """Tracks which nodes have stopped responding. `node in detector` is True for a suspected node.

    Args:
        timeout_ms: a node that stays silent for this long is suspected.
    """

    def __init__(self, timeout_ms: int) -> None:
        self._half_ms = timeout_ms // 2
        self._reads: dict[str, dict[int, PendingRequest]] = {}
        """The pending reads by node and request id, in the order in which they were sent."""
        self._last_message_ms: dict[str, int] = {}
        self._probed_ms: dict[str, int] = {}
        """The time at which each node was last probed."""
        self._suspected: dict[str, None] = {}
        """The nodes that timed out and have sent nothing since."""
        self._declared_failed: dict[str, None] = {}
        """The nodes whose keys are being taken over, unlike those that hand their keys over."""

    def __contains__(self, node: str) -> bool:
        return node in self._suspected

    def clear(self) -> None:
        self._reads.clear()

    def add_read(self, pending: PendingRequest) -> None:
        """Record a read that was just sent, to detect whether its receiver stays silent."""
        self._reads.setdefault(pending.node, {})[pending.message.request] = pending

    def remove_read(self, pending: PendingRequest) -> None:
        self._reads.get(pending.node, {}).pop(pending.message.request, None)

    def on_message(self, node: str, now_ms: int) -> None:
        self._last_message_ms[node] = now_ms
        self._suspected.pop(node, None)

    def on_link_up(self, node: str) -> None:
        """Stop suspecting a node whose link has just come up."""
        self._suspected.pop(node, None)
        self._declared_failed.pop(node, None)

    def on_declared_failed(self, node: str) -> None:
        self._declared_failed[node] = None

    def take_declared_failed(self, node: str) -> bool:
        """Return True if `node` was declared failed since the last call."""
        is_declared = node in self._declared_failed
        self._declared_failed.pop(node, None)
        return is_declared

    def on_probe_sent(self, node: str, now_ms: int) -> None:
        """Record the time at which `node` was probed."""
        self._probed_ms[node] = now_ms

    def may_probe(self, node: str, now_ms: int) -> bool:
        """Return True if enough time has passed to probe a suspected node again."""
        return now_ms - self._probed_ms[node] >= self._half_ms

    def due_ms(self) -> int:
        """Return the next time at which a silent node must be probed or suspected (see `due`)."""
        due = FOREVER_MS
        for node, reads in self._reads.items():
            if reads:
                due = min(due, self._due_ms(node))
        return due

    def due(self, now_ms: int) -> list[str]:
        """Return the silent nodes that the caller must now probe, or suspect of having failed.

        A node is due for a probe if reads are pending there and it has sent nothing for half the
        timeout. It is due to be suspected if it does not answer the probe either.
        """
        waited_for = [node for node, reads in self._reads.items() if reads]
        return [node for node in waited_for if now_ms >= self._due_ms(node)]

    def is_probed(self, node: str) -> bool:
        """Return True if this node has probed `node`, and has heard nothing from it since.

        A message received in the same millisecond as the probe counts as a reply.
        """
        return self._probed_ms.get(node, -1) > self._since_ms(node)

    def suspect(self, node: str) -> list[PendingRequest]:
        """Mark `node` as suspected, and return the reads that are pending there."""
        self._suspected[node] = None
        return list(self._reads[node].values())

    def _since_ms(self, node: str) -> int:
        oldest = next(iter(self._reads[node].values()))
        return max(oldest.sent_ms, self._last_message_ms.get(node, 0))

    def _due_ms(self, node: str) -> int:
        # Count from the probe, because this node itself may have been paused before sending it.
        return max(self._since_ms(node), self._probed_ms.get(node, -1)) + self._half_ms
