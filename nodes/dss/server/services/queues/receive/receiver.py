"""The receive path: leasing messages from local partitions and from other nodes.

A receive request first tries the partitions that this node leads, unless balancing.py prefers
another node. It then tries the other leaders, starting with those known to have the oldest
messages. If the request finds nothing and may wait, it becomes a long poll (polls.py).

Messages leased for a client that has cancelled or disconnected are released immediately, so they do
not stay hidden until their visibility timeout.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import repeat
from random import getrandbits
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from dss.base.errors import DssError, Unavailable
from dss.base.ids import FIRST_PARTITION_GROUP
from dss.base.limits import QUEUES_MAX, RECEIVE_BYTES_MAX
from dss.base.tasks import TaskSet
from dss.server.core.machine import Result
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import Delivered, Receive, Release
from dss.server.services.admission.memory import LIGHT_BYTES, TransferMemory
from dss.server.services.queues.payloads import PayloadLoader, is_complete
from dss.server.services.queues.polls import Polls
from dss.server.services.queues.receive.balancing import NO_RANK, Rank, ReceiveBalancer
from dss.server.services.queues.receive.downlinks import (
    GROWTH,
    LEASE_STEPS,
    TICK_S,
    deliveries_of,
    extend_leases,
    next_window,
)
from dss.server.services.queues.receive.receipt_secrets import receipt_secrets
from dss.server.services.queues.receive.unknown_tasks import UnknownTasks
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.scheduler import Scheduler
from dss.server.services.queues.types import Leased, unknown_queue
from dss.server.transport.ports import Peer, Reply, Transport
from dss.server.transport.rpc import Method, stall_timeout

log = logging.getLogger("dss.queues")

RECEIVE_PARTITIONS_MAX: Final = 8
"""How many partitions one receive takes messages from. With one message of the largest size from
each, the response still fits RECEIVE_BYTES_MAX.
"""
CALL_TIMEOUT_MS: Final = 12_000
"""Long enough for a busy peer. A call to a dead peer fails earlier, together with its link."""
EMPTY_PENALTY_S: Final = 1.0
"""After a node returned no messages, receives try that node last for this long, unless it reports
new messages. The value equals polls.RECHECK_INTERVAL_S, which is the longest time that a long poll
is delayed if such a report is lost.
"""
TRUST_HINTS_S: Final = 0.5
"""After a node returned no messages, long polls skip that node for this long, and rely on it to
report new messages. The value is less than polls.RECHECK_INTERVAL_S, so that a long poll's periodic
recheck queries every node.
"""
PREFERRED_PEER_TIMEOUT_S: Final = 0.5
"""When a receive tries another node first, how long it waits for that node before it tries the
local partitions. The other node may have just failed.
"""
SLOW_PEER_S: Final = 5.0
"""After such a timeout, the node is not tried first for this long, because each timeout makes it
lease and release messages for nothing.
"""
REPLY_DEADLINE_SHARE: Final = 0.8
"""After this share of a peer's timeout, the messages for its receive are released instead."""
RELEASE_BACKOFF_S: Final = (0.0, 0.5, 1.0, 2.0, 4.0, 8.0)
"""The delay before each attempt to release leased messages that never reached their client. The
delays add up to more than a leader election takes.
"""


class ReceiveRequest(msgspec.Struct, frozen=True, array_like=True):
    """The parameters of a receive request. Also the body of the `queue.receive` RPC between nodes.

    The node that serves the RPC leases messages from the partitions that it leads. If `interested`
    is set, that node also notifies the calling node when more messages become visible.
    """

    queue: str
    max: int
    visibility_ms: int | None
    interested: bool
    bytes_max: int = RECEIVE_BYTES_MAX
    """The response size that the client's link and its node can take."""
    above: Rank | None = None
    """If set, lease nothing unless a message has a higher rank."""
    with_secret: bool = True
    """Always True. A node of 0.4.0 would otherwise issue receipts that can be guessed."""
    provisional: bool = False
    """See `Receive.provisional`."""
    timeout_ms: int = CALL_TIMEOUT_MS
    """How long the calling node waits."""
    offered: tuple[int, frozenset[int]] | None = None
    """A partition, and the deferred tasks to lease from it (unknown_tasks.py)."""


class RegistryView(Protocol):
    """The cluster's queue definitions, which a long poll checks to detect a deleted queue."""

    queues: dict[str, QueueEntry]


