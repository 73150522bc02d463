"""The client's window of sequence numbers, and its limit on concurrent waits."""

import asyncio
import random
from collections import deque
from functools import partial

import pytest

from dss.base.errors import Unavailable
from dss.base.limits import SEQUENCE_WINDOW
from dss.client.locks import wait_slots as slots_module
from dss.client.locks import window as window_module
from dss.client.locks.wait_slots import (
    CLIENT_WAITS,
    SESSION_WAITS,
    ClientSlots,
    SessionSlots,
    size_of,
)
from dss.client.locks.window import Window


class Server:
    """Checks sequence numbers as the lock state machine does, and responds in log order."""

    def __init__(self) -> None:
        self.window = Window()
        self.floor = 0
        self.inbox: deque[int] = deque()
        self.waiting: set[int] = set()
        self.renewals = 0

    def send(self, seq: int) -> None:
        self.floor = max(self.floor, self.window.floor)
        assert self.floor < seq <= self.floor + SEQUENCE_WINDOW, (
            "the sequence number is outside the window"
        )
        self.inbox.append(seq)

    async def short(self, is_release: bool) -> None:
        seq = self.window.take(is_release, None)
        self.send(seq or await self.window.wait_for_number(is_release, None, 0.0))

    async def acquire(self, busy: bool = True) -> None:
        """Request a lock. If it is `busy`, the request waits indefinitely; else it is granted."""

        def renew() -> None:
            self.renewals += 1
            self.waiting.remove(seq)  # superseded
            self.inbox.append(seq)
            submit(self.window.follow(renew))

        def submit(number: int) -> None:
            nonlocal seq
            seq = number
            self.send(seq)
            if busy:
                self.waiting.add(seq)

        seq = 0
        submit(
            self.window.take(False, renew) or await self.window.wait_for_number(False, renew, 0.0)
        )

    def respond(self, count: int) -> None:
        for _ in range(min(count, len(self.inbox))):
            seq = self.inbox.popleft()
            if seq not in self.waiting:
                self.window.done(seq)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("waits", [1, 30, SESSION_WAITS])
