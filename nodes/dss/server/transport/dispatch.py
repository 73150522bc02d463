"""Passes the messages that arrive from peers to the handlers that the services have registered."""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from dss.base.errors import DssError, Unavailable
from dss.server.core.machine import DECODE_ERRORS
from dss.server.core.raft.messages import GroupMessage
from dss.server.observe.logs import log_unexpected
from dss.server.transport.calls import PendingCalls
from dss.server.transport.ports import CallHandler, Peer
from dss.server.transport.wire import Call, Cast, Message, Return

if TYPE_CHECKING:
    from dss.server.transport.links import Links

log = logging.getLogger("dss.transport")

RaftListener = Callable[[Peer, list[GroupMessage]], None]

_encode: Final = msgspec.msgpack.Encoder().encode


class Dispatcher:
    """Holds a node's message handlers, and turns their exceptions into responses or log lines.

    Args:
        transport: sends the responses.
        calls: this node's outgoing calls, which incoming responses complete.
        warn: logs a message that a peer was not allowed to send.
    """

    def __init__(
        self, node_id: str, transport: Links, calls: PendingCalls, warn: Callable[[str], None]
    ) -> None:
        self._node_id = node_id
        self._transport = transport
        self._calls = calls
        self._warn = warn
        self.refusal: DssError | None = None
        """The response to all calls, except those that maintain and probe the links."""
        self._raft: RaftListener | None = None
        self._call_handlers: dict[str, CallHandler] = {}
        self._cast_handlers: dict[str, Callable[[Peer, bytes], None]] = {}

    def on_call(self, method: str, handler: CallHandler) -> None:
        assert method not in self._call_handlers, method
        self._call_handlers[method] = handler

    def on_cast(self, method: str, handler: Callable[[Peer, bytes], None]) -> None:
        assert method not in self._cast_handlers, method
        self._cast_handlers[method] = handler

    def on_raft(self, listener: RaftListener) -> None:
        self._raft = listener

    def dispatch(
        self, peer: Peer, messages: list[Message], allowed_methods: frozenset[str] | None
    ) -> None:
        """Dispatch RPC and one-way messages individually, and Raft messages as one batch."""
        if allowed_methods is not None:
            messages = self._only_allowed(allowed_methods, peer, messages)
        raft: list[GroupMessage] = []
        for message in messages:
            if type(message) is Call:
                self._handle_call(peer, message)
            elif type(message) is Return:
                self._calls.on_return(peer.node_id, message)
            elif type(message) is Cast:
                cast_handler = self._cast_handlers.get(message.method)
                if cast_handler is not None:
                    self._handle_cast(cast_handler, peer, message)
            else:
                raft.append(message)
        if raft and self._raft is not None:
            self._raft(peer, raft)

    def _only_allowed(
        self, methods: frozenset[str], peer: Peer, messages: list[Message]
    ) -> list[Message]:
        """Return the messages that a node of another role may send, and refuse the others."""
        allowed: list[Message] = []
        for message in messages:
            method = message.method if isinstance(message, Call | Cast) else "Raft messages"
            if isinstance(message, Return) or method in methods:
                allowed.append(message)
                continue
            refusal = f"{peer.node_id} is a {peer.role} node, and may not send {method[:64]} here"
            self._warn(refusal)
            if isinstance(message, Call):
                body = _encode(Unavailable(refusal).body())
                self._transport.send(
                    peer.node_id, Return(message.call_id, Unavailable.status, body)
                )
        return allowed

    def _handle_cast(
        self, handler: Callable[[Peer, bytes], None], peer: Peer, message: Cast
    ) -> None:
        try:
            handler(peer, message.body)
        except (DssError, *DECODE_ERRORS) as error:
            log.warning("cast %s from %s: %s", message.method, peer.node_id, error)
        except Exception as error:  # one bad message must not break the link for all groups
            log_unexpected(log, f"cast {message.method} from {peer.node_id}", error)

    def _handle_call(self, peer: Peer, call: Call) -> None:
        call_id, node_id = call.call_id, peer.node_id

        def reply(status: int, body: bytes) -> None:
            # Reply only on the link that carried the call, or on its renewal, which shares the
            # Peer object. A restarted peer reuses call ids.
            if self._transport.peer(node_id) is peer:
                self._transport.send(node_id, Return(call_id, status, body))

        if self.refusal is not None and not call.method.startswith("link."):
            reply(self.refusal.status, _encode(self.refusal.body()))
            return
        handler = self._call_handlers.get(call.method)
        try:
            if handler is None:
                raise Unavailable(f"{self._node_id} does not serve {call.method!r} (yet)")
            handler(peer, call.body, reply)
        except DssError as error:
            reply(error.status, _encode(error.body()))
        except DECODE_ERRORS as error:
            body = {"code": "invalid", "message": f"{call.method}: {error}"}
            reply(422, _encode(body))
        except Exception as error:
            log_unexpected(log, f"call {call.method} from {node_id}", error)
            reply(500, _encode({"code": "internal", "message": "see the node's log"}))
