"""Runs a cache node's coherence state machine (the *core*) on asyncio, from startup to shutdown.

Events (client misses and writes, peer messages, backing store results) collect in an inbox. The
first event schedules a callback, `_cycle`, which passes all of them to the core at once. All
resulting messages for one peer are sent as one batch. A cycle starts immediately if there is
nothing to batch with: for the puts of one stream message at an idle node, and for the store's
response to a lone read or to a batch of writes.

A *restart* here replaces the core inside the running process. The new core has a new boot id, so
peers treat it as a new process. A restart happens when the peer list changes, or when another node
has taken over this node's keys.
"""

import asyncio
import logging
import secrets
from collections.abc import Callable, Collection, Iterable
from typing import Final

import msgspec

from dss.base import limits
from dss.base.clock import boottime_ms
from dss.base.limits import MIB
from dss.base.slots import slot_of
from dss.base.tasks import TaskSet, essential, supervised
from dss.server.backing_store.ports import BackingStore
from dss.server.common import internal_limits
from dss.server.common.periodic import aligned_delay_s
from dss.server.config.nodes import NodeConfig
from dss.server.core.mesi.effects import (
    FOREVER_MS,
    CacheResult,
    Effect,
    Event,
    InvalidateNearCopy,
    Leave,
    LinkDown,
    LinkUp,
    Receive,
    ReleaseLoadLease,
    Send,
    StoreRead,
    StoreWritten,
    Tick,
    Write,
)
from dss.server.core.mesi.handover import Stage
from dss.server.core.mesi.lines import Line
from dss.server.core.mesi.messages import PUT, CacheMessage
from dss.server.core.mesi.node import CacheNode
from dss.server.core.ring.ring import Ring
from dss.server.services.cache.agreement import POLL_INTERVAL_S, PeerListAgreement, make_peer_list
from dss.server.services.cache.backing_store import SLOT_REFRESH_INTERVAL_S, BackingStoreDriver
from dss.server.services.cache.near import NearStreams
from dss.server.services.cache.store_monitor import ISOLATED
from dss.server.services.cache.waits import KeyWaits
from dss.server.transport.ports import CacheList, Peer, Transport

log = logging.getLogger("dss.cache")

CACHE_CAST_BYTES_MAX: Final = 4 * MIB
"""The size of the coherence messages in one peer frame. Larger batches are split, so that they do
not delay lease renewals.
"""
CAST: Final = "cache"
NEAR_EXPIRY_S: Final = 1.1 * internal_limits.CACHE_NEAR_MS / 1000
"""The time after which every near-cache copy has expired unless its lease was renewed."""
IN_TRANSIT_S: Final = 0.5
"""How long a reply can take after the last bytes of a message have entered a congested link."""
TIMER_SLACK_MS: Final = 10
"""While events keep arriving, the core's deadlines are checked at this interval. Finding the next
deadline after every event would add a tenth to the CPU time of a write.
"""
OnResult = Callable[[CacheResult], None]
_PEER_EVENTS: Final = (LinkUp, LinkDown, Receive)
SHUTTING_DOWN: Final = CacheResult(
    0, 503, "unavailable", "the node is stopping", retry_after_ms=500
)
INTERRUPTED: Final = CacheResult(
    0,
    504,
    "indeterminate",
    "the node stopped during the request; a write may or may not have happened",
)
"""The result of the requests that were in flight when the node stopped serving."""
RESTARTING: Final = CacheResult(
    0, 503, "unavailable", "the node's cache is restarting", retry_after_ms=500
)
ISOLATED_RESULT: Final = CacheResult(
    0, 503, "memory_unavailable", f"{ISOLATED}: retry on another node", retry_after_ms=100
)

_encode = msgspec.msgpack.Encoder().encode
_decoder: msgspec.msgpack.Decoder[list[CacheMessage]] = msgspec.msgpack.Decoder(list[CacheMessage])


