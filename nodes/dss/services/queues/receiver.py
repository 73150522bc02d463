"""The receive path: leasing messages from local partitions and from other nodes.

A receive first tries the partitions that this node leads, unless balancing.py prefers another node.
It then tries the other leaders in round-robin order, with those that were recently empty last. If
it finds nothing and may wait, it becomes a long poll (polls.py).

Messages leased for a client that has cancelled or disconnected are released immediately, so they do
not stay hidden until their visibility timeout.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial
from itertools import repeat
from random import getrandbits
from typing import Any, Final, Protocol, TypeVar

import msgspec

from dss.base.errors import DssError, Indeterminate, NotFound, Unavailable
from dss.base.limits import QUEUES_MAX, RECEIVE_BYTES_MAX, RECEIVE_PARTITIONS_MAX
from dss.core.meta.commands import QueueEntry
from dss.core.queueing.commands import Delivered, Receive
from dss.core.queueing.records import QUEUES_LEVEL
from dss.services.queues.coming import Coming
from dss.services.queues.partitions import AnswerFuture, Answers, Partitions
from dss.services.queues.polls import Poll, Polls
from dss.services.queues.receive_budget import ReceiveBudget
from dss.services.queues.taken import Taken, singly
from dss.services.queues.turns import Turns
from dss.transport.ports import Peer, Transport

log = logging.getLogger("dss.queues")

RECEIVE: Final = "queue.receive"
CALL_TIMEOUT_MS: Final = 5_000
EMPTY_LASTS_S: Final = 1.0
"""How long a node that had no messages is tried last, unless it sends a hint. This equals
polls.RECHECK_INTERVAL_S, the longest that a lost hint can delay a long poll.
"""
HINTS_S: Final = 0.5
"""How long a long poll skips a node that was empty, relying on its hints instead. This is less than
polls.RECHECK_INTERVAL_S, so the periodic recheck queries every node.
"""
FIRST_S: Final = 0.5
"""How long a receive waits for a preferred peer, which may have just failed, before it tries the
local partitions.
"""
REPLY_S: Final = CALL_TIMEOUT_MS / 1_000 - 1.0
"""The deadline for responding to a peer's receive. The peer gives up after CALL_TIMEOUT_MS, so
messages leased later than this are released instead.
"""
GIVE_BACK_PAUSES_S: Final = (0.0, 0.5, 1.0, 2.0, 4.0, 8.0)
"""The delay before each attempt to release undelivered messages. The total outlasts an election."""

Kind = TypeVar("Kind")

_encode = msgspec.msgpack.Encoder().encode


class Ask(msgspec.Struct, frozen=True, array_like=True):
    """The parameters of a receive, and the body of the `queue.receive` call between nodes.

    The called node leases from the partitions that it leads. If `interested` is set, it also sends
    a hint when more messages become visible.
    """

    queue: str
    max: int
    visibility_ms: int | None
    interested: bool
    bytes_max: int = RECEIVE_BYTES_MAX
    """The response size that the requesting node has memory for. Older releases ignore it."""


class Known(Protocol):
    """The part of the metadata view that a long poll needs to detect a deleted queue."""

    queues: dict[str, QueueEntry]


_decode_ask = msgspec.msgpack.Decoder(Ask).decode
_decode_taken = msgspec.msgpack.Decoder(list[Taken]).decode


def as_kind(kind: type[Kind], body: Any) -> Kind:
    """Return a result body as `kind`, converting it if it was decoded from a peer's response."""
    return body if isinstance(body, kind) else msgspec.convert(body, kind)


def unknown_queue(name: str) -> NotFound:
    """Return the 404 error for a queue that does not exist."""
    error = NotFound(f"queue {name!r} does not exist: create it with PUT /v1/queues/{name}")
    error.code = "unknown_queue"
    return error


