"""Shares a worker's task slots among its queues, so that no limited task waits in a busy worker.

A received message counts against its queue's limits, and no other worker can start it. A queue
without prefetching therefore receives only for free slots:

1. It waits for its turn and for a free slot. The worker's other queues stop prefetching meanwhile,
   or their backlogs would keep every slot busy.
2. In its turn, it takes the messages that are ready, and no other queue starts a receive. A
   request that takes over SLOT_WAIT_S ends the turn, and continues like a long poll.
3. If there are none, it gives up its turn and sends a long poll, which is cancelled once the worker
   is full. A message that has lost the race for the last slot is released after SLOT_WAIT_S.

A prefetched task can still overtake a limited one inside a framework, and a queue can get a limit
after its messages were prefetched. A watchdog releases those messages, which then do not start.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Protocol

from dss.base.errors import DssError, Indeterminate
from dss.client.checks import Duration, check_wait
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message
from dss.client.queues.poison import Isolation

SLOT_WAIT_S: Final = 0.25
"""How long a received message waits for a free slot before it is released."""
FULL_LINGER_S: Final = 0.05
"""How long a worker is full before its long polls are cancelled, so that short tasks cancel none.
A queue with a rate does not linger, so that its tokens go to the workers that can use them.
"""
PROBE_INTERVAL_S: Final = 0.05
"""The delay before an empty queue requests another turn. Without it, each short task would cost a
request to every empty queue.
"""
RECHECK_S: Final = 0.25
"""How often a waiting queue counts the free slots. Frameworks do not report every change."""


class Member(Protocol):
    """A queue that shares the slots. `Subscription` implements and documents these members."""

    leases: Leases
    limits: dict[str, Any]
    loop: asyncio.AbstractEventLoop
    requests: set[asyncio.Task[None]]

    def keepalive_s(self) -> float: ...

    async def refresh_settings(self, wait: Duration | None) -> None: ...

    def release(self, *messages: Message) -> object: ...

    def release_unstarted(self, is_selected: Callable[[Message], bool] | None = None) -> None: ...

    def spawn(self, work: Coroutine[Any, Any, Any]) -> object: ...


class Slots:
    """The task slots of one worker process. Only `wake` is thread-safe.

    Args:
        free: returns the number of slots, minus the tasks that run or wait in the worker. It must
            count the messages of a `Subscription.receive` as soon as that call has returned.
        prefetches: True if plain queues may receive messages without a free slot.
    """

    def __init__(self, free: Callable[[], int], *, prefetches: bool) -> None:
        self.free = free
        self._nonce = os.urandom(6).hex()
        self.members: set[Member] = set()
        self.isolation = Isolation(
            lambda: sum(member.leases.in_progress for member in self.members)
        )
        self.is_draining = False
        """True if the worker is stopping, so that it receives no message."""
        self.waiting: dict[Member, asyncio.Event] = {}
        """The queues that wait for their turn, in FIFO order. The first one may be having it."""
        self.unplaced = 0
        """The number of leased messages that still wait for a slot. `free` must not count them."""
        self._prefetches = prefetches
        self._is_watching = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._polls: dict[asyncio.Timeout, tuple[float, asyncio.Event]] = {}
        """Maps each long poll to its linger, and to an event that is set when it has ended."""

    @property
    def worker_id(self) -> str:
        """Identifies the worker in its heartbeats. The slots can be older than a fork."""
        return f"{self._nonce}{os.getpid():x}"

    async def receive(
        self, member: Member, count: int, wait: Duration | None
    ) -> list[Message] | None:
        """Lease up to `count` messages. The caller must then call `end_turn`.

        Returns None instead if no slot became free in time. The queue then keeps its position.
        """
        leases = member.leases
        needs_slot = self._needs_slot(member)
        messages: list[Message] = []
        if needs_slot or any(map(self._needs_slot, self.waiting)):
            free = await self._turn(member, min(check_wait(wait), member.keepalive_s()))
            if not free:
                return None if check_wait(wait) else []
            if len(self.members) > 1:
                # During an outage, the long poll waits for the nodes.
                with self.bounded_turn(member), suppress(Indeterminate, *RETRYABLE):
                    messages = await leases.receive(min(count, free), 0.0)
                if messages and (member in self.waiting or not needs_slot):
                    return messages
                free = 1
            count = min(count, free) if needs_slot else count
        self.end_turn(member)
        if not needs_slot:
            return await leases.receive(count, wait)
        messages = messages or await self._poll(member, count, wait)
        kept = 0
        self.unplaced += len(messages)
        try:
            if messages:
                # Without a token, the nodes are too old for releases: each would use an attempt.
                timeout_s = check_wait(None if messages[0].token is None else SLOT_WAIT_S)
                kept = await self._turn(member, timeout_s)
        finally:
            self.unplaced -= len(messages)
            if messages[kept:]:
                member.release(*messages[kept:])
        return messages[:kept]

    def _needs_slot(self, member: Member) -> bool:
        return bool(member.limits) or not self._prefetches

    async def _turn(self, member: Member, timeout_s: float) -> int:
        """Wait for the queue's turn and return the number of free slots, or 0 on timeout."""
        self._loop = member.loop
        end_s = clock_s() + timeout_s
        woken = self.waiting.setdefault(member, asyncio.Event())
        while not self.is_draining:
            if next(iter(self.waiting), None) is member and (free := self.free()) > 0:
                return free
            if (left_s := end_s - clock_s()) <= 0:
                break
            woken.clear()
            timer = member.loop.call_later(min(left_s, RECHECK_S), woken.set)
            await woken.wait()
            timer.cancel()
        return 0

    @contextmanager
    def bounded_turn(self, member: Member) -> Iterator[None]:
        """End the queue's turn if the block is slow, so that its outage stalls no other queue."""
        timer = member.loop.call_later(SLOT_WAIT_S, self.end_turn, member)
        try:
            yield
        finally:
            timer.cancel()

    def end_turn(self, member: Member) -> None:
        """Let the next queue receive, once the caller has counted its messages as tasks."""
        self.waiting.pop(member, None)
        if self.waiting or self._polls:
            member.loop.call_soon(self.notify)

    def watch(self, loop: asyncio.AbstractEventLoop) -> None:
        """Keep the watchdog running until the received messages have started."""
        if self._prefetches and not self._is_watching:
            unstarted = {
                member: member.leases.unstarted - member.leases.throttled for member in self.members
            }
            if any(unstarted.values()):
                self._is_watching = True
                loop.call_later(SLOT_WAIT_S, self._release_stuck, loop, unstarted)

    def _release_stuck(
        self, loop: asyncio.AbstractEventLoop, earlier: dict[Member, set[str]]
    ) -> None:
        async def release(member: Member) -> None:
            with suppress(DssError):
                if not member.limits:
                    await member.refresh_settings(0.0)
            if member.limits:
                stuck = earlier[member] - member.leases.throttled
                member.release_unstarted(lambda message: message.receipt in stuck)

        self._is_watching = False
        for member in self.members & earlier.keys() if self.free() < 0 else ():
            # The settings wait for earlier requests, or reads would pile up during an outage.
            if earlier[member] & member.leases.unstarted and (member.limits or not member.requests):
                member.spawn(release(member))
        self.watch(loop)

    async def _poll(self, member: Member, count: int, wait: Duration | None) -> list[Message]:
        """Wait for messages without reserving a slot. Return none if the worker fills up."""
        has_rate = "rate" in member.limits or "key_rate" in member.limits
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as poll:
                self._polls[poll] = 0.0 if has_rate else FULL_LINGER_S, asyncio.Event()
                try:
                    self.notify()
                    return await member.leases.receive(count, wait)
                finally:
                    self._polls.pop(poll)[1].set()
        await asyncio.sleep(PROBE_INTERVAL_S)
        return []

    def notify(self) -> None:
        """Wake the next queue or cancel the long polls, because the free slots may have changed."""
        if self._loop is None or not (self.waiting or self._polls):
            return
        is_full = self.is_draining or self.free() <= 0
        if self.waiting and not is_full:
            next(iter(self.waiting.values())).set()
        for poll, (linger_s, _) in self._polls.items():
            if is_full == (poll.when() is None) and poll.when() != 0 and not poll.expired():
                poll.reschedule(self._loop.time() + linger_s if is_full else None)

    def wake(self) -> None:
        """Have the event loop call `notify`, if a queue waits for a slot."""
        if self.waiting and self._loop is not None:
            with suppress(RuntimeError):  # The process is exiting, and has closed its client.
                self._loop.call_soon_threadsafe(self.notify)

    async def cancel_polls(self) -> None:
        """Cancel the long polls now, and wait until they have ended."""
        for poll in self._polls:
            if not poll.expired():
                poll.reschedule(0)
        for _, ended in list(self._polls.values()):
            await ended.wait()

    def drain(self) -> None:
        """Stop receiving, release the unstarted messages, and mark the running ones as draining.

        If the worker is now killed, as after a deploy's grace period, its tasks are not suspected
        of having crashed it.
        """
        if self.is_draining:
            return
        self.is_draining = True
        for member in self.members:
            member.release_unstarted()
            member.spawn(member.leases.record_draining())
        self.notify()
