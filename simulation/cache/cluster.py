"""Cache nodes that run the real services on a simulated network, backing store and clock."""

import asyncio
import heapq
import math
import random
import sqlite3
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import combinations, count
from typing import Any, Final

from dss.base.levels import FEATURE_LEVEL, SERVED_LEVEL_MIN
from dss.server.backing_store import batching
from dss.server.backing_store.sqlite import tables
from dss.server.common import internal_limits
from dss.server.core.metadata.commands import RecordCacheLease
from dss.server.core.metadata.machine import MetaMachine
from dss.server.services.metadata.calls import CACHE_LEASES, Response
from dss.server.transport.heartbeats import NODE_HEARTBEAT_MS
from dss.server.transport.multiplexer import Multiplexer
from dss.server.transport.ports import CacheList, Peer
from dss.server.transport.wire import CALLS, LENGTH, Cast
from simulation.cache import releases
from simulation.moving.loop import SimLoop
from simulation.sequences.events import STORE
from simulation.sequences.state import State
from simulation.wire import Wire

LOCK: Final = "lock-1"
"""This node stands for the lock majority."""
Action = Callable[[], object]


class Cluster:
    """The clock, the network and the store. `state` says which nodes and links work."""

    def __init__(self, state: State, rng: random.Random) -> None:
        self.state, self.rng = state, rng
        self.now_ms = 1_000
        self.processes: dict[str, Process] = {}
        self.metadata = MetaMachine()
        self.recorded_ms: dict[str, int] = {}
        """When each node first recorded its lease length."""
        self.database = sqlite3.connect(":memory:", isolation_level=None)
        tables.prepare(self.database, "sim")
        self.is_silent = rng.random() < 0.6
        """If True, a cut holds traffic back. Otherwise it resets connections."""
        self._delay_max_ms = rng.choice((1, 5, 40))
        self._heap: list[tuple[int, int, Action]] = []
        self._order = count()
        self._maintain_links()

    def after(self, delay_ms: float, action: Action) -> None:
        when_ms = self.now_ms + max(0, round(delay_ms))
        heapq.heappush(self._heap, (when_ms, next(self._order), action))

    def after_latency(self, action: Action) -> None:
        self.after(self.rng.random() * self._delay_max_ms, action)

    def advance(self, duration_ms: int) -> None:
        end_ms = self.now_ms + duration_ms
        while self._heap[0][0] <= end_ms:
            self.now_ms, _, action = heapq.heappop(self._heap)
            action()
        self.now_ms = end_ms

    def _maintain_links(self) -> None:
        """Open and reset connections, retransmit, and exchange the nodes' health."""
        self.after(self.rng.randint(50, NODE_HEARTBEAT_MS), self._maintain_links)
        for process in self.processes.values():
            if process.is_running:
                process.execute(process.close_silent_links)
        for one, other in combinations(self.processes.values(), 2):
            ends = ((one, other), (other, one))
            if not self.state.connected(one.name, other.name):
                for end, peer in () if self.is_silent else ends:
                    end.execute(partial(end.disconnect, peer.name))
            elif one.is_running and other.is_running:
                if any(peer.name not in end.outboxes for end, peer in ends):
                    connection = next(self._order)
                    for end, peer in ends:
                        end.execute(partial(end.connect, peer, connection))
                for end, peer in ends:
                    problems = {end.name: list(end.monitor.problems())}
                    end.outboxes[peer.name].send(partial(peer.problems.update, problems))


