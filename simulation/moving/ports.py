"""Simulated versions of the consensus and transport interfaces that the queue services use."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, cast

import msgspec

from dss.base.errors import DssError, Indeterminate, NoQuorum, RemoteError, Unavailable
from dss.server.config.nodes import NodeSpec
from dss.server.consensus.group_views import GroupViews
from dss.server.core.machine import Machine
from dss.server.core.raft.messages import Configuration
from dss.server.engine.engine import Engine
from dss.server.engine.ports import Admission
from dss.server.transport.ports import CacheList, CallHandler, Peer

if TYPE_CHECKING:
    from simulation.moving.node import QueueNode
    from simulation.moving.world import Moving

_encode = msgspec.msgpack.Encoder().encode


class SimConsensus(GroupViews):
    """The part of `engine.ports.Consensus` that is needed to move partitions between nodes."""

    stopped = False

    def __init__(self, node: QueueNode, engine: Engine) -> None:
        self.engine = engine
        self.node_id = node.node_id
        self.settings = node.sim.plan.settings
        self.loop = cast(asyncio.AbstractEventLoop, node.loop)
        self._node = node
        self.role_listeners: list[Callable[[int, str, int, str | None], None]] = []
        self.applied_listeners: dict[int, list[Callable[[], None]]] = {}

    def unix_ms(self) -> int:
        return self.now_ms() + (self.engine.hooks.wall_offset_ms() or 0)

    def now_ms(self) -> int:
        return self._node.now_ms()

    def no_quorum(self, group: int) -> NoQuorum:
        return NoQuorum("not the leader")

    def _observed(self, group: int, machine: Machine) -> Machine:
        return self._node.sim.observed(group, self._node.node_id, machine)

    async def load_group(self, group: int, machine: Machine) -> None:
        await asyncio.sleep(0)
        self.engine.open_group(group, self._observed(group, machine))
        self._node.note_opened(group)

    def create_group(self, group: int, configuration: Configuration, machine: Machine) -> None:
        if configuration.voters:
            self._node.note_bootstrap(group, configuration)
        self.engine.create_group(group, configuration, self._observed(group, machine))
        self._node.note_opened(group)

    async def durable(self) -> None:
        cycle = self.engine.cycles + 1
        while self.engine.cycles_finished < cycle and self.engine.pending:  # noqa: ASYNC110
            await asyncio.sleep(0.001)

    def non_member_at(self, group: int, node_id: str) -> int:
        raft = self.engine.groups[group].raft
        if raft.membership.index <= raft.commit_index:
            self._node.sim.note_members(group, raft.commit_index, raft.membership.configuration)
        return super().non_member_at(group, node_id)

    def leave_group(
        self, group: int, machine: Machine, log_end: tuple[int, int], left_at: int
    ) -> bool:
        if self.log_end(group) != log_end:
            return False
        if not self.engine.reset_group(group, self._observed(group, machine), left_at):
            return False
        self.applied_listeners.pop(group, None)
        self._node.has_left(group)
        return True

    def on_role(self, listener: Callable[[int, str, int, str | None], None]) -> None:
        self.role_listeners.append(listener)

    def on_applied(self, group: int, listener: Callable[[], None]) -> None:
        self.applied_listeners.setdefault(group, []).append(listener)

    def set_admission(self, admission: Admission) -> None:
        self.engine.admission = admission

    def log_bytes(self) -> int:
        return self.engine.log_budget.usage()

    def submit(self, *args: Any) -> None:
        raise AssertionError("the workload proposes to the simulated groups directly")

    def call(
        self, group: int, command: msgspec.Struct, on_result: object = None
    ) -> Awaitable[tuple[int, Any]]:
        raise AssertionError("the workload proposes to the simulated groups directly")


class Caller(Protocol):
    """The simulated process that owns a `SimTransport`."""

    node_id: str
    generation: int
    supported_level: int

    @property
    def incarnation(self) -> str: ...

    @property
    def sim(self) -> Moving: ...

    def later(self, delay_ms: float, action: Callable[[], None]) -> None: ...

    def on_loop(self, action: Callable[[], None]) -> None: ...


class SimTransport:
    """Simulates the request/response calls of transport.ports.Transport between nodes.

    A request and its response each have a random delay. Either is lost if the link is cut when it
    would arrive. Raft messages do not pass through this class.
    """

    def __init__(self, node: Caller) -> None:
        self._node = node
        self.handlers: dict[str, CallHandler] = {}

    def send(self, node_id: str, message: Any) -> None:
        raise AssertionError("the services use calls, not Raft messages")

    def flush(self) -> None:
        """Do nothing, because messages are not buffered."""

    def cast(self, node_id: str, method: str, body: bytes) -> None:
        """Drop the message. The simulated services need no one-way messages."""

    def on_call(self, method: str, handler: CallHandler) -> None:
        self.handlers[method] = handler

    def on_cast(self, method: str, handler: Callable[[Peer, bytes], None]) -> None:
        """Ignore the handler, because one-way messages are never delivered."""

    def stalled_s(self, node_id: str) -> float:
        return float("inf")

    def on_link(self, listener: Callable[[str, bool, str], None]) -> None:
        """Ignore the listener. The services also retry on timers, so they need no link events."""

    def reconnect_as(self, boot_id: str, cache_list: CacheList | None = None) -> None:
        raise AssertionError("only cache nodes call this")

    def learn(self, nodes: Iterable[NodeSpec]) -> None:
        """Do nothing, because all simulated nodes already know each other."""

    def links(self) -> dict[str, dict[str, Any]]:
        return {}

    def peer(self, node_id: str) -> Peer | None:
        return self._node.sim.peer_of(self._node.node_id, node_id)

    def call(
        self, node_id: str, method: str, body: bytes, timeout_ms: int
    ) -> asyncio.Future[bytes]:
        node, sim = self._node, self._node.sim
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        if self.peer(node_id) is None:
            future.set_exception(Unavailable(f"{node_id} cannot be reached"))
            return future
        generation = node.generation

        def on_response(status: int, response: bytes) -> None:
            if future.done() or node.generation != generation:
                return
            if status == 200:
                future.set_result(response)
            else:
                future.set_exception(RemoteError(status, msgspec.msgpack.decode(response)))

        def on_timeout() -> None:
            if not future.done():
                future.set_exception(Indeterminate(f"{node_id} has not responded"))

        def send_response(status: int, response: bytes) -> None:
            arrives = partial(node.on_loop, lambda: on_response(status, response))
            sim.transmit(node_id, node.node_id, arrives)

        me = Peer(node.node_id, node.incarnation, str(generation), node.supported_level)
        sim.transmit(
            node.node_id, node_id, lambda: sim.handle_call(node_id, me, method, body, send_response)
        )
        node.later(timeout_ms, lambda: node.on_loop(on_timeout))
        return future


def dispatch_call(
    handlers: dict[str, CallHandler],
    peer: Peer,
    method: str,
    body: bytes,
    reply: Callable[[int, bytes], None],
) -> None:
    """Run the handler for `method`, and reply with any DssError, as the real transport does."""
    handler = handlers.get(method)
    try:
        if handler is None:
            raise Unavailable(f"{method!r} is not served (yet)")
        handler(peer, body, reply)
    except DssError as error:
        reply(error.status, _encode(error.body()))
