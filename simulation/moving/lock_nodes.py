"""Simulates the lock nodes, which store the cluster metadata, such as partition assignments.

All lock nodes see the same metadata changes, each with a random lag. Consensus among them is tested
elsewhere (raftsim.py).
"""

from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.base.errors import NoQuorum
from dss.base.levels import FEATURE_LEVEL
from dss.server.config.nodes import NodeConfig
from dss.server.core.metadata.commands import RegisterNode
from dss.server.core.metadata.machine import MetaMachine
from dss.server.services.metadata.calls import REGISTER, WATCH, Response
from dss.server.services.metadata.service import make_table
from dss.server.transport.ports import Peer, Reply

if TYPE_CHECKING:
    from simulation.moving.world import Moving

NAMES: Final = ("lock-1", "lock-2", "lock-3")
NO_LEADER_PROBABILITY: Final = 0.05
"""The probability that a metadata change fails because the lock nodes have no leader."""

_encode = msgspec.msgpack.Encoder().encode


class LockNodes:
    """Simulates all lock nodes, which store the cluster metadata and serve it to queue nodes.

    Nodes are added to and removed from that metadata by the real `QueueNodes` service, which uses
    this object in place of Raft.
    """

    def __init__(self, sim: Moving, config: NodeConfig, first: list[str]) -> None:
        self._sim = sim
        self._config = config
        self._first = first
        self._rng = sim.world.rng("lock nodes")
        self.watch_timeout_ms = 100.0
        self._index = 0
        self.meta = MetaMachine()
        self.meta.set_level(0, 0, FEATURE_LEVEL)
        self._states = [(0, self.meta.snapshot())]
        self._applied = dict.fromkeys(NAMES, 0)
        """For each lock node, the index in `_states` of the newest state that it has applied."""

    def handle_call(self, name: str, peer: Peer, method: str, body: bytes, reply: Reply) -> None:
        if method == REGISTER.name:
            status, result = self._change(RegisterNode(peer.node_id, "queue", peer.incarnation))
            reply(200, _encode(Response(status, result, peer.incarnation)))
            self._make_table()
        elif method == WATCH.name:
            self._watch(name, msgspec.msgpack.decode(body), reply)
        else:
            raise AssertionError(f"unexpected call to a lock node: {method}")

    def _watch(self, name: str, since: int, reply: Reply) -> None:
        at = self._applied[name] = self._rng.randint(self._applied[name], len(self._states) - 1)
        version, state = self._states[at]
        if version > since:
            reply(200, state)
        else:
            self._sim.world.after(self.watch_timeout_ms, lambda: reply(200, b""))

    def _make_table(self) -> None:
        if not self.meta.table and all(name in self.meta.members for name in self._first):
            self._change(make_table(self.meta.members, self._first, self._config))

    def _change(self, command: msgspec.Struct) -> tuple[int, Any]:
        if self._rng.random() < NO_LEADER_PROBABILITY:
            return 503, NoQuorum("no leader").body()
        self._index += 1
        [result] = self.meta.apply(self._index, int(self._sim.world.now), [command])
        self.meta.check_invariants()
        if self.meta.version > self._states[-1][0]:
            self._states.append((self.meta.version, self.meta.snapshot()))
        return result

    # --- Consensus, for group 0 ---

    def machine(self, group: int) -> MetaMachine:
        return self.meta

    def call(self, group: int, command: msgspec.Struct) -> Awaitable[tuple[int, Any]]:
        async def changed() -> tuple[int, Any]:
            return self._change(command)

        return changed()