RECEIVE: Final = Method[ReceiveRequest, list[Leased]]("queue.receive", CALL_TIMEOUT_MS)


class Receiver:
    """Serves the receive requests of this node's clients, and its peers' `queue.receive` RPCs."""

    def __init__(
        self,
        transport: Transport,
        partitions: Partitions,
        polls: Polls,
        scheduler: Scheduler,
        budget: TransferMemory,
        payloads: PayloadLoader,
        node_id: str,
        refusal: Callable[[int], DssError | None],
    ) -> None:
        self._refusal = refusal
        self._payloads = payloads
        self._budget = budget
        self._transport = transport
        self._partitions = partitions
        self._polls = polls
        self._me = node_id
        self._scheduler = scheduler
        self._balancer = ReceiveBalancer(partitions)
        self._secrets = receipt_secrets()
        self.unknown_tasks = UnknownTasks(transport, partitions, polls, node_id)
        self._rotation = 0
        self._peer_windows: dict[str, int] = {}
        self._slow_until_s: dict[str, float] = {}
        self._empty_s: dict[str, dict[str, float]] = {}
        """For each queue and peer, the time of the last receive that found no messages on that
        peer.
        """
        self._tasks = TaskSet()
        polls.on_hint(self._on_hint)

    def start(self) -> None:
        # The handler uses callbacks instead of a task, which would delay its response.
        self._transport.on_call(RECEIVE.name, self._on_receive)
        self.unknown_tasks.start()

    def stop(self) -> None:
        self._tasks.cancel()
        self.unknown_tasks.stop()

    async def receive(
        self,
        request: ReceiveRequest,
        wait_ms: int,
        registry: RegistryView,
        disconnected: Callable[[], bool],
        known: Callable[[], Iterable[int]],
        on_wake: Callable[[], None] | None = None,
    ) -> list[Leased]:
        """Lease messages from this or other nodes, waiting up to `wait_ms` for the first one.

        A long poll checks `registry` to detect that its queue was deleted. See also
        `QueueService.receive`.
        """
        leased = (
            await self._receive_offered(request, known)
            or await self._receive_preferred(request)
            or await self._receive_local(request)
        )
        if not leased:
            if wait_ms:
                leased = await self._poll(request, wait_ms, registry, disconnected, known, on_wake)
            else:
                leased = await self._receive_remote(request, None)
        if leased and disconnected():
            self.release_undelivered(request.queue, leased)
            return []
        return leased

    async def _poll(
        self,
        request: ReceiveRequest,
        wait_ms: int,
        registry: RegistryView,
        disconnected: Callable[[], bool],
        known: Callable[[], Iterable[int]],
        on_wake: Callable[[], None] | None,
    ) -> list[Leased]:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + wait_ms / 1_000
        poll = self._polls.begin(request.queue, disconnected)
        poll.known = known
        try:
            while not disconnected():
                self._polls.check_running()
                poll.arm()
                hinted, poll.hinted = poll.hinted, None
                leased = (
                    await self._receive_offered(request, known)
                    or await self._receive_local(request)
                    or await self._receive_remote(request, hinted)
                )
                wait_s = deadline_s - loop.time()
                if leased or wait_s <= 0:
                    return leased
                timer = loop.call_later(wait_s, poll.time_out)
                try:
                    if not await poll.woken:
                        return []
                finally:
                    timer.cancel()
                if request.queue not in registry.queues:
                    raise unknown_queue(request.queue)
                if on_wake is not None:
                    on_wake()
            return []
        finally:
            self._polls.end(request.queue, poll)
            # Pass any wake-up that this poll did not use on to the next poll.
            self._scheduler.wake_remaining(request.queue)

    def _propose_receives(
        self, request: ReceiveRequest
    ) -> list[tuple[int, asyncio.Future[Result]]]:
        """Propose commands that lease up to `request.max` messages in total.

        Only the partitions that this node leads are used. No command asks for messages that other
        pending receive requests will take. This avoids log entries that lease nothing.

        Raises:
            Unavailable: this node doubts its data, so a delivery could repeat a fencing token.
        """
        wanted, queue = request.max, request.queue
        if request.offered is None:
            available = self._scheduler.available(queue)
        else:
            wanted = self.unknown_tasks.promote(queue, *request.offered, wanted)
            available = {request.offered[0]: wanted} if wanted else {}
        order = list(available)
        if len(order) > 1:
            order.sort(key=lambda partition: self._balancer.rank(partition, queue), reverse=True)
        shares: list[tuple[int, int]] = []
        for partition in order[:RECEIVE_PARTITIONS_MAX]:
            if (error := self._refusal(FIRST_PARTITION_GROUP + partition)) is not None:
                raise error
            # Tokens may have accrued since the last log entry.
            throttled = self._partitions.machines[partition].throttled(queue)
            if share := min(wanted, available[partition] + throttled):
                shares.append((partition, share))
                wanted -= share
        if not shares:
            return []
        bytes_max = min(request.bytes_max, self._budget.allowance()) // len(shares)
        pending = []
        for partition, share in shares:
            mean_size = self._partitions.machines[partition].mean_size(queue)
            self._budget.charge(max(mean_size, min(bytes_max, share * mean_size)))
            mark, secret = getrandbits(62), next(self._secrets)
            command = Receive(
                queue, share, request.visibility_ms, bytes_max, mark, secret, request.provisional
            )
            pending.append((partition, self._scheduler.propose_receive(partition, command)))
        return pending

    async def _receive_local(self, request: ReceiveRequest) -> list[Leased]:
        """Lease messages from the partitions that this node leads."""
        if self._budget.is_exhausted():
            await self._budget.wait_for_receive(partial(self._has_large, request.queue))
        pending = self._propose_receives(request)
        if not pending:
            return []
        if len(pending) == 1:
            extract = partial(_leased_from, pending[0][0])
            leased = extract(await self._await_or_release(request.queue, pending[0][1], extract))
        else:
            merge = partial(_merge_leased, [partition for partition, _ in pending])
            results = asyncio.gather(*(future for _, future in pending))
            leased = merge(await self._await_or_release(request.queue, results, merge))
        return leased if is_complete(leased) else await self._read_payloads(request, leased)

    def _has_large(self, queue: str) -> bool:
        machines, partitions = self._partitions.machines, self._scheduler.available(queue)
        return any(machines[each].mean_size(queue) > LIGHT_BYTES for each in partitions)

    async def _read_payloads(self, request: ReceiveRequest, leased: list[Leased]) -> list[Leased]:
        """Complete messages whose payloads are in files. Release them if that is interrupted."""
        queue, clock = request.queue, asyncio.get_running_loop().time
        started_s = clock()
        try:
            complete = await self._payloads.complete(queue, leased)
        except asyncio.CancelledError, DssError:
            self.release_undelivered(queue, leased)
            raise
        self._renew_if_late(request, complete, clock() - started_s)
        return complete

    def _renew_if_late(self, request: ReceiveRequest, leased: list[Leased], delay_s: float) -> None:
        """Restart leases after a delay, because the SDK's consumers count them from arrival."""
        lease_ms = request.visibility_ms
        if lease_ms and delay_s > max(TICK_S, lease_ms / LEASE_STEPS / 1_000):
            extend_leases(self._partitions, request.queue, deliveries_of(leased), lease_ms)

    async def _await_or_release[Kind](
        self, queue: str, future: asyncio.Future[Kind], extract: Callable[[Kind], list[Leased]]
    ) -> Kind:
        """Await `future`, the result of a request that leases messages.

        If the caller is cancelled, release those messages when the result arrives. They would
        otherwise stay hidden until their visibility timeout.
        """
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            future.add_done_callback(partial(self._release_when_done, queue, extract))
            raise

    def _release_when_done[Kind](
        self, queue: str, extract: Callable[[Kind], list[Leased]], future: asyncio.Future[Kind]
    ) -> None:
        if not future.cancelled() and future.exception() is None:
            self.release_undelivered(queue, extract(future.result()))

    def release_undelivered(self, queue: str, leased: Iterable[Leased]) -> None:
        """Make leased messages that never reached their client visible again, in the background.

        The failed delivery does not count toward a message's limit on delivery attempts.
        """
        self.release_deliveries(queue, deliveries_of(leased))

    def release_deliveries(self, queue: str, messages: Iterable[tuple[int, int, int]]) -> None:
        """Do as `release_undelivered` for the result of `deliveries_of`."""
        by_partition: dict[int, list[tuple[int, int]]] = {}
        for partition, sequence, receipt_number in messages:
            by_partition.setdefault(partition, []).append((sequence, receipt_number))
        for partition, deliveries in by_partition.items():
            self._tasks.spawn(self._release(partition, queue, tuple(deliveries)))

    async def _release(
        self, partition: int, queue: str, deliveries: tuple[tuple[int, int], ...]
    ) -> None:
        """Make leased messages visible again, retrying transient errors.

        Releasing the same delivery twice has no effect.
        """
        for delay_s in RELEASE_BACKOFF_S:
            await asyncio.sleep(delay_s)
            release = Release(queue, deliveries, unstarted=True)
            status, _ = await self._partitions.submit(partition, release)
            if status not in (429, 503, 504):
                return

    async def _receive_remote(self, request: ReceiveRequest, hinted: str | None) -> list[Leased]:
        """Try the other partition leaders one at a time, until one returns messages.

        `hinted` is a node that has just reported messages. A long poll skips other
        nodes that recently had no messages, provided that they will report new ones. Waiting for
        their responses would only delay messages that arrive on this node in the meantime.

        Raises:
            Unavailable: this node leads no partition, and no other node responded.
        """
        ranks = self._balancer.peer_ranks(request.queue)
        # A node that is known to have messages may have reported them to a poll that has ended.
        trusts_hints = request.interested and not ranks
        if trusts_hints and hinted is None and self._all_will_hint(request.queue):
            return []
        responded = bool(self._partitions.led)
        for node in self._peer_order(request.queue, hinted, ranks):
            if trusts_hints and node != hinted and self._will_hint(request.queue, node):
                responded = True
                continue
            leased = await self._receive_from(node, request)
            if leased:
                return leased
            responded = responded or leased is not None
        if not responded:
            raise Unavailable(
                f"{self._me} leads no partition and cannot reach a node that does; "
                "nothing was received",
                retry_after_ms=1_000,
            )
        return []

    async def _receive_offered(
        self, request: ReceiveRequest, known: Callable[[], Iterable[int]]
    ) -> list[Leased]:
        """Lease tasks that the client knows, and that other workers have deferred."""
        if request.queue not in self.unknown_tasks.offers:
            return []
        for node, partition, tasks in self.unknown_tasks.matches(request.queue, known()):
            offered, leased = replace(request, offered=(partition, tasks)), None
            if node == self._me:
                leased = await self._receive_local(offered)
            else:
                with suppress(TimeoutError):
                    async with stall_timeout(self._transport, node, PREFERRED_PEER_TIMEOUT_S):
                        leased = await self._receive_from(node, offered)
            if leased:
                self._polls.wake_for_tasks(request.queue, set(tasks))  # There may be more.
                return leased
        return []

    async def _receive_preferred(self, request: ReceiveRequest) -> list[Leased]:
        """Lease from another node first, if it has higher-priority, older or many more messages.

        `ReceiveBalancer` chooses the node. Return an empty list if it chooses none, or on timeout.
        """
        preferred = self._balancer.preferred_peer(request.queue, request.max)
        if preferred is None:
            return []
        node, above = preferred
        clock = asyncio.get_running_loop().time
        if clock() < self._slow_until_s.get(node, 0.0):
            return []
        try:
            async with stall_timeout(self._transport, node, PREFERRED_PEER_TIMEOUT_S):
                leased = await self._receive_from(node, replace(request, above=above))
        except TimeoutError:
            self._slow_until_s[node] = clock() + SLOW_PEER_S
            return []
        if leased and above is not None:
            self._balancer.probe_succeeded(request.queue, node)
        return leased or []

    async def _receive_from(self, node: str, request: ReceiveRequest) -> list[Leased] | None:
        """Lease messages from one peer. Return None if the call fails."""
        requested_s = asyncio.get_running_loop().time()
        window = self._peer_windows.get(node, RECEIVE_BYTES_MAX)
        try:
            bytes_max = min(request.bytes_max, window, self._budget.allowance())
            limited = replace(request, bytes_max=bytes_max)
            call = RECEIVE.send(self._transport, node, limited)
            response = await self._await_or_release(request.queue, call, RECEIVE.response.decode)
        except DssError as error:
            log.debug("receive from %s: %s", node, error.message)
            return None
        self._budget.charge(len(response))
        leased = RECEIVE.response.decode(response)
        duration_s = asyncio.get_running_loop().time() - requested_s
        self._renew_if_late(request, leased, duration_s)
        if GROWTH * len(response) >= window:  # A much smaller response does not measure the link.
            self._peer_windows[node] = next_window(window, len(response), duration_s)
        if not leased and request.above is None and request.offered is None:
            self._mark_empty(request.queue, node, requested_s)
        return leased

    def _peer_order(self, queue: str, hinted: str | None, ranks: dict[str, Rank]) -> list[str]:
        """Return the peers in the order in which to ask them for messages of `queue`.

        The peers that are known to have messages go first, by rank. Next is `hinted`, a node that
        has just reported messages. The others follow in round-robin order, except that peers that
        recently had no messages go last.
        """
        nodes = list(self._partitions.leaders())
        if not nodes:
            return nodes
        self._rotation += 1
        offset = self._rotation % len(nodes)
        nodes = nodes[offset:] + nodes[:offset]
        old_s = asyncio.get_running_loop().time() - EMPTY_PENALTY_S
        times_s = self._empty_s.get(queue, {})
        nodes.sort(key=lambda node: (node != hinted, times_s.get(node, old_s) > old_s))
        nodes.sort(key=lambda node: ranks.get(node, NO_RANK), reverse=True)
        return nodes

    def _all_will_hint(self, queue: str) -> bool:
        """Return True if a long poll can skip asking the other nodes for messages of `queue`.

        It can if each of them recently had no messages, and will notify this node of new ones.
        """
        others = self._polls.others()
        return bool(others) and all(self._will_hint(queue, node) for node in others)

    def _will_hint(self, queue: str, node: str) -> bool:
        """Return True if `node` recently had no messages of `queue`, and will report new ones."""
        requested_s = self._empty_s.get(queue, {}).get(node)
        announced_s = self._polls.announced_s(queue)
        if requested_s is None or announced_s is None or requested_s < announced_s:
            return False
        return asyncio.get_running_loop().time() - requested_s < TRUST_HINTS_S

    def _mark_empty(self, queue: str, node: str, requested_s: float) -> None:
        empty_s = self._empty_s.get(queue)
        if empty_s is None:
            if len(self._empty_s) >= QUEUES_MAX:
                # Bound the size, as entries of deleted or idle queues pile up. Losing entries only
                # makes the order of peers less efficient.
                self._empty_s.clear()
            empty_s = self._empty_s[queue] = {}
        empty_s[node] = requested_s

    def _on_hint(self, queue: str, node: str) -> None:
        """Stop treating `node` as empty for `queue`, because it has just reported new messages."""
        empty_s = self._empty_s.get(queue)
        if empty_s is not None:
            empty_s.pop(node, None)

    def _on_receive(self, peer: Peer, body: bytes, reply: Reply) -> None:
        request = RECEIVE.request.decode(body)
        if request.interested:
            self._polls.interested(peer.node_id, request.queue)
        outranked = request.above and self._balancer.local_rank(request.queue) <= request.above
        pending = [] if outranked else self._propose_receives(request)
        if not pending:
            reply(200, RECEIVE.response.encode([]))
            return

        loop = asyncio.get_running_loop()
        until_s = loop.time() + REPLY_DEADLINE_SHARE * request.timeout_ms / 1_000

        def deliverable(leased: list[Leased]) -> list[Leased]:
            if loop.time() > until_s or self._transport.peer(peer.node_id) is not peer:
                self.release_undelivered(request.queue, leased)
                return []
            return leased

        async def with_payloads(leased: list[Leased]) -> list[Leased]:
            return deliverable(await self._read_payloads(request, leased))

        def done(results: asyncio.Future[list[Result]]) -> None:
            if results.cancelled():
                return
            leased = _merge_leased([p for p, _ in pending], results.result())
            if is_complete(leased):
                reply(200, RECEIVE.response.encode(deliverable(leased)))
            else:
                RECEIVE.respond_later(self._tasks, peer, with_payloads(leased), reply)

        asyncio.gather(*(future for _, future in pending)).add_done_callback(done)


def _merge_leased(partitions: list[int], results: list[Result]) -> list[Leased]:
    """Combine the messages that several partitions leased, skipping the results that are errors.

    A receive command that timed out may still lease messages later. This node then releases them,
    so that they do not stay hidden (see `Receive.mark`).
    """
    leased: list[Leased] = []
    for partition, result in zip(partitions, results, strict=True):
        leased += _leased_from(partition, result)
    return leased


def _leased_from(partition: int, result: Result) -> list[Leased]:
    status, body = result
    if status >= 400 or not body:
        return []
    if not isinstance(body[0], Delivered):  # The result was decoded from a peer's response.
        body = msgspec.convert(body, list[Delivered])
    return list(map(Leased, repeat(partition), body))
