"""Peek: reading the messages and dead letters of all partitions without leasing them.

Each partition is read on its leader, or on this node's replica if the leader does not respond.
Every partition has its own clock, so times are reported as ages instead of timestamps.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from dss.base.errors import DssError, Unavailable
from dss.base.limits import RECEIVE_BYTES_MAX
from dss.core.queueing.commands import Message, decode_payload
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.records import (
    CAUSES,
    DEAD,
    DELAYED,
    LEASED,
    STATES,
    Record,
    with_dead_headers,
)
from dss.services.queues.partitions import Partitions
from dss.services.queues.payloads import PayloadLoader
from dss.transport.ports import Peer, Transport

PEEK: Final = "queue.look"
CALL_TIMEOUT_MS: Final = 5_000

_UNREADABLE: Final = Message(b"", base64=True, headers={"dss-unreadable": "true"})
"""What a peek shows in place of a payload of which no replica has an intact copy."""

_encode = msgspec.msgpack.Encoder().encode


class PeekRequest(msgspec.Struct, frozen=True, array_like=True):
    """The body of the peek RPC: read up to `limit` items from each partition that the peer leads.

    With `dead`, the items are the dead letters after the cursor, ordered by partition and sequence
    number. Otherwise they are the oldest messages, or the newest if `newest` is set.
    """

    queue: str
    limit: int
    dead: bool = False
    newest: bool = False
    after: tuple[int, int] = (-1, 0)
    """The cursor for dead letters, as (partition, sequence)."""


class PeekedItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message or dead letter with its current state, as returned by a peek."""

    partition: int
    sequence: int
    state: str
    deliveries: int
    tries: int
    age_ms: int
    """The time since the message was sent."""
    body: bytes
    base64: bool = False
    headers: dict[str, str] | None = None
    key: str | None = None
    priority: int = 0
    due_ms: int | None = None
    """The time until the message's lease or delay ends, or None if it has neither."""
    dead_ms: int | None = None
    """The time since the message was dead-lettered, or None if that is unknown."""
    cause: str | None = None
    reason: str | None = None


Page = tuple[list[PeekedItem], bool]
"""The items read from one partition, and whether the partition has more."""

_decode_request = msgspec.msgpack.Decoder(PeekRequest).decode
_decode_pages = msgspec.msgpack.Decoder(dict[int, Page]).decode