class Receiver:
    """Serves the receives of this node's clients, and the `queue.receive` calls of its peers."""

    def __init__(
        self,
        transport: Transport,
        partitions: Partitions,
        polls: Polls,
        budget: ReceiveBudget,
        node_id: str,
    ) -> None:
        self._budget = budget
        self._transport = transport
        self._partitions = partitions
        self._polls = polls
        self._me = node_id
        self._claimed: dict[tuple[int, str], int] = {}
        """The number of messages reserved by receives in progress, by (partition, queue)."""
        self._coming: dict[tuple[int, str], Coming] = {}
        """The sends that are proposed but not yet applied, by (partition, queue)."""
        self._turns = Turns(partitions)
        self._asked = 0
        self._empty_s: dict[str, dict[str, float]] = {}
        """queue -> node -> the time of the last request that found no messages there."""
        self._giving_back: dict[asyncio.Task[None], None] = {}
        polls.on_hint(self._hinted)

    def start(self) -> None:
        self._transport.on_call(RECEIVE, self._on_receive)

    def stop(self) -> None:
        for task in self._giving_back:
            task.cancel()

    async def receive(
        self, ask: Ask, wait_ms: int, known: Known, gone: Callable[[], bool]
    ) -> list[Taken]:
        """Lease messages as described in `QueueService.receive`.

        A long poll uses `registry` to detect that its queue was deleted.
        """
        taken = await self._ask_first(ask) or await self._collect(ask)
        if not taken:
            if wait_ms:
                taken = await self._poll(ask, wait_ms, known, gone)
            else:
                taken = await self._ask_others(ask, None)
        if taken and gone():
            self.give_back(ask.queue, taken)
            return []
        return taken

    async def _poll(
        self, ask: Ask, wait_ms: int, known: Known, gone: Callable[[], bool]
    ) -> list[Taken]:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + wait_ms / 1_000
        poll = self._polls.begin(ask.queue, gone)
        try:
            while not gone():
                poll.arm()
                hinted, poll.hinted = poll.hinted, None
                taken = await self._collect(ask) or await self._ask_others(ask, hinted)
                if taken or not await _woken(poll, deadline_s - loop.time()):
                    return taken
                if ask.queue not in known.queues:
                    raise unknown_queue(ask.queue)
            return []
        finally:
            self._polls.end(ask.queue, poll)
            # Pass any wake-up that this poll did not use on to the next poll.
            self._pass_on(ask.queue)

    def _take(self, ask: Ask) -> list[tuple[int, asyncio.Future[Answers]]]:
        """Propose receives for up to `request.max` messages in the partitions that this node leads.

        Each partition's share is limited to the messages that other receives have not reserved.
        This avoids wasted log entries, and keeps the total within `request.max`.
        """
        wanted = ask.max
        shares: list[tuple[int, int]] = []
        for partition in self._turns.here(ask.queue):
            share = min(wanted, self._available(partition, ask.queue))
            if share > 0:
                shares.append((partition, share))
                wanted -= share
                if wanted == 0 or len(shares) == RECEIVE_PARTITIONS_MAX:
                    break
        if not shares:
            return []
        bytes_max = min(ask.bytes_max, self._budget.allowance()) // len(shares)
        return [(p, self._take_from(p, share, ask, bytes_max)) for p, share in shares]

    def _take_from(
        self, partition: int, share: int, ask: Ask, bytes_max: int
    ) -> asyncio.Future[Answers]:
        key = (partition, ask.queue)
        self._claimed[key] = self._claimed.get(key, 0) + share
        mark = getrandbits(62)
        mean_size = self._partitions.machines[partition].mean_size(ask.queue)
        self._budget.charge(min(bytes_max, share * mean_size))
        command = Receive(ask.queue, share, ask.visibility_ms, bytes_max, mark)
        future = self._partitions.submit(partition, command)

        def unclaim(answer: asyncio.Future[Answers]) -> None:
            machine = self._partitions.machines.get(partition)  # The partition may have moved away.
            unknown = not answer.cancelled() and answer.result()[0] == Indeterminate.status
            if unknown and machine is not None:
                machine.abandon_receive(mark)
            left = self._claimed[key] - share
            if left:
                self._claimed[key] = left
            else:
                del self._claimed[key]
            if partition in self._partitions.led:
                self.became_ready(ask.queue, partition)

        future.add_done_callback(unclaim)
        return future

    def _available(self, partition: int, queue: str) -> int:
        """Return the number of visible or in-flight messages that no receive has reserved."""
        ready = self._partitions.machines[partition].ready(queue)
        coming = self._coming.get((partition, queue))
        if coming is not None:
            ready += coming.total(asyncio.get_running_loop().time())
        return ready - self._claimed.get((partition, queue), 0) if ready else 0

    def propose(
        self, queue: str, partition: int, count: int, send: Callable[[], AnswerFuture]
    ) -> AnswerFuture:
        """Call `send`, which proposes `count` messages to a partition that this node leads.

        Long polls are woken first, so that they propose their receives in the next event-loop
        iteration, before the engine cycle that `send` schedules. One log write then holds both the
        messages and their leases. If the send fails, the receives find nothing and keep waiting.
        """
        key, clock = (partition, queue), asyncio.get_running_loop().time
        coming = self._coming.get(key)
        if coming is None:
            coming = self._coming[key] = Coming()
        expected = coming.expect(count, clock())
        self.became_ready(queue, partition)
        answer = expected.answer = send()

        def over(_: AnswerFuture) -> None:
            if not coming.total(clock()) and self._coming.get(key) is coming:
                del self._coming[key]

        answer.add_done_callback(over)
        return answer

    async def _collect(self, ask: Ask) -> list[Taken]:
        """Lease messages from the partitions that this node leads."""
        takes = self._take(ask)
        if not takes:
            return []
        if len(takes) == 1:
            taken = partial(_taken_from, takes[0][0])
            return taken(await self._unless_gone(ask.queue, takes[0][1], taken))
        partitions = [partition for partition, _ in takes]
        answers = asyncio.gather(*(future for _, future in takes))
        return _taken(
            partitions, await self._unless_gone(ask.queue, answers, partial(_taken, partitions))
        )

    async def _unless_gone(
        self, queue: str, answer: asyncio.Future[Kind], taken: Callable[[Kind], list[Taken]]
    ) -> Kind:
        """Await a pending lease. If the caller is cancelled, release the messages when they arrive.

        They would otherwise stay hidden until their visibility timeout.
        """
        try:
            return await asyncio.shield(answer)
        except asyncio.CancelledError:
            answer.add_done_callback(partial(self._came_late, queue, taken))
            raise

    def _came_late(
        self, queue: str, taken: Callable[[Kind], list[Taken]], answer: asyncio.Future[Kind]
    ) -> None:
        if not answer.cancelled() and answer.exception() is None:
            self.give_back(queue, taken(answer.result()))

    def give_back(self, queue: str, taken: Iterable[Taken]) -> None:
        """Release undelivered messages in the background, without counting an attempt."""
        deliveries: dict[int, list[tuple[int, int]]] = {}
        for one in singly(taken):
            delivery = (one.delivered.sequence, one.delivered.deliveries)
            deliveries.setdefault(one.partition, []).append(delivery)
        for partition, some in deliveries.items():
            work = self._release(partition, queue, tuple(some))
            task = asyncio.get_running_loop().create_task(work)
            self._giving_back[task] = None
            task.add_done_callback(self._giving_back.pop)

    async def _release(
        self, partition: int, queue: str, deliveries: tuple[tuple[int, int], ...]
    ) -> None:
        """Release deliveries, retrying transient errors. A duplicate release has no effect."""
        for pause_s in GIVE_BACK_PAUSES_S:
            await asyncio.sleep(pause_s)
            status, _ = await self._partitions.release(partition, queue, deliveries)
            if status not in (429, 503, 504):
                return

    def became_ready(self, queue: str, partition: int) -> None:
        """Wake the long polls of `queue` for unreserved messages in a partition led here."""
        if self._polls.anybody(queue) and (count := self._available(partition, queue)) > 0:
            self._polls.ready(queue, count)

    def _pass_on(self, queue: str) -> None:
        """Wake the long polls of `queue` for unreserved messages in any partition led here."""
        if not self._polls.anybody(queue):
            return
        count = sum(max(0, self._available(p, queue)) for p in self._partitions.led)
        if count:
            self._polls.ready(queue, count)

    async def _ask_others(self, ask: Ask, hinted: str | None) -> list[Taken]:
        """Try the other partition leaders one at a time, until one returns messages.

        A long poll skips nodes that will send a hint, so that local messages do not wait for those
        round trips.

        Raises:
            Unavailable: this node leads no partition, and no other node responded.
        """
        if ask.interested and hinted is None and self._all_will_hint(ask.queue):
            return []
        answered = bool(self._partitions.led)
        for node in self._order(ask.queue, hinted):
            if ask.interested and node != hinted and self._will_hint(ask.queue, node):
                answered = True
                continue
            taken = await self._ask_one(node, ask)
            if taken:
                return taken
            answered = answered or taken is not None
        if not answered:
            raise Unavailable(
                f"{self._me} leads no partition and reaches no node that does; nothing was "
                "received",
                retry_after_ms=1_000,
            )
        return []

    async def _ask_first(self, ask: Ask) -> list[Taken]:
        """Lease from the peer that receive balancing prefers, if there is one and it is prompt."""
        node = self._turns.elsewhere(ask.queue) or self._turns.fullest(ask.queue, ask.max)
        if node is None:
            return []
        try:
            async with asyncio.timeout(FIRST_S):
                return await self._ask_one(node, ask) or []
        except TimeoutError:
            return []

    async def _ask_one(self, node: str, ask: Ask) -> list[Taken] | None:
        """Lease messages from one peer. Return None if the call fails."""
        asked_s = asyncio.get_running_loop().time()
        try:
            request = _encode(msgspec.structs.replace(ask, bytes_max=self._budget.allowance()))
            call = self._transport.call(node, RECEIVE, request, CALL_TIMEOUT_MS)
            response = await self._unless_gone(ask.queue, call, _of_bytes)
        except DssError as error:
            log.debug("receive from %s: %s", node, error.message)
            return None
        self._budget.charge(len(response))
        taken = _of_bytes(response)
        if not taken:
            self._had_nothing(ask.queue, node, asked_s)
        return taken

    def _order(self, queue: str, hinted: str | None) -> list[str]:
        """Order the peers to try: `hinted` first, then round-robin, recently empty ones last."""
        nodes = list(self._partitions.leaders())
        if not nodes:
            return nodes
        self._asked += 1
        turn = self._asked % len(nodes)
        nodes = nodes[turn:] + nodes[:turn]
        empty_s = self._empty_s.get(queue)
        if empty_s is None and hinted is None:
            return nodes
        old_s = asyncio.get_running_loop().time() - EMPTY_LASTS_S
        times_s = empty_s or {}
        nodes.sort(key=lambda node: (node != hinted, times_s.get(node, old_s) > old_s))
        return nodes

    def _all_will_hint(self, queue: str) -> bool:
        """Return True if every peer will send a hint, so that none needs to be queried."""
        others = self._polls.others()
        return bool(others) and all(self._will_hint(queue, node) for node in others)

    def _will_hint(self, queue: str, node: str) -> bool:
        """Return True if `node` was recently empty and knows that this node has long polls."""
        asked_s = self._empty_s.get(queue, {}).get(node)
        told_s = self._polls.told_s(queue)
        if asked_s is None or told_s is None or asked_s < told_s:
            return False
        return asyncio.get_running_loop().time() - asked_s < HINTS_S

    def _had_nothing(self, queue: str, node: str, asked_s: float) -> None:
        empty_s = self._empty_s.get(queue)
        if empty_s is None:
            if len(self._empty_s) >= QUEUES_MAX:
                # Bound the size, as entries of deleted or idle queues pile up. Losing entries only
                # makes the order of peers less efficient.
                self._empty_s.clear()
            empty_s = self._empty_s[queue] = {}
        empty_s[node] = asked_s

    def _hinted(self, queue: str, node: str) -> None:
        """Forget that `node` was empty, because it has sent a hint."""
        empty_s = self._empty_s.get(queue)
        if empty_s is not None:
            empty_s.pop(node, None)

    def _on_receive(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        ask = _decode_ask(body)
        if ask.interested:
            self._polls.interested(peer.node_id, ask.queue)
        takes = self._take(ask)
        if not takes:
            reply(200, _encode([]))
            return

        loop = asyncio.get_running_loop()
        until_s = loop.time() + REPLY_S

        def done(answers: asyncio.Future[list[Answers]]) -> None:
            if answers.cancelled():
                return
            taken = _taken([p for p, _ in takes], answers.result())
            if loop.time() > until_s or self._transport.peer(peer.node_id) is not peer:
                self.give_back(ask.queue, taken)
                taken = []
            reply(200, _encode(taken if peer.feature_level >= QUEUES_LEVEL else singly(taken)))

        asyncio.gather(*(future for _, future in takes)).add_done_callback(done)


async def _woken(poll: Poll, wait_s: float) -> bool:
    """Wait up to `wait_s` for the poll to be woken. Return False on timeout."""
    if wait_s <= 0:
        return False
    try:
        async with asyncio.timeout(wait_s):
            await poll.woken
    except TimeoutError:
        return False
    return True


def _of_bytes(body: bytes) -> list[Taken]:
    return _decode_taken(body)


def _taken(partitions: list[int], answers: list[Answers]) -> list[Taken]:
    """Combine the messages of several partitions' results, skipping the failed ones.

    If a failed receive is applied later after all, its messages are released (see `Receive.mark`).
    """
    taken: list[Taken] = []
    for partition, answer in zip(partitions, answers, strict=True):
        taken += _taken_from(partition, answer)
    return taken


def _taken_from(partition: int, answer: Answers) -> list[Taken]:
    status, body = answer
    if status >= 400 or not body:
        return []
    if not isinstance(body[0], Delivered):  # The result was decoded from a peer's response.
        body = msgspec.convert(body, list[Delivered])
    return list(map(Taken, repeat(partition), body))
