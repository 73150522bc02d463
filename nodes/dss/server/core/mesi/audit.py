"""A background audit which checks that each key's home node knows of all its cached copies.

A key's home node keeps a directory of the nodes that cache the key, and invalidates their copies on
a write. Each node periodically sends a sample of its cached copies to their homes. A home replies
with the copies that are missing from its directory. The node may have dropped such a copy in the
meantime, so it checks whether the copy is still readable. If so, the protocol has a bug, because
the next write would not invalidate that copy. The node counts the fault and drops the copy.

Delayed and lost messages cause no false alarms. A home forgets a copy only after the node dropped
it or its lease expired, and a lease always expires at the node first.
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.directory import Directory
from dss.server.core.mesi.effects import Effect, Send
from dss.server.core.mesi.messages import AuditReply, AuditRequest, Invalidate

AUDIT_MS: Final = 10_000
COPIES_MAX: Final = 100
"""The maximum number of cached keys that one audit checks with their home nodes."""


class Audit:
    """Checks that the home node of each cached key knows that this node holds a copy.

    It also responds to the same checks from other nodes.

    Args:
        own: the coherence directory of the keys whose home is this node.
        home_of: maps a key to the node id of its home.
        out: the list to which the messages to send are appended.
    """

    def __init__(
        self,
        agent: Agent,
        own: Directory,
        home_of: Callable[[str], str],
        now_ms: int,
        out: list[Effect],
    ) -> None:
        self.every_ms = AUDIT_MS
        self.due_ms = now_ms + AUDIT_MS
        self._agent = agent
        self._own = own
        self._home_of = home_of
        self._next = 0
        self._out = out

    def on_tick(self, now_ms: int) -> None:
        """Send the next sample of cached copies to their keys' home nodes, if an audit is due."""
        if now_ms < self.due_ms:
            return
        self.due_ms = now_ms + self.every_ms
        agent, by_home = self._agent, dict[str, list[tuple[str, int]]]()
        found = list(islice(agent.keys(), self._next, self._next + COPIES_MAX))
        self._next = self._next + COPIES_MAX if len(found) == COPIES_MAX else 0
        for key in found:
            txn = agent.readable_txn(key, now_ms)
            home = self._home_of(key)
            if txn and agent.routes.reachable.get(home):
                by_home.setdefault(home, []).append((key, txn))
        for home, copies in by_home.items():
            boot = agent.routes.boots[home]
            self._out.append(Send(home, AuditRequest(agent.epoch, boot, tuple(copies))))

    def on_copies(self, peer: str, message: AuditRequest) -> None:
        """Check a sample of the cached copies that `peer` holds of this node's keys.

        If this node has no record of some of those copies, report them to `peer`.
        """
        own = self._own
        if message.home_boot != own.boot or own.withdrawal_reason:
            return
        unknown = tuple(copy for copy in message.copies if not own.knows_copy(peer, *copy))
        if unknown:
            self._out.append(Send(peer, AuditReply(own.epoch, own.boot, unknown)))

    def on_unknown(self, peer: str, message: AuditReply, now_ms: int) -> list[Invalidate]:
        """Handle a home node's report of cached copies that it does not know this node holds.

        Each reported copy that is still readable is a protocol fault. Count these copies, and
        return an Invalidate for each.
        """
        agent, boot = self._agent, message.home_boot
        if boot != agent.routes.boots.get(peer):
            return []
        faults = [copy for copy in message.copies if agent.readable_txn(copy[0], now_ms) == copy[1]]
        agent.counters.unknown += len(faults)
        return [Invalidate(key, agent.epoch, boot, txn + 1) for key, txn in faults]