def test_long_waits_and_short_commands__no_number_is_refused_and_none_is_stuck(waits: int) -> None:
    async def scenario() -> None:
        server = Server()
        chance = random.Random(waits)
        tasks: set[asyncio.Task[None]] = set()
        for _ in range(waits):
            tasks.add(asyncio.create_task(server.acquire()))
        for _ in range(400):
            is_release = chance.random() < 0.5
            for _ in range(chance.choice((1, 1, 5, 100))):
                tasks.add(asyncio.create_task(server.short(is_release)))
            await asyncio.sleep(0)
            server.respond(chance.choice((0, 1, 50, 1_000)))
        for _ in range(10_000):
            await asyncio.sleep(0)
            server.respond(SEQUENCE_WINDOW)
            if all(task.done() for task in tasks):
                break
        for task in tasks:
            task.result()
        assert server.window.newest > 10 * SEQUENCE_WINDOW
        # Each wait is renewed at most once per half window.
        assert server.renewals <= waits * server.window.newest / (SEQUENCE_WINDOW // 2)

    asyncio.run(scenario())


def test_burst_of_pending_responses__nothing_is_renewed() -> None:
    async def scenario() -> None:
        server = Server()
        pending = [asyncio.create_task(server.acquire(busy=False)) for _ in range(1_500)]
        while not all(task.done() for task in pending):
            await asyncio.sleep(0)
            server.respond(100)
        assert server.renewals == 0

    asyncio.run(scenario())


def fill(window: Window) -> None:
    for _ in range(window_module.COMMANDS_MAX):
        assert window.take(False, None)
    assert not window.take(False, None)


def test_window_full__releases_go_first() -> None:
    async def scenario() -> None:
        window = Window()
        fill(window)
        order: list[str] = []

        async def take_number(what: str, is_release: bool) -> None:
            await window.wait_for_number(is_release, None, 0.0)
            order.append(what)

        others = [asyncio.create_task(take_number("other", False)) for _ in range(2)]
        await asyncio.sleep(0)
        releases = [asyncio.create_task(take_number("back", True)) for _ in range(100)]
        await asyncio.sleep(0.01)
        assert order == ["back"] * (window_module.RELEASES_MAX - window_module.COMMANDS_MAX)
        while window.floor < 102:
            window.done(window.floor + 1)
        await asyncio.gather(*others, *releases)
        assert order == ["back"] * 100 + ["other"] * 2

    asyncio.run(scenario())


def test_cancelled_while_queued__its_sequence_number_is_acknowledged() -> None:
    async def scenario() -> None:
        window = Window()
        fill(window)
        first, second = (
            asyncio.create_task(window.wait_for_number(False, None, 0.0)) for _ in range(2)
        )
        await asyncio.sleep(0)
        window.done(1)
        first.cancel()  # it has just been assigned a number, which now stays unused
        with pytest.raises(asyncio.CancelledError):
            await first
        window.done(2)
        assert await second == window_module.COMMANDS_MAX + 2
        for seq in range(3, window.newest + 1):
            window.done(seq)
        assert window.floor == window.newest

    asyncio.run(scenario())


def test_no_responses__raises_unavailable_after_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(window_module, "STALLED_S", 0.05)

    async def scenario() -> None:
        window = Window()
        fill(window)
        with pytest.raises(Unavailable, match="still pending"):
            await window.wait_for_number(False, None, 0.0)
        waiting = asyncio.create_task(window.wait_for_number(False, None, 0.0))
        await asyncio.sleep(0.01)
        window.close()  # the session has ended, so waiters proceed and get that error from the node
        assert await waiting

    asyncio.run(scenario())


# --- slots ---------------------------------------------------------------------------------------


def test_wait_slots__are_limited_per_session_and_per_client() -> None:
    client_slots = ClientSlots()
    sessions = [SessionSlots(client_slots) for _ in range(20)]
    taken = [sum(each.take(1) for _ in range(SESSION_WAITS + 1)) for each in sessions]
    assert taken[0] == SESSION_WAITS
    assert sum(taken) == CLIENT_WAITS
    sessions[0].leave(1)
    assert sessions[0].take(1)
    assert not sessions[0].take(1)


def test_wait_for_a_hundred_locks__takes_many_slots() -> None:
    assert size_of(["a"]) == 1
    assert 20 < size_of([str(n) for n in range(100)]) < 40


def test_freed_slot__goes_to_the_first_waiter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots_module, "SESSION_WAITS", 1)

    async def scenario() -> None:
        slots = SessionSlots(ClientSlots())
        assert slots.take(1)
        cancelled, first = (asyncio.create_task(slots.wait_for_slots(1, 60.0)) for _ in range(2))
        await asyncio.sleep(0)
        slots.leave(1)
        assert not slots.take(1)
        cancelled.cancel()  # its slot passes to the next waiter
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        assert not slots.take(1)
        assert await first
        assert not await slots.wait_for_slots(1, 0.01)  # times out, so the caller polls instead
        slots.leave(1)
        assert slots.take(1)

    asyncio.run(scenario())


def test_waits_of_calling_threads_are_registered_late__the_window_still_advances() -> None:
    async def scenario() -> None:
        def renumber(seq: int) -> None:
            server.send(window.follow(None))
            server.waiting.add(window.newest)
            server.inbox.append(seq)  # superseded

        server = Server()
        window = server.window
        direct = [window.follow(None) for _ in range(8)]
        for _ in range(slots_module.MOVABLE_WAITS):
            await server.acquire()
        while seq := window.take(False, None):
            window.done(seq)
        release = asyncio.create_task(server.short(is_release=True))
        await asyncio.sleep(0)
        for seq in reversed(direct):
            server.respond(SEQUENCE_WINDOW)
            window.add_wait(seq, partial(renumber, seq))
        while server.inbox:
            server.respond(1)
        assert not window.has_queue()
        await release

    asyncio.run(scenario())