class Outbox:
    """One direction of a TCP connection."""

    def __init__(self, source: Process, target: Process, connection: int) -> None:
        self.target, self.peer, self.connection = target, target.identity, connection
        self._cluster, self._source = source.cluster, source.name
        self.heard_ms = source.cluster.now_ms
        self._queue: deque[tuple[float, Action]] = deque()
        self._wire = Wire()
        self.multiplexer = Multiplexer(self._write, source.loop.time)

    def send(self, action: Action, due_ms: float = 0) -> None:
        if not self._queue:
            self._cluster.after_latency(self._transmit)
        self._queue.append((due_ms, action))

    def _write(self, frame: bytes) -> None:
        packets = [(0.0, frame)]
        if self._cluster.state.is_throttled(self._source, self.target.name):
            packets = list(self._wire.transmit(frame, self._cluster.now_ms))
        for number, (due_ms, packet) in enumerate(packets, 1):
            completed = frame if number == len(packets) else b""
            self.send(partial(self._read, len(packet), completed), due_ms)

    def _read(self, size: int, frame: bytes) -> None:
        back = self.target.outboxes[self._source]
        for message in back.multiplexer.on_frame(frame[LENGTH.size :]) if frame else ():
            assert isinstance(message, Cast)
            self.target.receive_cast(back.peer, message.body)
        back.multiplexer.on_read(size, is_mid_frame=not frame)

    def _transmit(self) -> None:
        if (self._source, self.target.name) in self._cluster.state.cuts:
            self._cluster.after(500, self._transmit)
            return
        while self._queue:
            if (wait_ms := self._queue[0][0] - self._cluster.now_ms) >= 1:
                self._cluster.after(wait_ms, self._transmit)
                return
            self.target.execute(partial(self._receive, self._queue.popleft()[1]))

    def _receive(self, action: Action) -> None:
        back = self.target.outboxes.get(self._source)
        if back is not None and back.connection == self.connection:
            back.heard_ms = self._cluster.now_ms
            action()


