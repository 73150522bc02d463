"""The producer and consumer processes of the queue benchmark.

`python -m benchmarks.queue_clients ROLE SYSTEM ADDRESS PIPE` reads one JSON command per line from
stdin, and writes one JSON response per line.

The load is a closed loop. Each time the consumer acknowledges a message, it writes the message's
latency in microseconds to PIPE, which the producer reads. The producer sends another message only
after reading that latency. A message is therefore in flight from the start of its send until its
ack is issued.
"""

import asyncio
import importlib
import json
import os
import random
import struct
import sys
import time
import traceback
import uuid
from array import array
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import count, cycle
from typing import Any, Final, Protocol

import msgspec
import uvloop

from benchmarks.measure import Round, summary
from dss.client import NewMessage

_TIMESTAMP = struct.Struct("<Q")
_ORDER: Final = {
    "customer": {"id": 48_211, "email": "customer-48211@example.com", "country": "DE"},
    "items": [
        {"sku": f"SKU-{number}", "quantity": 2, "price_cents": 1_999, "title": "Cotton shirt, blue"}
        for number in range(1_001, 1_004)
    ],
    "note": "Leave at the front desk if nobody answers",
}
"""The JSON body. With its timestamp, it encodes to about 400 bytes."""
_HEADERS: Final = {"trace-id": "4bf92f3577b34da6a3ce929d0e0e4736", "tenant": "tenant-17"}
KEYS = 1_000
TENANTS = 10_000
WARM_UP_S = 0.5
DRAIN_TIMEOUT_S = 60.0
"""How long in-flight messages may take to arrive after the producer stops sending."""
FILL_BATCH = 100
FILL_CONCURRENCY = 10

Body = bytes | dict[str, Any]
OnAck = Callable[[Sequence[Body]], None]
"""The callback that a consumer calls with the bodies of the messages it is acknowledging."""


@dataclass(slots=True, frozen=True)
class Load:
    """A workload that keeps `in_flight` messages outstanding on `queue`, in batches of `batch`."""

    queue: str
    in_flight: int
    batch: int = 1
    size: int | None = 100
    """The length of a binary body, or None for a JSON body."""
    option: str | None = None
    """The option that each message has: `headers`, `dedup_id`, `key` or `tenant`. The last is a
    random one of TENANTS keys.
    """
    ordered: bool = False
    """If True, the queue delivers each key's messages in order. Only DSS is measured this way."""
    connections: int = 1
    """The number of clients that the producer sends through."""
    fair: bool = False


class Client(Protocol):
    """The interface to a queue system. Each adapter, such as `queue_nats`, implements it."""

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def send(self, queue: str, body: Body, **options: Any) -> None:
        """Send one message, and return when the server has confirmed it.

        Only the adapters for DSS and NATS accept `options`. See `Load.option`.
        """

    async def send_batch(self, queue: str, bodies: Sequence[bytes]) -> None:
        """Send a batch by the system's fastest method, and return when it is confirmed."""

    async def consume(self, load: Load, on_ack: OnAck) -> None:
        """Receive and acknowledge messages until cancelled."""


