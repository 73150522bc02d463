"""The requests that wait, on a partition's leader, for the end of a task.

A waiter is a callback, because an asyncio task for each would cost more than the lookup itself. It
is called once: with True after the entry that ends the task, or with False if its time is over or
this node can no longer see that entry. Its owner then looks the task up, so a spurious wake-up is
harmless.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from dss.base.errors import Overloaded, Unavailable
from dss.server.core.queues.machine import QueueMachine

TICK_S: Final = 0.05
"""Waits that end within the same interval of this length share a timer."""
WAITER_BYTES: Final = 2_048
"""The memory that is planned for a waiting request."""

Subject = bytes | int
"""A task's key, or a message's sequence number."""
OnWake = Callable[[bool], None]


class Waiter:
    __slots__ = ("machine", "on_wake", "queue", "subject", "tick")

    def __init__(
        self, machine: QueueMachine, queue: str, subject: Subject, tick: int, on_wake: OnWake
    ) -> None:
        self.machine = machine
        self.queue = queue
        self.subject = subject
        self.tick = tick
        self.on_wake = on_wake


class Waiters:
    """Keeps a node's waiters, in the `awaited` dicts of its replicas.

    Attributes:
        count: how many requests wait.
    """

    def __init__(self, memory_bytes: int) -> None:
        self._count_max = memory_bytes // WAITER_BYTES
        self._loop = asyncio.get_running_loop()
        self._by_tick: dict[int, tuple[asyncio.TimerHandle, dict[Waiter, None]]] = {}
        self._is_stopped = False
        self.count = 0

    def add(
        self, machine: QueueMachine, queue: str, subject: Subject, until_s: float, on_wake: OnWake
    ) -> Waiter:
        """Register a waiter until a time of the event loop. `on_wake` must not raise.

        Raises:
            Overloaded: too many requests wait.
            Unavailable: this node is stopping.
        """
        if self._is_stopped:
            raise Unavailable("this node is stopping: retry on another", retry_after_ms=100)
        if self.count >= self._count_max:
            raise Overloaded(
                f"{self.count:,} requests already wait for tasks on this node. Retry, or give the "
                "queue nodes more memory",
                retry_after_ms=1_000,
            )
        tick = math.ceil(until_s / TICK_S)
        waiter = Waiter(machine, queue, subject, tick, on_wake)
        if tick not in self._by_tick:
            self._by_tick[tick] = self._loop.call_at(tick * TICK_S, self._time_out, tick), {}
        self._by_tick[tick][1][waiter] = None
        machine.awaited.setdefault(subject, {})[waiter] = None
        self.count += 1
        return waiter

    def remove(self, waiter: Waiter) -> bool:
        """Forget a waiter. Return False if it has already been woken or removed."""
        awaited = waiter.machine.awaited
        alike = awaited.get(waiter.subject)
        if alike is None or waiter not in alike:
            return False
        del alike[waiter]
        if not alike:
            del awaited[waiter.subject]
        # The timer of an empty tick stays, because the next waiter probably needs it.
        del self._by_tick[waiter.tick][1][waiter]
        self.count -= 1
        return True

    def wake_ended(self, machine: QueueMachine) -> None:
        """Wake the waiters of the tasks that a replica's latest entries have ended."""
        for subject in machine.take_ended():
            for waiter in list(machine.awaited.get(subject, ())):
                if self.remove(waiter):
                    waiter.on_wake(True)

    def wake_where(self, is_lost: Callable[[Waiter], bool]) -> None:
        """Wake the waiters whose task this node can no longer observe."""
        waiters = [waiter for _, waiters in self._by_tick.values() for waiter in waiters]
        for waiter in filter(is_lost, waiters):
            if self.remove(waiter):
                waiter.on_wake(False)

    def stop(self) -> None:
        """Wake all waiters, and accept no more."""
        self._is_stopped = True
        self.wake_where(lambda waiter: True)
        for timer, _ in self._by_tick.values():
            timer.cancel()
        self._by_tick.clear()

    def _time_out(self, tick: int) -> None:
        waiters = self._by_tick[tick][1]
        expired = [waiter for waiter in list(waiters) if self.remove(waiter)]
        del self._by_tick[tick]
        for waiter in expired:
            waiter.on_wake(False)