class Process:
    """One cache node's process, which is also its Transport."""

    def __init__(self, cluster: Cluster, name: str, lease_ms: int) -> None:
        self.cluster, self.name = cluster, name
        self.is_old = name in cluster.state.old
        self.is_alive, self.is_paused, self.is_listening = True, False, False
        self.outboxes: dict[str, Outbox] = {}
        self.problems: dict[str, list[str]] = {}
        self.loop = SimLoop(
            lambda: cluster.now_ms, lambda ms, run: cluster.after(ms, partial(self._step, run))
        )
        self._held: list[Action] = []
        self._release = releases.load(old=self.is_old)
        self._has_batch = False
        self.loop.create_task(self._start(lease_ms))

    @property
    def is_running(self) -> bool:
        return self.is_alive and self.is_listening and not self.is_paused

    async def _start(self, lease_ms: int) -> None:
        cluster, release, transport = self.cluster, self._release, self._as_transport()
        await asyncio.sleep(internal_limits.CACHE_NEAR_MS / 1_000)
        names = cluster.state.nodes("cache")
        specs = tuple(release.nodes.NodeSpec(name, "host", 1, 2) for name in names)
        config = release.nodes.NodeConfig(
            node_id=self.name, role="cache", data_dir="", cache_peers=specs, cache_lease_ms=lease_ms
        )
        self._boot = cluster.rng.randbytes(4).hex()
        self._list: CacheList = release.agreement.make_peer_list(names)
        store = self._store = release.batching.OperationQueue(self._schedule_batch)
        store.scheme, store.start, store.flush = "redis", partial(asyncio.sleep, 0), lambda: None
        store.warnings = list
        self.service = release.service.CacheService(
            transport, store, config, self._boot, self._list, clock_ms=lambda: cluster.now_ms
        )
        self.monitor = release.store_monitor.StoreMonitor(
            store, lambda: False, on_isolation=lambda _: None
        )
        await self.service.start()
        await self.monitor.start()
        await release.failover_feed.FailoverFeed(
            self.service,
            transport,
            lambda: [LOCK],
            lambda n: self.monitor.problems() if n == self.name else self.problems.get(n, ()),
            lambda: "id",
        ).start()
        self.is_listening = True

    def execute(self, action: Action) -> None:
        self._step(partial(self.loop.run, action))

    def _step(self, action: Action) -> None:
        if self.is_paused:
            self._held.append(action)
        elif self.is_alive:
            action()

    def resume(self) -> None:
        self.is_paused, held, self._held = False, self._held, []
        for action in held:
            self._step(action)

    def kill(self, *, is_noticed: bool) -> None:
        self.is_alive = False
        del self.cluster.processes[self.name]
        for outbox in self.outboxes.values() if is_noticed else ():
            outbox.send(partial(outbox.target.disconnect, self.name))

    # --- the backing store ------------------------------------------------------------------

    def _schedule_batch(self) -> None:
        if not self._has_batch and len(self._store):
            self._has_batch = True
            self.cluster.after(0, partial(self._step, self._send_batch))

    def _send_batch(self) -> None:
        self.cluster.after_latency(partial(self._apply_batch, self._store.take()))

    def _apply_batch(self, batch: list[Any]) -> None:
        cluster = self.cluster
        if cluster.state.connected(self.name, STORE):
            results = [self._release.tables.apply(cluster.database, each) for each in batch]
            cluster.after_latency(partial(self._step, partial(self._complete, batch, results)))
        else:
            timeout_ms = internal_limits.MEMORY_TIMEOUT_MS if cluster.is_silent else 200
            cluster.after(timeout_ms, partial(self._step, partial(self._complete, batch, [])))

    def _complete(self, batch: list[Any], results: list[Any]) -> None:
        if not results or not self.cluster.state.connected(self.name, STORE):
            for operation in batch:
                operation.abandon("no response", begun=True)
            self._store.abandon_all("no connection")
            results = []
        for operation, result in zip(batch, results, strict=False):
            if operation.kind == batching.ACQUIRE:
                self._store.finish_acquire(operation, result)
            elif operation.kind == batching.OWNER:
                operation.succeed(result)
            elif operation.kind == batching.USAGE:
                operation.succeed(self._release.ports.Usage(0, 0, evicts=False))
            else:
                self._store.finish(operation, *result)
        self._has_batch = False
        self._schedule_batch()

    # --- Transport --------------------------------------------------------------------------

    def _as_transport(self) -> Any:
        return self

    @property
    def identity(self) -> Peer:
        return Peer(self.name, "", self._boot, _level(old=self.is_old), "cache", self._list)

    def connect(self, other: Process, connection: int) -> None:
        self.disconnect(other.name)
        self.outboxes[other.name] = Outbox(self, other, connection)
        self._on_link(other.name, True, "")

    def disconnect(self, name: str) -> None:
        if (outbox := self.outboxes.pop(name, None)) is not None:
            outbox.send(partial(outbox.target.disconnect, self.name))
            self.problems.pop(name, None)
            self._on_link(name, False, "")

    def close_silent_links(self) -> None:
        """Follow transport/heartbeats.py, which spares the links within one peer list."""
        for name, outbox in list(self.outboxes.items()):
            is_silent = self.cluster.now_ms - outbox.heard_ms > internal_limits.PEER_SILENCE_MS
            if is_silent and outbox.peer.cache_list.nodes != self._list.nodes:
                self.disconnect(name)

    def reconnect_as(self, boot_id: str, cache_list: CacheList | None = None) -> None:
        self._boot, self._list = boot_id, cache_list or self._list
        for name in list(self.outboxes):
            self.disconnect(name)

    def peer(self, name: str) -> Peer | None:
        state = self.cluster.state
        if name != LOCK:
            return self.outboxes[name].peer if name in self.outboxes else None
        is_up = LOCK not in state.down | state.paused and state.connected(self.name, LOCK)
        return Peer(LOCK, "", "", _level(old=LOCK in state.old)) if is_up else None

    def links(self) -> dict[str, Outbox]:
        return self.outboxes

    def cast(self, name: str, method: str, body: bytes) -> None:
        if (outbox := self.outboxes.get(name)) is not None:
            outbox.multiplexer.send([Cast(method, body)])

    def stalled_s(self, name: str) -> float:
        outbox = self.outboxes.get(name)
        return math.inf if outbox is None else outbox.multiplexer.stalled_s(CALLS)

    def call(self, name: str, method: str, body: bytes, timeout_ms: int) -> asyncio.Future[bytes]:
        assert (name, method) == (LOCK, CACHE_LEASES.name), (name, method)
        command = RecordCacheLease(self.name, CACHE_LEASES.request.decode(body))
        response = Response(*self.cluster.metadata.apply(0, 0, [command])[0])
        self.cluster.recorded_ms.setdefault(self.name, self.cluster.now_ms)
        future = self.loop.create_future()
        self.loop.call_later(0.02, future.set_result, CACHE_LEASES.response.encode(response))
        return future

    def on_cast(self, method: str, handler: Callable[[Peer, bytes], None]) -> None:
        self.receive_cast = handler

    def on_link(self, listener: Callable[[str, bool, str], None]) -> None:
        self._on_link = listener

    def on_call(self, method: str, handler: object) -> None:
        """Do nothing, because cache nodes call each other only for diagnostics."""


def _level(*, old: bool) -> int:
    return SERVED_LEVEL_MIN if old else FEATURE_LEVEL