class CacheProcess:
    """Runs a cache node's coherence state machine, and connects it to peers, timers and storage.

    Args:
        transport: the links to the other cache nodes.
        memory: the backing store. This object starts and stops it.
        config: supplies `node_id`, `cache_peers`, `cache_capacity_mib` and `cache_lease_ms`.
        boot_id: this process's id, as peers see it on the link.
        cache_list: the peer list that this node announces (see agreement.py).
        clock_ms: CLOCK_BOOTTIME in ms.
    """

    # Slots keep the instance dict below 30 attributes, beyond which CPython's lookups are slower.
    __slots__ = (
        "_agent", "_agreement", "_callbacks", "_clock_ms", "_configured_nodes",
        "_events_ms", "_failure", "_in_callbacks", "_inbox", "_lease_ms", "_loop",
        "_next_ref", "_pending", "_rejecting", "_restart_task", "_scheduled", "_stopped",
        "_store_driver", "_target_nodes", "_tasks", "_timer", "_timer_ms", "_transport",
        "capacity_bytes", "core", "is_isolated", "memory", "near", "node_id",
        "peers", "ring", "waits",
    )  # fmt: skip

    def __init__(
        self,
        transport: Transport,
        memory: BackingStore,
        config: NodeConfig,
        boot_id: str,
        cache_list: CacheList,
        *,
        clock_ms: Callable[[], int] = boottime_ms,
    ) -> None:
        self.node_id = config.node_id
        self.memory = memory
        self.capacity_bytes = config.cache_capacity_mib * limits.MIB
        self._transport = transport
        self._clock_ms = clock_ms
        self._lease_ms = config.cache_lease_ms
        self.peers: dict[str, None] = {}
        self._target_nodes = frozenset(peer.id for peer in config.cache_peers)
        self._configured_nodes = self._target_nodes
        """The most recently configured peer list. It takes effect once the nodes that it adds have
        connected.
        """
        self._set_peers(self._target_nodes, cache_list)
        self._tasks = TaskSet()
        self._make_core(boot_id)
        self.near = NearStreams(
            self.core.near,
            lambda: not (self._failure or self._stopped or self._restart_task),
            self._schedule,
            clock_ms,
        )
        self.waits = KeyWaits()
        self._inbox: list[Event] = []
        self._scheduled = False
        self._pending: dict[int, asyncio.Future[CacheResult]] = {}
        self._callbacks: dict[int, OnResult] = {}
        """Like `_pending`, for the requests whose result is passed to a function."""
        self._in_callbacks = False
        self._events_ms = 0
        """The time of the last cycle that had events."""
        self._next_ref = 1
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = FOREVER_MS
        self._failure = ""
        self._rejecting = False
        """True while new client requests are rejected and earlier ones are still finishing."""
        self.is_isolated = False
        """True while this node reaches neither a peer nor the backing store. It then refuses the
        requests that would wait for one of them, so that their clients try another node at once.
        """
        self._restart_task: asyncio.Task[None] | None = None
        self._stopped = False
        self._loop = asyncio.get_running_loop()

    def _set_peers(self, nodes: Iterable[str], cache_list: CacheList) -> None:
        before, self.peers = self.peers, dict.fromkeys(nodes)
        self.ring = Ring(self.peers)
        self._agreement = PeerListAgreement(
            self._transport, self.node_id, self.peers, cache_list, self._lease_ms, before
        )

    def _make_core(self, boot_id: str) -> None:
        self.core = CacheNode(
            self.node_id,
            boot_id,
            home_of=self.ring.home,
            slot_of=slot_of,
            lease_ms=self._lease_ms,
            capacity_bytes=self.capacity_bytes,
            started_ms=self._clock_ms(),
            peers=[node_id for node_id in self.peers if node_id != self.node_id],
            takeover_enabled=True,
        )
        self._agent = self.core.agent
        self._store_driver = BackingStoreDriver(
            self.memory,
            self.ring,
            self.node_id,
            boot_id,
            self.core.epoch,
            self._on_store_event,
            self._clock_ms,
            self._transport.peer,
            self._lease_ms,
        )

    # --- lifecycle --------------------------------------------------------------------------

    async def start(self) -> None:
        """Start without waiting for peers or the backing store.

        `readiness` reports what the node is still waiting for.
        """
        self._transport.on_cast(CAST, self._on_cast)
        self._transport.on_link(self._on_link)
        await self.memory.start()
        for node_id in self.peers:
            if node_id != self.node_id and self._transport.peer(node_id) is not None:
                self._on_link(node_id, True, "")
        self._tasks.spawn(self._start_when_agreed(), "cache-start")
        self._tasks.spawn(self._refresh_slots(), "cache-refresh-slots")

    @supervised
    async def _refresh_slots(self) -> None:
        """Periodically restore lost records that name this node as the owner of its hash slots.

        Each key belongs to a hash slot. The backing store records each slot's owner, but can lose
        that record, for example by eviction. This node restores records only while it holds its
        ownership lease, which guarantees that no other node has taken over its slots.
        """
        while True:
            await asyncio.sleep(aligned_delay_s(SLOT_REFRESH_INTERVAL_S))
            self._apply_configured_nodes()
            serving = self.core.handover.stage is Stage.SERVING and not self._failure
            now_ms, ownership_lease = self._clock_ms(), self.core.ownership
            has_lease = ownership_lease is not None and now_ms < ownership_lease.until_ms
            if serving and has_lease and not self.core.directory.unavailable_reason(now_ms):
                await self._store_driver.refresh_next_slots(self.core.handover.replaced_homes)

    @supervised
    async def _start_when_agreed(self) -> None:
        """Wait until all cache nodes have the same peer list, and then start serving.

        While other nodes are still starting, client requests wait. If a node has a different list,
        client requests fail with 503 instead, because only an administrator can fix the mismatch.
        """
        while not self._agreement.can_start():
            problem = self._agreement.problem()
            if problem:
                self._inbox = [event for event in self._inbox if isinstance(event, _PEER_EVENTS)]
                self._complete_all(
                    CacheResult(0, 503, "unavailable", problem, retry_after_ms=1_000)
                )
            await asyncio.sleep(POLL_INTERVAL_S)
        self._agreement.started = True
        self._schedule()

    async def hand_over(self) -> None:
        """Before a graceful shutdown, ask another cache node to serve the keys that this node owns.

        The wait for that node is bounded.
        """
        await self._tasks.stop()
        await self._hand_over_keys()
        if self.is_running and not self.core.handover.successor:
            await self._drain()
        await self.waits.close()

    async def _hand_over_keys(self) -> None:
        if not self.is_running:
            return
        handover = self.core.handover
        if self.core.peers.has_store and handover.is_serving(self._clock_ms()):
            await self._store_driver.renew_slots()
        self._inbox.append(Leave())
        self._cycle()
        if not self.core.directory.slots_acquired:
            # Stop acquiring slots, or a retry would take the slots back from the successor
            await self._store_driver.stop()
        if handover.stage is not Stage.DONE:
            self.memory.renounce()
        deadline = self._loop.time() + limits.CACHE_HAND_OVER_MS / 1000 + POLL_INTERVAL_S
        # Polling is acceptable here: the wait is bounded and rare.
        while handover.stage is not Stage.DONE and self._loop.time() < deadline:
            if self._failure or (handover.successor and not self.core.peers.has_store):
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        if handover.successor:
            log.info("%s serves this node's keys until it is back", handover.successor)
        else:
            log.info("no node took over; any remaining node takes the keys as after a crash")

    async def _drain(self) -> None:
        """Reject new cache operations from any node, and wait a bounded time for running ones."""
        self.core.close("this node is shutting down or restarting", self._clock_ms())
        self._inbox.append(Tick())
        if self._agreement.started:
            self._cycle()
        deadline = self._loop.time() + limits.CACHE_HAND_OVER_MS / 1000
        # Polling is acceptable here: the wait is bounded and rare.
        while self.core.is_busy and self._loop.time() < deadline:
            if not self.core.peers.has_store:
                break
            await asyncio.sleep(POLL_INTERVAL_S)

    async def stop(self) -> None:
        """Stop serving, fail all open requests with 504, and close the backing store."""
        self._stopped = True
        await self.waits.close()
        await self._tasks.stop()
        await self._store_driver.stop()
        if self._timer is not None:
            self._timer.cancel()
        self._complete_all(INTERRUPTED)
        await self.memory.stop()

    @essential
    async def _recover_from_failover(self) -> None:
        """Recover after another process has taken over this node's keys in the backing store.

        Usually another node took over because this node was unresponsive. In that case, restart the
        coherence state machine, which takes the keys back. If the other process has the same node
        id as this one, only log an error.
        """
        reason = self.core.directory.withdrawal_reason
        owner = await self._store_driver.owner()
        if owner == self.node_id:
            log.error("this home withdraws: %s; restart this node if it is the right one", reason)
            return
        log.warning(
            "this node was silent and lost its keys (now served by %s): restarting the cache",
            owner or "no node",
        )
        # An added node may have taken the slots, so a postponed peer list must not wait any longer.
        nodes = self._target_nodes = self._configured_nodes
        await self._restart(None if nodes == self.peers.keys() else nodes)

    def reset(self, reason: str) -> None:
        """Stop serving at once, and start again with an empty cache."""
        self._stop_serving(reason)
        log.error("%s", reason)
        if self._restart_task is not None:
            self._restart_task.cancel()
        self._restart_task = self._tasks.spawn(self._restart(self._target_nodes), "cache-restart")

    def set_nodes(self, nodes: Collection[str]) -> None:
        """Change this node's list of cache nodes (CACHE_PEERS).

        The new list takes effect once every node on it has been given the same list. Until then,
        the nodes that still have the old list serve all keys. If this node is not in `nodes`, it
        stops serving.
        """
        self._configured_nodes = frozenset(nodes)
        self._apply_configured_nodes()

    def _apply_configured_nodes(self) -> None:
        """Switch to the configured list of cache nodes.

        If this node is already serving, postpone the switch until every added node is connected.
        Otherwise the keys that move to the added nodes would be unavailable. Do not postpone it
        while a live peer is unreachable, because that peer may have switched already, or while this
        node lacks the store and keeps a peer that has switched from serving.
        """
        nodes = self._configured_nodes
        new = nodes - self._target_nodes - {self.node_id}
        must_wait = self._agreement.started and not all(map(self._transport.peer, new))
        routes, now_ms = self._agent.routes, self._clock_ms()
        is_split = any(routes.unreachable_owner(home, now_ms) for home in routes.elsewhere)
        has_switched = any(map(self._agreement.conflicting_list, self.peers))
        if is_split or (has_switched and not self.core.peers.has_store):
            must_wait = False
        if self._target_nodes == nodes or must_wait or self._stopped:
            return
        self._target_nodes = nodes
        if self._restart_task is not None:
            self._restart_task.cancel()
        self._restart_task = self._tasks.spawn(self._reconfigure(nodes), "cache-reconfigure")

    @essential
    async def _reconfigure(self, nodes: Collection[str]) -> None:
        log.info("the cache nodes are now %s: restarting the cache", ", ".join(sorted(nodes)))
        await self._hand_over_keys()
        self._rejecting = True
        await self._drain()
        await self._restart(nodes)

    @essential
    async def _restart(self, nodes: Collection[str] | None = None) -> None:
        """Replace the coherence state machine with an empty one, as if the process had restarted.

        If a new peer list is given in `nodes`, serving resumes only after all cache nodes agree on
        that list.
        """
        await asyncio.sleep(NEAR_EXPIRY_S)  # let the clients' near-cache copies expire
        boot_id = secrets.token_hex(16)
        cache_list = None
        if nodes is not None:
            cache_list = make_peer_list(nodes)
            self._set_peers(nodes, cache_list)
        self._transport.reconnect_as(boot_id, cache_list)
        self._inbox.append(LinkDown(self.node_id))
        self._cycle()  # any request that is still open after this cycle was never sent
        self._store_driver.retire()
        counters = self._agent.counters
        self._make_core(boot_id)
        self.near.attach(self.core.near)
        for name in counters.__struct_fields__:
            setattr(self._agent.counters, name, getattr(counters, name))
        self._inbox.clear()
        self._complete_all(RESTARTING)
        self._restart_task = None
        self._rejecting = False
        self._failure = ""
        if self._agreement.started:
            self._schedule()
        elif not self._tasks.is_running("cache-start"):
            self._tasks.spawn(self._start_when_agreed(), "cache-start")

    def _complete_all(self, result: CacheResult) -> None:
        for future in self._pending.values():
            if not future.done():
                future.set_result(result)
        self._pending.clear()
        for on_result in self._callbacks.values():
            self._loop.call_soon(on_result, result)
        self._callbacks.clear()

    # --- events in --------------------------------------------------------------------------

    def _new_request(self) -> tuple[int, asyncio.Future[CacheResult]]:
        """Register a client request, and return its id and the future for its result.

        If this node is not accepting requests, the id is 0 and the future already holds an error
        result. The caller must not enqueue the request in that case.
        """
        future: asyncio.Future[CacheResult] = self._loop.create_future()
        if self._stopped or self._failure or self._rejecting or self.is_isolated:
            future.set_result(self._refusal())
            return 0, future
        ref = self._next_ref
        self._next_ref += 1
        self._pending[ref] = future
        return ref, future

    def _refusal(self) -> CacheResult:
        if self._rejecting:
            return RESTARTING
        return SHUTTING_DOWN if self._stopped or self._failure else ISOLATED_RESULT

    def start_put(
        self, key: str, value: bytes, content_type: str, ttl_ms: int, on_result: OnResult
    ) -> None:
        """Queue an unconditional put, which needs no future. The caller must then call `flush`.

        `on_result` is never called before this method returns. A `ttl_ms` of 0 means no expiry.
        """
        if self._stopped or self._failure or self._rejecting or self.is_isolated:
            self._loop.call_soon(on_result, self._refusal())
            return
        ref = self._next_ref
        self._next_ref += 1
        self._callbacks[ref] = on_result
        self._inbox.append(Write(ref, key, PUT, value, content_type, ttl_ms))

    def flush(self) -> None:
        """Start the queued puts: at once if the core is idle, or else with this iteration's."""
        is_busy = self._scheduled or self._in_callbacks or self._agent.pending_count
        if is_busy or not self._agreement.started:
            self._schedule()
        else:
            self._cycle()

    def now_ms(self) -> int:
        return self._clock_ms()

    @property
    def is_running(self) -> bool:
        """True while the core processes events."""
        return self._agreement.started and not (self._failure or self._stopped)

    def notify(self, event: Event) -> None:
        if self.is_running:
            self._enqueue(event)

    def _enqueue(self, event: Event) -> None:
        self._inbox.append(event)
        self._schedule()

    def _on_store_event(self, event: Event) -> None:
        """Queue a result of the backing store. Start its cycle in this iteration if possible."""
        self._inbox.append(event)
        if self._scheduled or not self._agreement.started:
            return
        # The driver emits StoreRead from the callback of a future, so never during a cycle.
        if type(event) is StoreRead and self.core.directory.open_transactions == 1:
            self._cycle()
        elif type(event) is StoreWritten and self.memory.call_after_batch(self._cycle):
            self._scheduled = True
        else:
            self._schedule()

    def _schedule(self) -> None:
        if not self._scheduled and not self._stopped and self._agreement.started:
            self._scheduled = True
            self._loop.call_soon(self._cycle)

    def _on_cast(self, peer: Peer, body: bytes) -> None:
        if peer.node_id not in self.peers:
            return
        for message in _decoder.decode(body):
            self._inbox.append(Receive(peer.node_id, peer.boot_id, message))
        self._schedule()

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        self._apply_configured_nodes()
        if up and self._agreement.must_stop_for(node_id) and not self._failure:
            self.reset(self._agreement.problem())
        if node_id not in self.peers or (
            up and self._agreement.conflicting_list(node_id) is not None
        ):
            return
        peer = self._transport.peer(node_id) if up else None
        if peer is None:
            self._enqueue(LinkDown(node_id))
            return
        self._enqueue(LinkUp(node_id, peer.boot_id))

    # --- the cycle --------------------------------------------------------------------------

    def _cycle(self) -> None:
        """Pass all queued events to the coherence state machine, and run the I/O it requests."""
        self._scheduled = False
        if self._stopped or self._failure:
            self._inbox.clear()  # peers keep sending, so the inbox would grow without bound
            return
        now_ms = self._clock_ms()
        events, self._inbox = self._inbox, []
        had_events = bool(events)
        # The timer tracks the next deadline. Only near caches move it between cycles.
        may_be_due = self._timer is None or now_ms >= self._timer_ms or self.core.near.busy
        if may_be_due and now_ms >= self.core.next_deadline_ms():
            stalled_s = self._transport.stalled_s
            events.append(Tick(tuple(n for n in self.peers if stalled_s(n) < IN_TRANSIT_S)))
        try:
            results = self._execute(self.core.step(events, now_ms), now_ms)
        except Exception as error:
            self._fail(error)
            return
        self._plan_tick(now_ms, had_events=had_events)
        if self.core.directory.withdrawal_reason:
            self._recover_if_replaced()
        if results:
            self._call_back(results)

    def _plan_tick(self, now_ms: int, *, had_events: bool) -> None:
        """Set the timer to the core's next deadline, or to TIMER_SLACK_MS under load."""
        is_frequent = had_events and now_ms - self._events_ms < TIMER_SLACK_MS
        if had_events:
            self._events_ms = now_ms
        if not is_frequent or self._timer is None or self.core.near.busy:
            self._set_timer(self.core.next_deadline_ms(), now_ms)
        if is_frequent and now_ms + TIMER_SLACK_MS < self._timer_ms:
            self._set_timer(now_ms + TIMER_SLACK_MS, now_ms)

    def _recover_if_replaced(self) -> None:
        if self.core.handover.stage is Stage.SERVING and self._restart_task is None:
            self._restart_task = self._tasks.spawn(self._recover_from_failover(), "cache-restart")

    def _call_back(self, results: list[CacheResult]) -> None:
        """Pass the results of puts to their callbacks, which may queue further requests."""
        self._in_callbacks = True
        try:
            for result in results:
                if (on_result := self._callbacks.pop(result.ref, None)) is not None:
                    on_result(result)
        finally:
            self._in_callbacks = False

    def _execute(self, effects: list[Effect], now_ms: int) -> list[CacheResult]:
        """Run the core's effects, and return the results that belong to callbacks."""
        outboxes: dict[str, list[CacheMessage]] = {}
        results = []
        self.memory.cork()
        for effect in effects:
            if type(effect) is CacheResult:
                if effect.ref in self._callbacks:
                    results.append(effect)
                    continue
                future = self._pending.pop(effect.ref, None)
                if future is not None and not future.done():
                    future.set_result(effect)
                elif effect.claim:  # the client has disconnected, so release its load lease
                    self._enqueue(ReleaseLoadLease(effect.key, effect.claim))
            elif type(effect) is Send:
                outboxes.setdefault(effect.peer, []).append(effect.message)
            elif type(effect) is InvalidateNearCopy:
                self.near.notify(effect)
            else:
                self._store_driver.execute(effect, now_ms)
        self.memory.flush()
        for peer, messages in outboxes.items():
            for body in _encode_batches(messages):
                self._transport.cast(peer, CAST, body)
        return results

    def _set_timer(self, due_ms: int, now_ms: int) -> None:
        """Make sure that a cycle runs no later than `due_ms`. Running early is harmless."""
        if due_ms >= self._timer_ms or due_ms >= FOREVER_MS:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_ms = due_ms
        delay_s = max(1, due_ms - now_ms) / 1000
        self._timer = self._loop.call_later(delay_s, self._on_timer)

    @essential
    def _on_timer(self) -> None:
        """Run a cycle if a deadline has passed. Otherwise just wait for the next deadline."""
        self._timer = None
        self._timer_ms = FOREVER_MS
        now_ms, due_ms = self._clock_ms(), self.core.next_deadline_ms()
        if due_ms <= now_ms:
            self._schedule()
        else:
            self._set_timer(due_ms, now_ms)

    def _fail(self, error: Exception) -> None:
        """Stop serving after an internal error in the coherence state machine.

        The error has lost some of the state machine's input or output, so its state can no longer
        be trusted.
        """
        log.critical("coherence core: %s", error, exc_info=error)
        self._loop.call_soon(self.memory.flush)  # The error may have left the store corked.
        cause = f"{type(error).__name__}: {error}".split("\n")[0]
        self._stop_serving(f"the cache has stopped after an internal error: {cause}")

    def _stop_serving(self, reason: str) -> None:
        """Fail all open requests and drop all cached values, so that nothing stale is served."""
        self._failure = reason
        self._complete_all(INTERRUPTED)
        self._agent.drop_all()


def result_at(line: Line, now_ms: int) -> CacheResult:
    """Return the successful read result for a valid cache line."""
    left_ms = line.ttl_left_ms(now_ms)
    return CacheResult(
        0, 200, "", "", line.version, line.value, line.content_type, ttl_left_ms=left_ms
    )


def _encode_batches(messages: list[CacheMessage]) -> list[bytes]:
    """Encode messages as one msgpack array, or as several if one would exceed the size limit."""
    body = _encode(messages)
    if len(body) <= CACHE_CAST_BYTES_MAX or len(messages) == 1:
        return [body]
    half = len(messages) // 2
    return _encode_batches(messages[:half]) + _encode_batches(messages[half:])