class Credit:
    """Counts how many more messages a consumer may receive before it reaches its prefetch limit."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._available = asyncio.Event()

    async def take(self) -> int:
        """Wait until the prefetch limit allows more messages. Reserve them all; return how many."""
        while not self._count:
            self._available.clear()
            await self._available.wait()
        count, self._count = self._count, 0
        return count

    def add(self, count: int) -> None:
        self._count += count
        self._available.set()


def new_client(system: str, address: str) -> Client:
    client: Client = importlib.import_module(f"benchmarks.queue_{system}").Client(address)
    return client


def binary_body(size: int) -> bytes:
    """Return a message body that holds the current time, on a clock that all processes share."""
    return _TIMESTAMP.pack(time.monotonic_ns()).ljust(size, b"x")


def encode_body(body: Body) -> bytes:
    return body if isinstance(body, bytes) else msgspec.json.encode(body)


def _new_body(size: int | None) -> Body:
    return {"sent_ns": time.monotonic_ns(), **_ORDER} if size is None else binary_body(size)


def _option_factory(option: str | None) -> Callable[[], dict[str, Any]]:
    """Return a function that returns the options of the next message."""
    keys = cycle(f"customer-{number}" for number in range(KEYS))
    prefix, numbers = str(uuid.uuid4())[:-12], count()
    factories: dict[str | None, Callable[[], dict[str, Any]]] = {
        None: dict,
        "headers": lambda: {"headers": dict(_HEADERS)},
        "dedup_id": lambda: {"dedup_id": f"{prefix}{next(numbers):012x}"},
        "key": lambda: {"key": next(keys)},
        "tenant": lambda: {"key": f"tenant-{int(random.random() * TENANTS)}"},
    }
    return factories[option]


def _batch(body: bytes, size: int, option: str | None) -> list[Any]:
    """Return the messages of a batch. Only DSS is measured with options in batches."""
    if option is None:
        return [body] * size
    next_options = _option_factory(option)
    return [NewMessage(body, **next_options()) for _ in range(size)]


class Consumer:
    """The queue benchmark's consumer process. It reads `consume` and `stop` commands from stdin."""

    def __init__(self, client: Client, pipe: int) -> None:
        self._client = client
        self._pipe = pipe
        self._work: asyncio.Task[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._bodies: list[Any] = []
        self._is_json = False

    async def consume(self, **load: Any) -> None:
        self._is_json = load["size"] is None
        self._work = asyncio.create_task(self._client.consume(Load(**load), self._on_ack))
        self._work.add_done_callback(_must_be_cancelled)

    async def stop(self) -> None:
        assert self._work is not None
        while self._work.cancel():  # a client can swallow a cancellation that races a timeout
            await asyncio.wait([self._work], timeout=1.0)

    def _on_ack(self, bodies: Sequence[Body]) -> None:
        """Buffer acked messages, to report their latencies to the producer in one pipe write."""
        if not self._bodies:
            self._loop.call_soon(self._report_latencies)
        self._bodies += bodies

    def _report_latencies(self) -> None:
        now_ns = time.monotonic_ns()
        bodies, self._bodies = self._bodies, []
        if self._is_json:
            if isinstance(bodies[0], bytes):  # Only DSS's SDK decodes JSON itself.
                bodies = list(map(msgspec.json.decode, bodies))
            sent_ns = [body["sent_ns"] for body in bodies]
        else:
            sent_ns = [_TIMESTAMP.unpack_from(body)[0] for body in bodies]
        latencies_us = array("I", [(now_ns - each) // 1_000 for each in sent_ns])
        os.write(self._pipe, latencies_us.tobytes())


def _must_be_cancelled(work: asyncio.Task[None]) -> None:
    if not work.cancelled():
        traceback.print_exception(
            work.exception() or RuntimeError("the consumer exited unexpectedly")
        )
        os._exit(1)


class Producer:
    """The queue benchmark's producer process. It reads `fill` and `produce` commands from stdin."""

    def __init__(self, client: Client, pipe: int, connect: Callable[[], Client]) -> None:
        self._client = client
        self._connect = connect
        self._pipe = pipe
        self._latencies_us = array("I")
        self._count = 0
        self._queue = ""
        self._unacked: Counter[str] = Counter()
        """The number of messages sent but not yet acknowledged, by queue."""
        self._add_credit: Callable[[int], None] = lambda count: None
        os.set_blocking(pipe, False)
        asyncio.get_running_loop().add_reader(pipe, self._read)

    async def fill(self, queue: str, count: int, size: int, option: str | None) -> None:
        """Top up the queue's backlog to `count` messages. Called before each timed run."""
        self._queue = queue

        async def send() -> None:
            while self._unacked[queue] < count:
                self._unacked[queue] += FILL_BATCH
                await self._client.send_batch(queue, _batch(binary_body(size), FILL_BATCH, option))

        await asyncio.gather(*(send() for _ in range(FILL_CONCURRENCY)))

    async def produce(self, seconds: float, **load: Any) -> dict[str, Any]:
        """Send messages for `seconds`, and measure their throughput and latency.

        Return the measurement (`round`) and the number of messages left in the queue (`backlog`).
        Also return how many messages the consumer acknowledged (`messages`), including before and
        after the timed period.
        """
        others = [self._connect() for _ in range(load["connections"] - 1)]
        await asyncio.gather(*(client.open() for client in others))
        figures = await self._measure(Load(**load), [self._client, *others], seconds)
        await asyncio.gather(*(client.close() for client in others))
        backlog = self._unacked[self._queue]
        return {"round": asdict(figures), "messages": self._count, "backlog": backlog}

    async def _measure(self, load: Load, clients: list[Client], seconds: float) -> Round:
        slots = load.in_flight // load.batch
        loop = asyncio.get_running_loop()
        # asyncio.Semaphore is too slow here: each release scans the waiters already woken.
        waiting: deque[asyncio.Future[None]] = deque()
        credit = load.in_flight
        next_options = _option_factory(load.option)

        def add_credit(count: int) -> None:
            nonlocal credit
            credit += count
            while waiting and credit >= load.batch:
                credit -= load.batch
                waiting.popleft().set_result(None)

        self._add_credit = add_credit
        self._count = 0
        until = time.perf_counter() + WARM_UP_S + seconds

        async def send(client: Client) -> None:
            nonlocal credit
            while True:
                if credit >= load.batch:
                    credit -= load.batch
                else:
                    waiting.append(loop.create_future())
                    await waiting[-1]
                if time.perf_counter() > until:
                    return
                self._unacked[load.queue] += load.batch
                if load.batch == 1:
                    await client.send(load.queue, _new_body(load.size), **next_options())
                else:
                    body = encode_body(_new_body(load.size))
                    await client.send_batch(load.queue, _batch(body, load.batch, load.option))

        async with asyncio.TaskGroup() as group:
            sending = [group.create_task(send(clients[n % len(clients)])) for n in range(slots)]
            await asyncio.sleep(WARM_UP_S)
            del self._latencies_us[:]
            started_at = time.perf_counter()
            await asyncio.sleep(seconds)
            # On a very busy machine, extend the round until at least one message has arrived.
            while not self._latencies_us and time.perf_counter() < until + DRAIN_TIMEOUT_S:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            latencies_s = [us / 1_000_000 for us in self._latencies_us]
            elapsed_s = time.perf_counter() - started_at
            _, late = await asyncio.wait(sending, timeout=DRAIN_TIMEOUT_S)
            if late:
                raise RuntimeError(f"in-flight messages did not drain in {DRAIN_TIMEOUT_S:.0f} s")
        if not latencies_s:
            raise RuntimeError(f"no message arrived within {DRAIN_TIMEOUT_S:.0f} s")
        return summary(len(latencies_s), latencies_s, elapsed_s)

    def _read(self) -> None:
        data = os.read(self._pipe, 65_536)
        if not data:
            print("the consumer exited unexpectedly", file=sys.stderr)
            os._exit(1)
        self._latencies_us.frombytes(data)
        count = len(data) // self._latencies_us.itemsize
        self._count += count
        self._unacked[self._queue] -= count
        self._add_credit(count)


async def serve(role: str, peer: str, address: str, pipe: int) -> None:
    loop = asyncio.get_running_loop()
    connect = partial(new_client, peer, address)
    client = connect()
    await client.open()
    handler: Any = Producer(client, pipe, connect) if role == "producer" else Consumer(client, pipe)
    print(json.dumps(None), flush=True)
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        command = json.loads(line)
        response = await getattr(handler, command.pop("action"))(**command)
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    uvloop.run(serve(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])))
