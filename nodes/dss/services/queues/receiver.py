"""Receives: messages taken out of the partitions this node leads, asked of the others, waited for.

Order: own partitions first (but see turns.py); then the nodes that lead the rest, taking turns,
those that had nothing a moment ago last; then a long poll. What must not live here:
who waits and gets hints (polls.py), queues' existence and everything else a client asks for
(service.py).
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
"""So long a node that had nothing is asked last, unless it hints; as long as a lost hint can
delay a poll (polls.LOOK_ANYWAY_S)."""
HINTS_S: Final = 0.5
"""So long a poll relies on hints alone: less than LOOK_ANYWAY_S, whose look asks everybody."""
FIRST_S: Final = 0.5
"""So long own messages wait for another node's that come first: it may have stopped just now."""
REPLY_S: Final = CALL_TIMEOUT_MS / 1_000 - 1.0
"""Who asked for another node's messages waits for CALL_TIMEOUT_MS: what would come later than this
could come too late."""
GIVE_BACK_PAUSES_S: Final = (0.0, 0.5, 1.0, 2.0, 4.0, 8.0)
"""Before each try to give back what reached nobody: longer than any election."""

Kind = TypeVar("Kind")

_encode = msgspec.msgpack.Encoder().encode


class Ask(msgspec.Struct, frozen=True, array_like=True):
    """`queue.receive`: take from what the asked node leads, and hint when there is more later."""

    queue: str
    max: int
    visibility_ms: int | None
    interested: bool
    bytes_max: int = RECEIVE_BYTES_MAX
    """What the requesting node has memory for. Older releases ignore it."""


class Known(Protocol):
    """The registry, as far as a poll needs it."""

    queues: dict[str, QueueEntry]


_decode_ask = msgspec.msgpack.Decoder(Ask).decode
_decode_taken = msgspec.msgpack.Decoder(list[Taken]).decode


def as_kind(kind: type[Kind], body: Any) -> Kind:
    """A result of this node's machine as it is, one that came over a link converted."""
    return body if isinstance(body, kind) else msgspec.convert(body, kind)


def unknown_queue(name: str) -> NotFound:
    """404 for a queue that nobody has made."""
    error = NotFound(f"queue {name!r} does not exist: create it with PUT /v1/queues/{name}")
    error.code = "unknown_queue"
    return error


class Receiver:
    """The receives of one node. Answers the call `queue.receive` of the others."""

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
        """Messages that receives under way are about to take, per partition and queue."""
        self._coming: dict[tuple[int, str], Coming] = {}
        """Per partition and queue, what is being sent."""
        self._turns = Turns(partitions)
        self._asked = 0
        self._empty_s: dict[str, dict[str, float]] = {}
        """queue -> node -> when it was asked and had nothing."""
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
        """See QueueService.receive; `known` tells when the queue is deleted under a poll."""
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
            # A wake that this poll did not use belongs to the next one.
            self._pass_on(ask.queue)

    def _take(self, ask: Ask) -> list[tuple[int, asyncio.Future[Answers]]]:
        """Begin to take up to `ask.max` out of partitions that this node leads.

        Each is asked for no more than it can have left once the receives under way are served,
        so that no log entry is wasted and together they never give more than `ask.max`.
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
            machine = self._partitions.machines.get(partition)  # it may have moved away
            unknown = not answer.cancelled() and answer.result()[0] == Indeterminate.status
            if unknown and machine is not None:
                machine.give_up(mark)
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
        ready = self._partitions.machines[partition].ready(queue)
        coming = self._coming.get((partition, queue))
        if coming is not None:
            ready += coming.total(asyncio.get_running_loop().time())
        return ready - self._claimed.get((partition, queue), 0) if ready else 0

    def propose(
        self, queue: str, partition: int, count: int, send: Callable[[], AnswerFuture]
    ) -> AnswerFuture:
        """`send` proposes `count` messages in `partition`, which this node leads.

        Who waits for messages wakes first, and asks for them in the loop's next turn: before the
        cycle that `send` schedules. So one write of the log has the messages and their leases. If
        the send fails, the receive finds nothing, and waits on.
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
        """Take out of the partitions that this node leads."""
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
        """Wait for what takes messages. An asker who goes meanwhile leaves them as they were:
        they are given back as soon as they come, not at the end of their leases."""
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
        """Messages that reach nobody: others get them, and that was no try."""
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
        """Until it is done or the leases are over: a second release finds nothing to do."""
        for pause_s in GIVE_BACK_PAUSES_S:
            await asyncio.sleep(pause_s)
            status, _ = await self._partitions.release(partition, queue, deliveries)
            if status not in (429, 503, 504):
                return

    def became_ready(self, queue: str, partition: int) -> None:
        """A message is visible in `partition`, which this node leads: wake who waits for it."""
        if self._polls.anybody(queue) and (count := self._available(partition, queue)) > 0:
            self._polls.ready(queue, count)

    def _pass_on(self, queue: str) -> None:
        if not self._polls.anybody(queue):
            return
        count = sum(max(0, self._available(p, queue)) for p in self._partitions.led)
        if count:
            self._polls.ready(queue, count)

    async def _ask_others(self, ask: Ask, hinted: str | None) -> list[Taken]:
        """Ask the nodes that lead the other partitions, one after another, until one has some.

        A poll passes over those that will hint: what comes here need not wait for their answers.

        Raises:
            Unavailable: this node leads nothing and nobody answered.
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
        """What comes before this node's own messages, if anything does and is soon here."""
        node = self._turns.elsewhere(ask.queue) or self._turns.fullest(ask.queue, ask.max)
        if node is None:
            return []
        try:
            async with asyncio.timeout(FIRST_S):
                return await self._ask_one(node, ask) or []
        except TimeoutError:
            return []

    async def _ask_one(self, node: str, ask: Ask) -> list[Taken] | None:
        """None: it did not answer."""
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
        """Whom to ask: who hinted, then in turn who may have some, then who had nothing."""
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
        """Then it need not be found out which of them lead something."""
        others = self._polls.others()
        return bool(others) and all(self._will_hint(queue, node) for node in others)

    def _will_hint(self, queue: str, node: str) -> bool:
        """`node` knew that this one waits for messages, and had none a moment ago."""
        asked_s = self._empty_s.get(queue, {}).get(node)
        told_s = self._polls.told_s(queue)
        if asked_s is None or told_s is None or asked_s < told_s:
            return False
        return asyncio.get_running_loop().time() - asked_s < HINTS_S

    def _had_nothing(self, queue: str, node: str, asked_s: float) -> None:
        empty_s = self._empty_s.get(queue)
        if empty_s is None:
            if len(self._empty_s) >= QUEUES_MAX:
                # Of queues that are gone, or asked for seldom: a wrong order only costs time.
                self._empty_s.clear()
            empty_s = self._empty_s[queue] = {}
        empty_s[node] = asked_s

    def _hinted(self, queue: str, node: str) -> None:
        """`node` has messages again."""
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
    """Wait for a wake at most `wait_s`; was there one?"""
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
    """Those that failed gave nothing: what they may lease yet is given back (Receive.mark)."""
    taken: list[Taken] = []
    for partition, answer in zip(partitions, answers, strict=True):
        taken += _taken_from(partition, answer)
    return taken


def _taken_from(partition: int, answer: Answers) -> list[Taken]:
    status, body = answer
    if status >= 400 or not body:
        return []
    if not isinstance(body[0], Delivered):  # it came over a link
        body = msgspec.convert(body, list[Delivered])
    return list(map(Taken, repeat(partition), body))
