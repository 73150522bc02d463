"""A queue's producer and its consumer, each in a process of its own.

`python -m bench.queue_ends END PEER ADDRESS PIPE` takes orders from its standard input and answers
them, a JSON text a line. The consumer writes how long each message took, in microseconds, to the
pipe once it has acknowledged it; the producer reads that, and only then sends another. So a message
is in flight from the beginning of its send to the end of its acknowledgement.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import struct
import sys
import time
import traceback
from array import array
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Protocol

import uvloop

from bench.measure import Round, summary

BODY_BYTES = 100
_BODY = struct.Struct(f"<Q{BODY_BYTES - 8}x")
WARM_UP_S = 0.5
LEFT_S = 60.0
"""How long the messages in flight may take to arrive once nothing more is sent."""
FILL_BATCH = 100
FILL_AT_ONCE = 10

Done = Callable[[Sequence[bytes]], None]
"""Called with the bodies of messages that have been acknowledged."""


@dataclass(slots=True, frozen=True)
class Load:
    """What goes through which queue: `in_flight` messages, sent and taken `batch` at a time."""

    queue: str
    in_flight: int
    batch: int = 1
    keyed: bool = False
    """Each message has a key. For DSS alone, where that is a slower way."""


class Client(Protocol):
    """What a peer's `Client(address)` can do."""

    async def open(self) -> None: ...

    async def send(self, queue: str, body: bytes) -> None:
        """One message; returns once it is confirmed."""

    async def send_batch(self, queue: str, bodies: Sequence[bytes]) -> None:
        """The same for many, in the way that the peer is best at."""

    async def consume(self, load: Load, done: Done) -> None:
        """Take and acknowledge messages until cancelled."""


class Room:
    """How many more messages a consumer may have."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._given = asyncio.Event()

    async def take(self) -> int:
        """All that there is, at least for one."""
        while not self._count:
            self._given.clear()
            await self._given.wait()
        count, self._count = self._count, 0
        return count

    def give(self, count: int) -> None:
        self._count += count
        self._given.set()


def new_body() -> bytes:
    """Says when it was made; the clock is the same in all processes."""
    return _BODY.pack(time.monotonic_ns())


class Consumer:
    """Orders: `consume` a load, `rest`."""

    def __init__(self, client: Client, pipe: int) -> None:
        self._client = client
        self._pipe = pipe
        self._work: asyncio.Task[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._bodies: list[bytes] = []

    async def consume(self, **load: Any) -> None:
        self._work = asyncio.create_task(self._client.consume(Load(**load), self._done))
        self._work.add_done_callback(_must_be_cancelled)

    async def rest(self) -> None:
        assert self._work is not None
        while self._work.cancel():  # a client may swallow it, where it meets a time-out's end
            await asyncio.wait([self._work], timeout=1.0)

    def _done(self, bodies: Sequence[bytes]) -> None:
        """The producer hears of all in one write, when this turn of the loop is over."""
        if not self._bodies:
            self._loop.call_soon(self._tell)
        self._bodies += bodies

    def _tell(self) -> None:
        now_ns = time.monotonic_ns()
        bodies, self._bodies = self._bodies, []
        took_us = array("I", [(now_ns - _BODY.unpack(body)[0]) // 1_000 for body in bodies])
        os.write(self._pipe, took_us.tobytes())


def _must_be_cancelled(work: asyncio.Task[None]) -> None:
    if not work.cancelled():
        traceback.print_exception(work.exception() or RuntimeError("the consumer has ended"))
        os._exit(1)


class Producer:
    """Orders: `fill` a queue, `produce` a load and measure it."""

    def __init__(self, client: Client, pipe: int) -> None:
        self._client = client
        self._pipe = pipe
        self._took_us = array("I")
        self._count = 0
        self._queue = ""
        self._waiting: Counter[str] = Counter()
        """Sent and not acknowledged, by queue."""
        self._came: Callable[[int], None] = lambda count: None
        os.set_blocking(pipe, False)
        asyncio.get_running_loop().add_reader(pipe, self._read)

    async def fill(self, queue: str, count: int) -> None:
        """Before each round, until `count` messages wait."""
        self._queue = queue

        async def send() -> None:
            while self._waiting[queue] < count:
                self._waiting[queue] += FILL_BATCH
                await self._client.send_batch(queue, [new_body() for _ in range(FILL_BATCH)])

        await asyncio.gather(*(send() for _ in range(FILL_AT_ONCE)))

    async def produce(self, seconds: float, **load: Any) -> dict[str, Any]:
        """The round, how many messages there were with those before and after it, and how many
        wait now."""
        figures = await self._measure(Load(**load), seconds)
        waiting = self._waiting[self._queue]
        return {"round": asdict(figures), "messages": self._count, "waiting": waiting}

    async def _measure(self, load: Load, seconds: float) -> Round:
        slots = load.in_flight // load.batch
        loop = asyncio.get_running_loop()
        # Not asyncio's Semaphore, whose every release looks at all that it has woken.
        waiting: deque[asyncio.Future[None]] = deque()
        room = load.in_flight
        send_one = getattr(self._client, "send_with_key" if load.keyed else "send")

        def came(count: int) -> None:
            nonlocal room
            room += count
            while waiting and room >= load.batch:
                room -= load.batch
                waiting.popleft().set_result(None)

        self._came = came
        self._count = 0
        until = time.perf_counter() + WARM_UP_S + seconds

        async def send() -> None:
            nonlocal room
            while True:
                if room >= load.batch:
                    room -= load.batch
                else:
                    waiting.append(loop.create_future())
                    await waiting[-1]
                if time.perf_counter() > until:
                    return
                self._waiting[load.queue] += load.batch
                if load.batch == 1:
                    await send_one(load.queue, new_body())
                else:
                    await self._client.send_batch(load.queue, [new_body()] * load.batch)

        async with asyncio.TaskGroup() as group:
            sending = [group.create_task(send()) for _ in range(slots)]
            await asyncio.sleep(WARM_UP_S)
            del self._took_us[:]
            began = time.perf_counter()
            await asyncio.sleep(seconds)
            # On a very busy machine the round lasts until a message has arrived.
            while not self._took_us and time.perf_counter() < until + LEFT_S:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            took_s = [us / 1_000_000 for us in self._took_us]
            elapsed_s = time.perf_counter() - began
            _, late = await asyncio.wait(sending, timeout=LEFT_S)
            if late:
                raise RuntimeError(f"messages in flight have not arrived within {LEFT_S:.0f} s")
        if not took_s:
            raise RuntimeError(f"no message arrived within {LEFT_S:.0f} s")
        return summary(len(took_s), took_s, elapsed_s)

    def _read(self) -> None:
        data = os.read(self._pipe, 65_536)
        if not data:
            print("the consumer has ended", file=sys.stderr)
            os._exit(1)
        self._took_us.frombytes(data)
        count = len(data) // self._took_us.itemsize
        self._count += count
        self._waiting[self._queue] -= count
        self._came(count)


async def serve(end: str, peer: str, address: str, pipe: int) -> None:
    loop = asyncio.get_running_loop()
    client: Client = importlib.import_module(f"bench.queue_{peer}").Client(address)
    await client.open()
    takes: Any = (Producer if end == "producer" else Consumer)(client, pipe)
    print(json.dumps(None), flush=True)
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        order = json.loads(line)
        answer = await getattr(takes, order.pop("do"))(**order)
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    uvloop.run(serve(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])))
