"""The wire messages that forward Raft commands to the leader, and carry the responses back."""

from typing import Any, Final

import msgspec

from dss.server.common import internal_limits
from dss.server.engine.waits import CommandId, Relay
from dss.server.transport.links import Links
from dss.server.transport.ports import Peer

FORWARD: Final = "raft.forward"
FORWARD_RESPONSE: Final = "raft.answers"
RESPONSE_BYTES_MAX: Final = internal_limits.FRAME_BYTES_MAX // 2

encode = msgspec.msgpack.Encoder().encode


class Forward(msgspec.Struct, frozen=True, array_like=True):
    """A batch of commands forwarded to the leader of `group`."""

    forward_id: int
    group: int
    hops: int
    payload: bytes


class ForwardResponse(msgspec.Struct, frozen=True, array_like=True):
    """A Raft leader's responses to some or all of the commands in one forwarded batch."""

    forward_id: int
    responses: list[tuple[int, int, Any]]
    blocked: list[tuple[int, int, int]] = []
    """(request id, log index, position in the entry) of each request that is still waiting.

    Such a request is blocked in the state machine, for example on a held lock.
    """


decode_forward = msgspec.msgpack.Decoder(Forward).decode
decode_response = msgspec.msgpack.Decoder(ForwardResponse).decode


class PeerSink(Relay):
    """Collects the responses to a forwarded batch, and sends them back to the forwarding node.

    The responses are dropped if the forwarding node has restarted, because its new process may use
    the same id for a different batch.
    """

    __slots__ = ("_blocked", "_forward_id", "_links", "_peer", "_responses", "hops")

    def __init__(self, links: Links, peer: Peer, forward_id: int, hops: int) -> None:
        self._links = links
        self._peer = peer
        self._forward_id = forward_id
        self._responses: list[tuple[int, int, Any]] = []
        self._blocked: list[tuple[int, int, int]] = []
        self.hops = hops

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self._responses.append((request_id, status, body))

    def report_blocked(self, request_id: int, command_id: CommandId) -> None:
        self._blocked.append((request_id, *command_id))

    def flush(self) -> None:
        responses, self._responses = self._responses, []
        blocked, self._blocked = self._blocked, []
        if (responses or blocked) and self._links.peer(self._peer.node_id) == self._peer:
            self._send(responses, blocked)

    def _send(
        self, responses: list[tuple[int, int, Any]], blocked: list[tuple[int, int, int]]
    ) -> None:
        body = encode(ForwardResponse(self._forward_id, responses, blocked))
        if len(body) > RESPONSE_BYTES_MAX and len(responses) > 1:
            middle = len(responses) // 2
            self._send(responses[:middle], blocked)
            self._send(responses[middle:], [])
        else:
            self._links.cast(self._peer.node_id, FORWARD_RESPONSE, body)
