"""One cache node's process: a coherence core from its beginning to its end, and the next one.

Events (clients' misses and writes, peers' casts, answers of main memory) wait in an inbox; the
first one schedules a cycle, which steps the core once with all of them. What goes to one peer in a
cycle travels as one cast.

What must not live here: the protocol (core/mesi), what clients may ask (service.py).
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Collection, Iterable
from typing import Final

import msgspec

from dss.base import limits
from dss.base.clock import boottime_ms
from dss.base.levels import CACHE_HAND_OVER_LEVEL
from dss.core.mesi.effects import (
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
    Tick,
)
from dss.core.mesi.handover import Stage
from dss.core.mesi.messages import CacheMessage
from dss.core.mesi.node import CacheNode
from dss.core.ring.ring import Ring, slot_of
from dss.memory.ports import Memory
from dss.services.cache.agreement import LOOK_S, Agreement, list_of
from dss.services.cache.memory_work import TEND_EVERY_S, MemoryWork
from dss.services.cache.near import NearStreams
from dss.topology.nodes import NodeConfig
from dss.transport.ports import CacheList, Peer, Transport

log = logging.getLogger("dss.cache")

CAST: Final = "cache"
NEAR_ENDS_S: Final = 1.1 * limits.CACHE_NEAR_MS / 1000
"""Clients read no near copy any more that was not renewed for so long."""
_OF_PEERS: Final = (LinkUp, LinkDown, Receive)
SHUT_DOWN: Final = CacheResult(0, 503, "unavailable", "the node is stopping", retry_after_ms=500)
CUT_SHORT: Final = CacheResult(
    0, 504, "indeterminate", "the node ended meanwhile; a write may or may not have happened"
)
"""For what was under way."""
BEGINS_ANEW: Final = CacheResult(0, 503, "unavailable", "the node begins anew", retry_after_ms=500)

_encode = msgspec.msgpack.Encoder().encode
_messages: msgspec.msgpack.Decoder[list[CacheMessage]] = msgspec.msgpack.Decoder(list[CacheMessage])


class CacheProcess:
    """See the module.

    Args:
        transport: links to the other cache nodes.
        memory: not started yet; this service starts and stops it.
        config: `node_id`, `cache_peers`, `cache_capacity_mib`, `cache_lease_ms`.
        boot_id: of this process, the one that peers see on the link.
        cache_list: see agreement.py.
        clock_ms: CLOCK_BOOTTIME in ms.
    """

    def __init__(
        self,
        transport: Transport,
        memory: Memory,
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
        self._level = config.feature_level_max
        self._lease_ms = config.cache_lease_ms
        self._older: dict[str, None] = {}
        """Cache nodes that had no feature level 3 when their link last came up."""
        self._peers: dict[str, None] = {}
        self._wanted = frozenset(peer.id for peer in config.cache_peers)
        self._listed = self._wanted
        """The newest list; it is wanted when its new nodes are there."""
        self._use(self._wanted, cache_list)
        self._beginning: asyncio.Task[None] | None = None
        self._tending: asyncio.Task[None] | None = None
        self._make_core(boot_id)
        self.near = NearStreams(
            self.core.near,
            lambda: self.knows_claims and not (self._failed or self._stopped or self._coming_back),
            self._schedule,
            clock_ms,
        )
        self._inbox: list[Event] = []
        self._scheduled = False
        self._answers: dict[int, asyncio.Future[CacheResult]] = {}
        self._next_ref = 1
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = FOREVER_MS
        self._failed = ""
        self._refuses = False
        """Clients' requests, while those from before are still answered."""
        self._coming_back: asyncio.Task[None] | None = None
        self._stopped = False
        self._loop = asyncio.get_running_loop()

    def _use(self, nodes: Iterable[str], cache_list: CacheList) -> None:
        before, self._peers = self._peers, dict.fromkeys(nodes)
        self._ring = Ring(self._peers)
        self._agreement = Agreement(
            self._transport, self.node_id, self._peers, cache_list, self._lease_ms, before
        )

    def _make_core(self, boot_id: str) -> None:
        self.core = CacheNode(
            self.node_id,
            boot_id,
            home_of=self._ring.home,
            slot_of=slot_of,
            lease_ms=self._lease_ms,
            capacity_bytes=self.capacity_bytes,
            started_ms=self._clock_ms(),
            peers=[node_id for node_id in self._peers if node_id != self.node_id],
            takeover_enabled=self._level >= CACHE_HAND_OVER_LEVEL,
        )
        self._agent = self.core.agent
        self._memory_work = MemoryWork(
            self.memory,
            self._ring,
            self.node_id,
            boot_id,
            self.core.epoch,
            self._put,
            self._clock_ms,
        )

    # --- life cycle -------------------------------------------------------------------------

    async def start(self) -> None:
        """Begin. Main memory and peers may come later; `readiness` says what is missing."""
        self._transport.on_cast(CAST, self._on_cast)
        self._transport.on_link(self._on_link)
        await self.memory.start()
        for node_id in self._peers:
            if node_id != self.node_id and self._transport.peer(node_id) is not None:
                self._on_link(node_id, True, "")
        self._beginning = self._loop.create_task(self._begin(), name="cache-begin")
        if self._level >= CACHE_HAND_OVER_LEVEL:
            self._tending = self._loop.create_task(self._tend(), name="cache-tend")

    async def _tend(self) -> None:
        """Keep this home's slots in main memory, during its tenure: nobody else has them then."""
        while True:
            await asyncio.sleep(TEND_EVERY_S)
            stays = self.core.handover.stage is Stage.SERVING and not self._failed
            now_ms, tenure = self._clock_ms(), self.core.ownership
            sure = tenure is not None and now_ms < tenure.until_ms
            if stays and sure and not self.core.directory.unavailable_reason(now_ms):
                await self._memory_work.tend_slots()

    async def _begin(self) -> None:
        """Let what has come be worked on as soon as all cache nodes agree on whose keys are whose;
        clients wait for nodes that start, but not for people."""
        while not self._agreement.may_begin():
            problem = self._agreement.problem()
            if problem:
                self._inbox = [event for event in self._inbox if isinstance(event, _OF_PEERS)]
                self._answer_all(CacheResult(0, 503, "unavailable", problem, retry_after_ms=1_000))
            await asyncio.sleep(LOOK_S)
        self._agreement.begun = True
        self._schedule()

    async def hand_over(self) -> None:
        """Before a planned stop: let another cache node serve this one's keys. Bounded."""
        await self._stay()
        await self._leave()

    async def _leave(self) -> None:
        if self._stopped or self._failed or not self._agreement.begun:
            return
        handover = self.core.handover
        if not self.core.directory.unavailable_reason(self._clock_ms()):
            await self._memory_work.renew_slots()
        self._inbox.append(Leave())
        self._cycle()
        if not self.core.directory.slots_acquired:
            await self._memory_work.stop()  # it would take the slots from a stand-in
        if handover.stage is not Stage.DONE:
            self.memory.renounce()
        until = self._loop.time() + limits.CACHE_HAND_OVER_MS / 1000 + LOOK_S
        # Bounded, and once in a process's life.
        while handover.stage is not Stage.DONE and self._loop.time() < until:
            if self._failed:
                break
            await asyncio.sleep(LOOK_S)
        if handover.successor:
            log.info("%s serves this node's keys until it is back", handover.successor)
        else:
            log.info("nobody serves this node's keys until it is back")
            await self._close()

    async def _close(self) -> None:
        """Begin nothing more for any node, and let end what has begun. Bounded."""
        self.core.close("this node stops or begins anew", self._clock_ms())
        self._inbox.append(Tick())
        if self._agreement.begun:
            self._cycle()
        until = self._loop.time() + limits.CACHE_HAND_OVER_MS / 1000
        # Bounded, and seldom done.
        while self.core.is_busy and self._loop.time() < until:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)

    async def stop(self) -> None:
        """Answer what is open with 503, release main memory."""
        self._stopped = True
        await self._stay()
        await self._memory_work.stop()
        if self._timer is not None:
            self._timer.cancel()
        self._answer_all(CUT_SHORT)
        await self.memory.stop()

    async def _come_back(self) -> None:
        """Another process serves this home's keys. If it is another node, which has found this one
        silent, begin anew as a new process would: it claims them back."""
        why = self.core.directory.withdrawn.partition(": ")[2]
        owner = await self._memory_work.owner()
        if owner == self.node_id or self._level < CACHE_HAND_OVER_LEVEL:
            log.error("this home withdraws: %s; restart this node if it is the right one", why)
            return
        log.warning(
            "%s serves this node's keys, which was silent: it begins anew", owner or "nobody"
        )
        await self._begin_anew()

    def use_nodes(self, nodes: Collection[str]) -> None:
        """Serve together with these, once all of them have that list. Until then those that have
        the old one serve all keys. Without this node: serve no more."""
        self._listed = frozenset(nodes)
        self._follow_list()

    def _follow_list(self) -> None:
        """A node that serves waits for those that are new: nobody would serve their keys."""
        nodes = self._listed
        new = nodes - self._wanted - {self.node_id}
        waits = self._agreement.begun and not all(map(self._transport.peer, new))
        if self._wanted == nodes or waits or self._stopped:
            return
        self._wanted = nodes
        if self._coming_back is not None:
            self._coming_back.cancel()
        self._coming_back = self._loop.create_task(self._change(nodes), name="cache-change")

    async def _change(self, nodes: Collection[str]) -> None:
        log.info("%s serve together from now on: this node begins anew", ", ".join(sorted(nodes)))
        await self._leave()
        self._refuses = True
        await self._close()
        await self._begin_anew(nodes)

    async def _begin_anew(self, nodes: Collection[str] | None = None) -> None:
        """As a new process would. With `nodes`, not before they agree."""
        await asyncio.sleep(NEAR_ENDS_S)  # clients' copies are not renewed meanwhile
        boot_id = secrets.token_hex(16)
        cache_list = None
        if nodes is not None:
            cache_list = list_of(nodes)
            self._use(nodes, cache_list)
        self._transport.reconnect_as(boot_id, cache_list)
        self._inbox.append(LinkDown(self.node_id))
        self._cycle()  # what is still open then was never sent
        self._memory_work.retire()
        counters = self._agent.counters
        self._make_core(boot_id)
        self.near.use(self.core.near)
        for name in counters.__struct_fields__:
            setattr(self._agent.counters, name, getattr(counters, name))
        self._inbox.clear()
        self._answer_all(BEGINS_ANEW)
        self._coming_back = None
        self._refuses = False
        self._failed = ""
        if self._agreement.begun:
            self._schedule()
        elif self._beginning is None or self._beginning.done():
            self._beginning = self._loop.create_task(self._begin(), name="cache-begin")

    async def _stay(self) -> None:
        """Begin no more, nor anew: this node stops."""
        for task in (self._beginning, self._coming_back, self._tending):
            if task is not None:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)

    def _answer_all(self, answer: CacheResult) -> None:
        for future in self._answers.values():
            if not future.done():
                future.set_result(answer)
        self._answers.clear()

    @property
    def knows_claims(self) -> bool:
        """Whether this and each cache node seen has feature level 3: claims, TOUCH, tags."""
        return self._level >= CACHE_HAND_OVER_LEVEL and not self._older

    # --- events in --------------------------------------------------------------------------

    def _open(self) -> tuple[int, asyncio.Future[CacheResult]]:
        """A request's number and its answer; 0: it is refused, and must not be put in."""
        future: asyncio.Future[CacheResult] = self._loop.create_future()
        if self._stopped or self._failed or self._refuses:
            future.set_result(BEGINS_ANEW if self._refuses else SHUT_DOWN)
            return 0, future
        ref = self._next_ref
        self._next_ref += 1
        self._answers[ref] = future
        return ref, future

    def _put(self, event: Event) -> None:
        self._inbox.append(event)
        self._schedule()

    def _schedule(self) -> None:
        if not self._scheduled and not self._stopped and self._agreement.begun:
            self._scheduled = True
            self._loop.call_soon(self._cycle)

    def _on_cast(self, peer: Peer, body: bytes) -> None:
        if peer.node_id not in self._peers:
            return
        for message in _messages.decode(body):
            self._inbox.append(Receive(peer.node_id, peer.boot_id, message))
        self._schedule()

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        self._follow_list()
        if up and self._agreement.must_end(node_id) and not self._failed:
            self._end(self._agreement.problem())
            log.error("%s", self._failed)
            if self._coming_back is not None:
                self._coming_back.cancel()
            again = self._begin_anew(self._wanted)
            self._coming_back = self._loop.create_task(again, name="cache-come-back")
        if node_id not in self._peers or (up and self._agreement.theirs(node_id) is not None):
            return
        peer = self._transport.peer(node_id) if up else None
        if peer is None:
            self._put(LinkDown(node_id))
            return
        if peer.feature_level < CACHE_HAND_OVER_LEVEL:
            self._older[node_id] = None
        else:
            self._older.pop(node_id, None)
        level = min(peer.feature_level, self._level)
        self._put(LinkUp(node_id, peer.boot_id, level >= CACHE_HAND_OVER_LEVEL))

    # --- the cycle --------------------------------------------------------------------------

    def _cycle(self) -> None:
        """Step the core with everything that waits; carry its effects out."""
        self._scheduled = False
        if self._stopped or self._failed:
            self._inbox.clear()  # peers go on sending
            return
        now_ms = self._clock_ms()
        events, self._inbox = self._inbox, []
        if now_ms >= self.core.next_deadline_ms():
            events.append(Tick())
        try:
            self._carry_out(self.core.step(events, now_ms), now_ms)
        except Exception as error:
            self._fail(error)
            return
        self._arm(now_ms)
        stays = self.core.handover.stage is Stage.SERVING
        if self.core.directory.withdrawn and stays and self._coming_back is None:
            self._coming_back = self._loop.create_task(self._come_back(), name="cache-come-back")

    def _carry_out(self, effects: list[Effect], now_ms: int) -> None:
        outboxes: dict[str, list[CacheMessage]] = {}
        answers = self._answers
        for effect in effects:
            if isinstance(effect, CacheResult):
                future = answers.pop(effect.ref, None)
                if future is not None and not future.done():
                    future.set_result(effect)
                elif effect.claim:  # its client has gone
                    self._put(ReleaseLoadLease(effect.key, effect.claim))
            elif isinstance(effect, Send):
                outboxes.setdefault(effect.peer, []).append(effect.message)
            elif isinstance(effect, InvalidateNearCopy):
                self.near.tell(effect)
            else:
                self._memory_work.carry_out(effect, now_ms)
        for peer, messages in outboxes.items():
            for body in _bodies(messages):
                self._transport.cast(peer, CAST, body)

    def _arm(self, now_ms: int) -> None:
        """One timer, at the core's next deadline; an early one is harmless."""
        due_ms = self.core.next_deadline_ms()
        if due_ms >= self._timer_ms or due_ms >= FOREVER_MS:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_ms = due_ms
        delay_s = max(1, due_ms - now_ms) / 1000
        self._timer = self._loop.call_later(delay_s, self._fire)

    def _fire(self) -> None:
        self._timer = None
        self._timer_ms = FOREVER_MS
        self._schedule()

    def _fail(self, error: Exception) -> None:
        """Stop serving after a defect: the cycle's events and effects are partly lost."""
        log.critical("coherence core: %s", error, exc_info=error)
        cause = f"{type(error).__name__}: {error}".split("\n")[0]
        self._end(f"the cache has stopped after an internal error: {cause}")

    def _end(self, why: str) -> None:
        """Serve nothing more rather than something wrong."""
        self._failed = why
        self._answer_all(CUT_SHORT)
        self._agent.drop_all()


def _bodies(messages: list[CacheMessage]) -> list[bytes]:
    """One msgpack array, cut in halves while it is larger than a cast should be."""
    body = _encode(messages)
    if len(body) <= limits.CACHE_CAST_BYTES_MAX or len(messages) == 1:
        return [body]
    half = len(messages) // 2
    return _bodies(messages[:half]) + _bodies(messages[half:])