class Peeker:
    """Reads messages and dead letters of all partitions, for clients and peers, without leasing."""

    def __init__(
        self, transport: Transport, partitions: Partitions, payloads: PayloadLoader
    ) -> None:
        self._payloads = payloads
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        self._transport.on_call(PEEK, self._on_peek)

    async def peek(self, queue: str, limit: int, newest: bool) -> list[PeekedItem]:
        """Return the `limit` oldest messages, or the newest if `newest`, sorted oldest first."""
        pages = await self._pages(PeekRequest(queue, limit, newest=newest))
        items = [one for partition in sorted(pages) for one in pages[partition][0]]
        items.sort(key=lambda one: -one.age_ms)
        return _within_bytes(items[-limit:] if newest else items[:limit])

    async def dead(
        self, queue: str, limit: int, after: tuple[int, int]
    ) -> tuple[list[PeekedItem], tuple[int, int] | None]:
        """Return up to `limit` dead letters after the cursor `after`, and the next cursor or None.

        A cursor is (partition, sequence number), and pages follow that order. Each page is then
        sorted by the time of dead-lettering, oldest first.
        """
        pages = await self._pages(PeekRequest(queue, limit, dead=True, after=after))
        items: list[PeekedItem] = []
        more = False
        for partition in sorted(pages):
            found, more = pages[partition]
            items += found
            if more:
                break
        kept = _within_bytes(items[:limit])
        more = more or len(kept) < len(items)
        last = (kept[-1].partition, kept[-1].sequence) if more and kept else None
        return sorted(kept, key=lambda one: -(one.dead_ms or one.age_ms)), last

    async def _pages(self, request: PeekRequest) -> dict[int, Page]:
        body = _encode(request)
        responses = await asyncio.gather(
            *(
                self._transport.call(node, PEEK, body, CALL_TIMEOUT_MS)
                for node in self._partitions.leaders()
            ),
            return_exceptions=True,
        )
        pages: dict[int, Page] = {}
        for response in responses:
            if isinstance(response, bytes):
                pages.update(_decode_pages(response))
            elif not isinstance(response, DssError):
                raise response
        led = self._partitions.led
        local = [p for p in self._partitions.machines if p in led or p not in pages]
        return pages | await self._read_local(request, local)

    def _on_peek(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        request = _decode_request(body)

        async def respond() -> None:
            with contextlib.suppress(Unavailable):  # This node is stopping.
                reply(200, _encode(await self._read_local(request, self._partitions.led)))

        task = asyncio.get_running_loop().create_task(respond())
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    async def _read_local(self, request: PeekRequest, partitions: Iterable[int]) -> dict[int, Page]:
        """Read a page from each local partition, up to RECEIVE_BYTES_MAX of payloads in total."""
        pages: dict[int, Page] = {}
        bytes_left = RECEIVE_BYTES_MAX
        for partition in sorted(partitions):
            machine = self._partitions.machines.get(partition)  # It may have moved meanwhile.
            if machine is None or (request.dead and partition < request.after[0]):
                continue
            records = _records(machine, request, partition)
            fitting: list[Record] = []
            for record in records[: request.limit]:
                bytes_left -= record.size + record.metadata_size
                if bytes_left < 0 and (fitting or any(items for items, _ in pages.values())):
                    break
                fitting.append(record)
            pages[partition] = await self._items(partition, fitting), len(fitting) < len(records)
        return pages

    async def _items(self, partition: int, records: list[Record]) -> list[PeekedItem]:
        """Describe `records`, with their payloads."""
        if not records:
            return []
        log_ms = self._partitions.log_ms(partition)
        payloads = await self._payloads.read(partition, [record.sequence for record in records])
        await asyncio.sleep(0)
        return [_item(partition, one, payloads.get(one.sequence), log_ms) for one in records]


def _records(machine: QueueMachine, request: PeekRequest, partition: int) -> list[Record]:
    """Return the records of the partition's page, and the next record if there is one."""
    if request.dead:
        after = request.after[1] if partition == request.after[0] else 0
        return list(islice(machine.letters(request.queue, after), request.limit + 1))
    return list(islice(machine.messages(request.queue, request.newest), request.limit + 1))


def _within_bytes(
    items: Iterable[PeekedItem], bytes_left: int = RECEIVE_BYTES_MAX
) -> list[PeekedItem]:
    """Return the leading messages whose bodies fit in `bytes_left`, and always at least one."""
    return list(_fitting(items, bytes_left))


def _fitting(items: Iterable[PeekedItem], bytes_left: int) -> Iterator[PeekedItem]:
    for number, one in enumerate(items):
        bytes_left -= len(one.body)
        if bytes_left < 0 and number:
            return
        yield one


def _item(partition: int, record: Record, payload: bytes | None, log_ms: int) -> PeekedItem:
    message, failure = _UNREADABLE, record.failure
    if payload is not None:
        message = with_dead_headers(decode_payload(payload), failure.headers)
    is_dead = record.state == DEAD
    return PeekedItem(
        partition,
        record.sequence,
        STATES[record.state],
        record.deliveries,
        record.tries,
        max(0, log_ms - record.sent_ms),
        message.body,
        message.base64,
        message.headers,
        message.key,
        record.priority,
        due_ms=max(0, record.due_ms - log_ms) if record.state in (LEASED, DELAYED) else None,
        dead_ms=max(0, log_ms - record.died_ms) if is_dead and record.died_ms else None,
        cause=CAUSES[failure.cause],
        reason=failure.reason or None,
    )
