"""Forwarding: submitting a command to a partition of which this node has no replica."""

from collections.abc import Container
from typing import Any, Final

import msgspec

from dss.base.errors import DssError, Unavailable
from dss.base.ids import partition_group
from dss.server.common.node_problems import DISK_STALLED
from dss.server.core.machine import Result, join_items
from dss.server.core.queues.codec import queue_codec
from dss.server.engine.ports import Consensus
from dss.server.services.metadata.view import MetadataView
from dss.server.transport.ports import Peer, Reply, Transport
from dss.server.transport.rpc import Method

COMMAND: Final = Method[tuple[int, bytes], Result]("queue.command")
NO_REPLICA: Final = "no_replica"


class _ReplySink:
    __slots__ = ("_reply",)

    def __init__(self, reply: Reply) -> None:
        self._reply = reply

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self._reply(200, COMMAND.response.encode((status, body)))

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""


class Forwarder:
    """Sends and serves the `queue.command` RPC.

    Args:
        served: the partitions for which this node accepts commands.
    """

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        view: MetadataView,
        node_id: str,
        served: Container[int],
    ) -> None:
        self._consensus = consensus
        self._transport = transport
        self._view = view
        self._me = node_id
        self._served = served
        self._codec = queue_codec()
        self._first_replica: dict[int, int] = {}
        """For each partition, the index of the replica to try first."""

    def start(self) -> None:
        self._transport.on_call(COMMAND.name, self._on_command)

    def reachable_peers(self, partition: int) -> list[str]:
        """Return the other reachable queue nodes, with the partition's assigned replicas first."""
        assigned = [replica.node_id for replica in self._view.table[partition].replicas]
        first = self._first_replica.get(partition, 0)
        nodes = dict.fromkeys([*assigned[first:], *assigned, *self._view.queue_nodes])
        return [n for n in nodes if n != self._me and self._transport.peer(n) is not None]

    async def forward(self, partition: int, command: msgspec.Struct) -> Result:
        """Forward `command` to a node that has a replica of `partition`.

        The nodes that the metadata assigns to the partition are tried first. The other nodes are
        tried next, because a partition that is being moved may still be on its previous nodes.
        """
        assigned = self._view.table[partition].nodes
        request = partition, self._codec.encode_item(1, command)
        refusal: DssError | None = None
        for node in self.reachable_peers(partition) or [assigned[0]]:
            try:
                result = await COMMAND.call(self._transport, node, request)
            except DssError as error:
                refusal = refusal or error
                if error.code != NO_REPLICA and error.extra.get("cause") != DISK_STALLED:
                    return error.status, error.body()
                continue
            # The replica may be cut off from its leader, so the client's retry goes to the next.
            if result[0] == 503 and node in assigned:
                self._first_replica[partition] = assigned.index(node) + 1
            return result
        assert refusal is not None
        return refusal.status, refusal.body()

    def _on_command(self, peer: Peer, body: bytes, reply: Reply) -> None:
        partition, item = COMMAND.request.decode(body)
        if partition not in self._served:
            # Do not forward again. The caller tries the next node.
            error = Unavailable(f"{self._me} has no replica of partition {partition}")
            error.code = NO_REPLICA
            raise error
        [(request_id, op, arguments)] = self._codec.split(join_items(1, [item]))
        command = self._codec.decode_args(op, arguments)
        self._consensus.submit(
            partition_group(partition), (request_id,), item, (command,), _ReplySink(reply)
        )
